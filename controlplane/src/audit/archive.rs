//! Stores full blocks of audit records in sled, compressed with zstd.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io};

use novacron_controlplane_core::audit::{AuditLog, BLOCK_RECORDS, BlockSummary};
use novacron_protocol::encoding::codec::{self, CodecError};
use novacron_protocol::identity::audit::{AuditRecord, ChainError, ChainLink};
use novacron_protocol::wire::call::{CallRejection, CallResponse};
use novacron_protocol::{MemberId, Term};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use uuid::Uuid;

use crate::threads::run_blocking;

pub(super) const DIRECTORY: &str = "audit";
/// Maximum size of an uncompressed block of audit records.
const BLOCK_BYTES_MAX: usize = 256 << 10;
const CACHE_BYTES: u64 = 1 << 20;
/// Large enough for a sled page of blocks. sled 0.34 puts a page that exceeds a segment in a
/// separate file, which it does not fsync.
const SEGMENT_BYTES: usize = 2 << 20;

/// Error reading or writing audit records on this member's disk.
#[derive(Debug, thiserror::Error)]
pub enum AuditError {
    #[error("cannot access the audit archive: {0}")]
    Store(#[from] sled::Error),
    #[error("cannot encode or decode audit records: {0}")]
    Codec(#[from] CodecError),
    #[error("the block of audit records after record {after} is missing on this member")]
    Missing { after: u64 },
    #[error("the block of audit records after record {after} is corrupt or incomplete")]
    Corrupt { after: u64 },
    #[error(transparent)]
    Chain(#[from] ChainError),
}

/// The result of one attempt to fetch all audit blocks that this member lacks.
#[derive(Debug, Default)]
pub(super) struct BackfillReport {
    /// The Raft term in which the attempt began, if this member was the leader.
    pub(super) leader_term: Option<Term>,
    /// Members that may have a block that is still missing.
    pub(super) holders: BTreeSet<MemberId>,
    /// Numbers of the blocks of which no member has an intact copy.
    pub(super) lost: BTreeSet<u64>,
}

/// The audit records on this member's disk. Cheap to clone. Methods that can fail block on I/O.
#[derive(Clone, derive_more::Debug)]
#[debug("AuditArchive {{ .. }}")]
pub struct AuditArchive {
    /// Compressed blocks, by big-endian block number.
    blocks: sled::Db,
    /// A [`BlockSummary`] for each block, written after the block.
    summaries: sled::Tree,
    stored: Arc<AtomicU64>,
    pub(super) missing: Arc<AtomicU64>,
    pub(super) backfill: watch::Sender<BackfillReport>,
    verifying: Arc<Mutex<()>>,
}

// sled's `Debug` implementation prints the whole database.
impl AuditArchive {
    /// Opens or creates the archive in a member's data directory.
    ///
    /// # Errors
    /// If the database is locked, unreadable or corrupt.
    pub fn open(data_dir: &Path) -> Result<Self, AuditError> {
        let blocks = sled::Config::new()
            .path(data_dir.join(DIRECTORY))
            .cache_capacity(CACHE_BYTES)
            .segment_size(SEGMENT_BYTES)
            .flush_every_ms(None)
            .open()?;
        let summaries = blocks.open_tree("summaries")?;
        Ok(Self {
            blocks,
            summaries,
            stored: Arc::default(),
            missing: Arc::default(),
            backfill: watch::Sender::default(),
            verifying: Arc::default(),
        })
    }

    /// Renames an archive that an earlier member left in `data_dir`. It may be the only copy of
    /// that member's records, and a new member would overwrite them.
    pub(crate) fn set_aside(data_dir: &Path) -> io::Result<()> {
        let kept = data_dir.join(format!("{DIRECTORY}.{}", Uuid::now_v7()));
        match fs::rename(data_dir.join(DIRECTORY), kept) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            renamed => renamed,
        }
    }

    /// Sequence number of the last record that this process copied from the state and fsynced.
    pub(crate) fn stored(&self) -> u64 {
        self.stored.load(Ordering::Acquire)
    }

    /// Number of archived blocks that this member has yet to fetch from the others.
    pub(crate) fn missing_blocks(&self) -> u64 {
        self.missing.load(Ordering::Relaxed)
    }

    /// Whether `member` may have blocks of `log` that this member, the leader of `term`, lacks.
    pub(crate) fn depends_on(&self, member: MemberId, log: &AuditLog, term: Term) -> bool {
        let report = self.backfill.borrow();
        log.anchor().sequence < log.archived().sequence
            && (report.leader_term != Some(term) || report.holders.contains(&member))
    }

    /// Whether all members have reported that they have no intact copy of block `number`.
    pub(super) fn is_lost(&self, number: u64) -> bool {
        self.backfill.borrow().lost.contains(&number)
    }

    /// Waits for other verifications to end, because each keeps a CPU busy.
    pub(crate) async fn verification_permit(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.verifying).lock_owned().await
    }

    /// Answers another member's request for a block.
    pub(crate) async fn serve(&self, number: u64) -> CallResponse {
        let archive = self.clone();
        match run_blocking(move || archive.compressed(number)).await {
            Ok(block) => CallResponse::AuditBlock(block.to_vec()),
            Err(error) => CallResponse::Rejected(CallRejection::NotFound(error.to_string())),
        }
    }

    /// Copies the new full blocks of `log` to disk.
    pub(super) fn store_tail(&self, log: &AuditLog) -> Result<(), AuditError> {
        let start = self.stored().max(log.archived().sequence) / BLOCK_RECORDS;
        let end = log.head().sequence / BLOCK_RECORDS;
        let mut compressor = zstd::bulk::Compressor::new(1).map_err(sled::Error::Io)?;
        for number in start..end {
            let records: Vec<_> = log.block(number).into_iter().flatten().collect();
            let block = compressor.compress(&codec::encode(&records)?).map_err(sled::Error::Io)?;
            self.insert(number, &block, &records)?;
        }
        self.flush()?;
        self.stored.store(end * BLOCK_RECORDS, Ordering::Release);
        Ok(())
    }

    /// Stores a block from another member, unless its records do not form a hash chain.
    pub(super) fn store_fetched(&self, number: u64, block: &[u8]) -> Result<(), AuditError> {
        let records = decode(number, block)?;
        verified_end(number, &records)?;
        self.insert(number, block, &Vec::from_iter(&records))
    }

    pub(super) fn insert(
        &self,
        number: u64,
        block: &[u8],
        records: &[&AuditRecord],
    ) -> Result<(), AuditError> {
        let times = records.iter().map(|record| record.at.0);
        let summary = BlockSummary {
            number,
            compressed_bytes: block.len() as u64,
            oldest: times.clone().min().unwrap_or_default(),
            newest: times.max().unwrap_or_default(),
        };
        self.blocks.insert(number.to_be_bytes(), block)?;
        self.summaries.insert(number.to_be_bytes(), codec::encode(&summary)?)?;
        Ok(())
    }

    pub(super) fn flush(&self) -> Result<(), AuditError> {
        self.blocks.flush()?;
        Ok(())
    }

    /// Reads a block without verifying its hashes.
    pub(super) fn read(&self, number: u64) -> Result<Vec<AuditRecord>, AuditError> {
        decode(number, &self.compressed(number)?)
    }

    /// Verifies a block on its own, and returns the position of its last record.
    pub(super) fn end_of(&self, number: u64) -> Result<ChainLink, AuditError> {
        verified_end(number, &self.read(number)?)
    }

    pub(super) fn summary(&self, number: u64) -> Result<Option<BlockSummary>, AuditError> {
        let bytes = self.summaries.get(number.to_be_bytes())?;
        Ok(bytes.map(|bytes| codec::decode(&bytes, BLOCK_BYTES_MAX)).transpose()?)
    }

    /// Deletes the blocks before block `number`.
    pub(super) fn delete_before(&self, number: u64) -> Result<(), AuditError> {
        for key in self.summaries.range(..number.to_be_bytes()).keys() {
            let key = key?;
            self.blocks.remove(&key)?;
            self.summaries.remove(&key)?;
        }
        self.flush()
    }

    fn compressed(&self, number: u64) -> Result<sled::IVec, AuditError> {
        let after = number.saturating_mul(BLOCK_RECORDS);
        self.blocks.get(number.to_be_bytes())?.ok_or(AuditError::Missing { after })
    }
}

fn decode(number: u64, block: &[u8]) -> Result<Vec<AuditRecord>, AuditError> {
    zstd::bulk::decompress(block, BLOCK_BYTES_MAX)
        .ok()
        .and_then(|bytes| codec::decode::<Vec<AuditRecord>>(&bytes, BLOCK_BYTES_MAX).ok())
        .filter(|records| records.len() as u64 == BLOCK_RECORDS)
        .ok_or(AuditError::Corrupt { after: number * BLOCK_RECORDS })
}

fn verified_end(number: u64, records: &[AuditRecord]) -> Result<ChainLink, AuditError> {
    let after = number * BLOCK_RECORDS;
    let hash = records.first().ok_or(AuditError::Corrupt { after })?.previous;
    Ok(records.iter().try_fold(ChainLink { sequence: after, hash }, ChainLink::follow)?)
}
