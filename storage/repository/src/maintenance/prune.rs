//! Freeing the data that no backup uses: mark, wait for a grace period, and sweep.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use super::compaction::UsedBlobs;
use crate::error::{RepositoryError, Result};
use crate::format::manifest::{BACKUPS, Manifest, PENDING};
use crate::format::pack::{Mark, PackId};
use crate::parallel;
use crate::progress::Progress;
use crate::repository::{PackListing, Repository};
use crate::store::StoreError;

/// A grace period in which running backups and restores finish and interrupted backups resume.
pub const DEFAULT_GRACE: Duration = Duration::from_secs(24 * 3_600);

/// The result of [`Repository::prune`].
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct PruneReport {
    pub deleted_packs: u64,
    pub compacted_packs: u64,
    pub freed_bytes: u64,
    /// Unused and mostly unused packs whose grace period has not ended.
    pub waiting_packs: u64,
    /// Such packs that Object Lock still protects.
    pub locked_packs: u64,
    /// Size of all remaining packs.
    pub stored_bytes: u64,
}

impl Repository {
    /// Marks the packs of which backups use at most half, and deletes or compacts those that were
    /// marked `grace` ago.
    ///
    /// `now_ms` is the Unix time in milliseconds. No `grace`, concurrent operation or crash makes
    /// this harm a complete backup. A short `grace` can make a running backup fail with
    /// [`PruneConflict`](crate::RepositoryError::PruneConflict). A full store can be pruned.
    ///
    /// # Errors
    /// [`Damaged`](crate::RepositoryError::Damaged) if a manifest cannot be read, since its packs
    /// are then unknown. Nothing is freed until that backup is repaired or deleted.
    pub fn prune(&self, now_ms: u64, grace: Duration, progress: &Progress) -> Result<PruneReport> {
        let age = |time_ms| Duration::from_millis(now_ms.saturating_sub(time_ms));
        self.expire_pending(|modified_ms| age(modified_ms) >= grace.max(DEFAULT_GRACE))?;
        let PackListing { packs, compacted, mut marks } = self.list_packs(None)?;
        let mut sizes = compacted.clone();
        sizes.extend(packs.iter().map(|(pack, info)| (*pack, info.size_bytes)));
        let sparse = self.sparse_packs(&sizes, progress)?;
        let is_unused = |pack| sparse.get(pack).is_some_and(UsedBlobs::is_empty);
        // A backup that takes longer than the grace period keeps its packs while it adds new ones.
        let recent =
            packs.keys().filter(|pack| is_unused(*pack) && age(packs[*pack].modified_ms) < grace);
        let running: HashSet<_> = recent.map(|pack| (pack.group, pack.parent)).collect();
        // Backups without a parent all look like attempts at one backup, which would never end.
        let mut completed_ms = HashMap::new();
        for (pack, info) in packs.iter().filter(|(pack, _)| !is_unused(*pack)) {
            let latest_ms = completed_ms.entry((pack.group, pack.parent)).or_default();
            *latest_ms = info.modified_ms.max(*latest_ms);
        }
        let mut report = PruneReport::default();
        let mut expired = BTreeMap::new();
        for &pack in sparse.keys() {
            progress.check()?;
            let marked_ms = marks.get(&(pack, Mark::Unused)).copied().unwrap_or(now_ms);
            let mark = if age(marked_ms) >= grace {
                expired.insert(pack, sizes[&pack]);
                Mark::Deleting
            } else {
                report.waiting_packs += 1;
                let backup = (pack.group, pack.parent);
                let superseded =
                    completed_ms.get(&backup) >= packs.get(&pack).map(|it| &it.modified_ms);
                if running.contains(&backup) && !superseded {
                    continue;
                }
                Mark::Unused
            };
            if marks.insert((pack, mark), now_ms).is_none() {
                self.store.put(&mark.key(pack), &[])?;
            }
        }

        // A backup may have committed before it could see the marks. No later one can.
        let mut expired = Vec::from_iter(self.sparse_packs(&expired, progress)?);
        // Deleting comes first, because compaction needs room.
        expired.sort_by_key(|(_, used)| used.len());
        let before_bytes: u64 = sizes.values().sum();
        for (pack, used) in expired {
            progress.check()?;
            match self.sweep(pack, &used, compacted.contains_key(&pack)) {
                Ok(None) => report.deleted_packs += u64::from(sizes.remove(&pack).is_some()),
                Ok(Some(size)) => {
                    report.compacted_packs += 1;
                    sizes.insert(pack, size);
                }
                Err(RepositoryError::Store(StoreError::Locked(_))) => report.locked_packs += 1,
                Err(RepositoryError::Store(StoreError::Full(_))) => report.waiting_packs += 1,
                Err(error) if error.is_damage() => self.record_damage(pack, &error),
                Err(error) => return Err(error),
            }
        }
        for (pack, mark) in marks.into_keys() {
            if !sizes.contains_key(&pack) || (mark == Mark::Unused && !sparse.contains_key(&pack)) {
                self.store.delete(&mark.key(pack))?;
            }
        }
        report.stored_bytes = sizes.values().sum();
        report.freed_bytes = before_bytes.saturating_sub(report.stored_bytes);
        Ok(report)
    }

    /// Deletes the pending manifests for which `is_abandoned(modified_ms)` holds.
    fn expire_pending(&self, is_abandoned: impl Fn(u64) -> bool) -> Result<()> {
        let mut abandoned = Vec::new();
        self.visit_ids(PENDING, |id, modified_ms| {
            abandoned.extend(is_abandoned(modified_ms).then(|| format!("{PENDING}{id}")));
        })?;
        if !abandoned.is_empty() {
            self.lock_interrupted_commits()?;
        }
        Ok(abandoned.iter().try_for_each(|key| self.store.delete(key))?)
    }

    /// Frees all of `pack` but the `used` blobs. Returns the size in bytes of what remains.
    fn sweep(&self, pack: PackId, used: &UsedBlobs, is_compacted: bool) -> Result<Option<u64>> {
        if used.is_empty() {
            let mut keys = pack.keys().take(if is_compacted { usize::MAX } else { 1 });
            Ok(keys.try_for_each(|key| self.store.delete(&key)).map(|()| None)?)
        } else if self.store.is_locked(&pack.key())? {
            Err(StoreError::Locked(pack.key()).into())
        } else {
            self.compact(pack, used).map(Some)
        }
    }

    /// Calls `visit` with each pending and each complete manifest, from several threads.
    pub(super) fn visit_manifests(
        &self,
        progress: &Progress,
        visit: impl Fn(&Manifest) -> Result<()> + Sync,
    ) -> Result<()> {
        // A pending manifest is deleted after the complete one is written, so this order sees one.
        for prefix in [PENDING, BACKUPS] {
            let mut keys = Vec::new();
            self.visit_ids(prefix, |id, _| keys.push(format!("{prefix}{id}")))?;
            parallel::for_each(keys, |(): &mut (), key| {
                progress.check()?;
                self.read_manifest(&key)?.iter().try_for_each(&visit)
            })?;
        }
        Ok(())
    }
}
