//! Reads, searches and verifies the audit log across the archive and the replicated state.

use std::ops::{Range, RangeInclusive};

use novacron_api::identity::audit::{AuditPage, AuditVerification};
use novacron_controlplane_core::audit::{AuditLog, BLOCK_RECORDS};
use novacron_protocol::Timestamp;
use novacron_protocol::identity::audit::{AuditRecord, ChainLink};

use super::archive::{AuditArchive, AuditError};

/// Maximum number of blocks that one page of a search covers.
const SEARCH_BLOCKS_MAX: usize = 512;

/// The audit log as of one cluster state. Cheap to clone. Reading blocks on disk I/O.
#[derive(Debug, Clone)]
pub(crate) struct AuditReader {
    pub(crate) archive: AuditArchive,
    pub(crate) log: AuditLog,
}

impl AuditReader {
    /// The numbers of the retained blocks, from the one that holds the record after `after`.
    pub(crate) fn blocks_after(&self, after: u64) -> Range<u64> {
        let start = after.max(self.log.anchor().sequence) / BLOCK_RECORDS;
        start..self.log.head().sequence.div_ceil(BLOCK_RECORDS)
    }

    pub(crate) fn block(&self, number: u64) -> Result<Vec<AuditRecord>, AuditError> {
        match self.log.block(number) {
            Some(records) => Ok(records.cloned().collect()),
            None => self.archive.read(number),
        }
    }

    /// Finds up to `limit` records with sequence numbers below `before`, newest first.
    pub(crate) fn search(
        &self,
        before: u64,
        times: &RangeInclusive<Timestamp>,
        limit: usize,
        matches: impl Fn(&AuditRecord) -> bool,
    ) -> Result<AuditPage, AuditError> {
        let Range { start, end } = self.blocks_after(0);
        let end = end.min(before.saturating_sub(1).div_ceil(BLOCK_RECORDS));
        let mut items = Vec::new();
        for (scanned, number) in (start..end).rev().enumerate() {
            if scanned == SEARCH_BLOCKS_MAX {
                let next_before = Some((number + 1) * BLOCK_RECORDS + 1);
                return Ok(AuditPage { items, next_before });
            }
            if self.log.block(number).is_none()
                && let Some(summary) = self.archive.summary(number)?
                && (summary.newest < *times.start() || summary.oldest > *times.end())
            {
                continue;
            }
            for record in self.block(number)?.into_iter().rev() {
                let sequence = record.sequence;
                if sequence < before && times.contains(&record.at.0) && matches(&record) {
                    items.push(record);
                    if items.len() == limit {
                        return Ok(AuditPage { items, next_before: Some(sequence) });
                    }
                }
            }
        }
        Ok(AuditPage { items, next_before: None })
    }

    /// Verifies the whole hash chain. Its start and its newest records come from the replicated
    /// state, so this also detects a truncated archive and one whose hashes were recomputed.
    pub(crate) fn verify(&self) -> AuditVerification {
        let (anchor, head) = (self.log.anchor(), self.log.head());
        let end =
            self.blocks_after(0).try_fold(anchor, |link, number| self.verify_block(link, number));
        AuditVerification { anchor, head, problem: end.err().map(|error| error.to_string()) }
    }

    fn verify_block(&self, start: ChainLink, number: u64) -> Result<ChainLink, AuditError> {
        let records = self.block(number)?;
        let end = records.iter().try_fold(start, ChainLink::follow)?;
        // A wrong time span in the block's summary would hide records from searches.
        if self.log.block(number).is_none()
            && let Some(summary) = self.archive.summary(number)?
            && records.iter().any(|it| !(summary.oldest..=summary.newest).contains(&it.at.0))
        {
            return Err(AuditError::Corrupt { after: start.sequence });
        }
        Ok(end)
    }
}
