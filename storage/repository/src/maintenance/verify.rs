//! Checking that backups can be restored.

use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::Digest;
use parking_lot::Mutex;

use crate::error::{RepositoryError, Result, if_intact};
use crate::format::codec::BlobDecoder;
use crate::format::manifest::DiskIndex;
use crate::format::pack::{BlobRef, GAP, MARKS, Mark, PackId, stored_blobs};
use crate::parallel;
use crate::progress::Progress;
use crate::repository::Repository;

/// The result of [`Repository::verify`].
#[derive(Debug, Default)]
pub struct VerifyReport {
    /// Ids of the backups that can be restored.
    pub intact: Vec<String>,
    /// The digests of their manifests.
    pub digests: BTreeMap<String, Digest>,
    /// Ids of the others, each with its first error, which may be that it does not exist.
    pub damaged: Vec<(String, RepositoryError)>,
    /// Keys of missing and corrupt packs, also where no backup needs the corrupt part.
    pub damaged_packs: Vec<String>,
}

struct Verifier<'a> {
    repository: &'a Repository,
    progress: &'a Progress,
    /// The packs to examine, if the others are assumed to be intact.
    only: Option<&'a BTreeSet<PackId>>,
    /// The packs read so far; `None` for a damaged one.
    packs: Mutex<BTreeMap<PackId, Option<IntactPack>>>,
}

pub(crate) struct IntactPack {
    size_bytes: u64,
    /// The offsets of the blobs that compaction has left out.
    gaps: BTreeSet<u32>,
}

impl Repository {
    /// Decrypts and hashes all data of the backups `ids`, reading each shared pack once.
    ///
    /// If the store is writable, damaged packs get a mark, and later backups do not reuse them.
    ///
    /// # Errors
    /// If the store fails or the call is cancelled. Damage is part of the report.
    pub fn verify(&self, ids: &[String], progress: &Progress) -> Result<VerifyReport> {
        self.verify_packs_of(ids, None, progress)
    }

    /// Like [`Self::verify`], but reads only the packs that any reader has marked as damaged, and
    /// reports all of those. Without `ids`, it takes one request.
    ///
    /// # Errors
    /// As [`Self::verify`].
    pub fn find_damage(&self, ids: &[String], progress: &Progress) -> Result<VerifyReport> {
        let marks = self.store.list(MARKS)?.into_iter().filter_map(|it| Mark::parse(&it.key));
        let marked =
            marks.filter(|(_, mark)| *mark == Mark::Damaged).map(|(pack, _)| pack).collect();
        let report = self.verify_packs_of(ids, Some(&marked), progress)?;
        Ok(VerifyReport { damaged_packs: marked.into_iter().map(PackId::key).collect(), ..report })
    }

    fn verify_packs_of(
        &self,
        ids: &[String],
        only: Option<&BTreeSet<PackId>>,
        progress: &Progress,
    ) -> Result<VerifyReport> {
        let verifier = Verifier { repository: self, progress, only, packs: Mutex::default() };
        let mut report = VerifyReport::default();
        for id in ids {
            match verifier.verify_backup(id) {
                Ok(digest) => {
                    report.intact.push(id.clone());
                    report.digests.insert(id.clone(), digest);
                }
                Err(error @ RepositoryError::BackupNotFound(_)) => {
                    report.damaged.push((id.clone(), error));
                }
                Err(error) if error.is_damage() => report.damaged.push((id.clone(), error)),
                Err(error) => return Err(error),
            }
        }
        let packs = verifier.packs.into_inner().into_iter();
        report.damaged_packs =
            packs.filter(|(_, intact)| intact.is_none()).map(|(pack, _)| pack.key()).collect();
        Ok(report)
    }

    /// Reads and checks all of `pack`. Marks a damaged one, and returns `None` for it.
    pub(crate) fn verify_pack(
        &self,
        decoder: &mut BlobDecoder,
        pack: PackId,
    ) -> Result<Option<IntactPack>> {
        let checked = self
            .load_pack(pack)
            .and_then(|(_, bytes, table)| self.verify_blobs(decoder, bytes, &table));
        if_intact(checked.inspect_err(|error| self.record_damage(pack, error)))
    }

    pub(super) fn verify_blobs(
        &self,
        decoder: &mut BlobDecoder,
        mut bytes: Vec<u8>,
        table: &[BlobRef],
    ) -> Result<IntactPack> {
        for (blob, gap_bytes) in stored_blobs(table) {
            decoder.open(&self.cipher, blob, gap_bytes, &mut bytes)?;
        }
        let gaps = table.iter().filter(|it| it.id == GAP).map(|it| it.location.offset).collect();
        Ok(IntactPack { size_bytes: bytes.len() as u64, gaps })
    }
}

impl Verifier<'_> {
    fn verify_backup(&self, id: &str) -> Result<Digest> {
        let manifest = self.repository.manifest(id)?;
        self.progress.add_total(manifest.indexes().map(|disk| disk.size_bytes).sum());
        let mut outcome = Ok(manifest.digest());
        for disk in manifest.indexes() {
            for number in 0..disk.segments.len() {
                self.progress.check()?;
                match self.verify_segment(disk, number) {
                    // Going on marks the other damaged packs, so that the next backup is intact.
                    Err(error) if error.is_damage() => outcome = outcome.and(Err(error)),
                    other => other?,
                }
                let range = self.repository.layout.segment(disk.size_bytes, number);
                self.progress.add_done(range.end - range.start);
            }
        }
        // The backup may have been deleted and pruned in the meantime.
        outcome.or_else(|error| self.repository.manifest(id).and(Err(error)))
    }

    fn verify_segment(&self, disk: &DiskIndex, number: usize) -> Result<()> {
        let Some(segment) = &disk.segments[number] else { return Ok(()) };
        let is_examined = |pack: &PackId| self.only.is_none_or(|only| only.contains(pack));
        let mut packs =
            Vec::from_iter(segment.packs.iter().map(|(pack, _)| *pack).filter(is_examined));
        if packs.is_empty() {
            return Ok(());
        }
        packs.retain(|pack| !self.packs.lock().contains_key(pack));
        parallel::for_each(packs, |decoder, pack| {
            self.progress.check()?;
            let intact = self.repository.verify_pack(decoder, pack)?;
            self.progress.add_read(intact.as_ref().map_or(0, |it| it.size_bytes));
            self.packs.lock().insert(pack, intact);
            Ok(())
        })?;
        for chunk in self.repository.read_segment(disk, number)?.iter().flatten() {
            // The damage in a pack may be limited to chunks of other backups.
            let pack = &chunk.location.pack;
            let is_checked = matches!(self.packs.lock().get(pack), Some(Some(it)) if !it.gaps.contains(&chunk.location.offset));
            if is_examined(pack) && !is_checked {
                self.repository.read_blob(chunk)?;
            }
        }
        Ok(())
    }
}
