//! Deleting the packs that no backup uses: mark, wait for a grace period, and sweep.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use parking_lot::Mutex;

use crate::error::Result;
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
    pub freed_bytes: u64,
    /// Unused packs whose grace period has not ended.
    pub waiting_packs: u64,
    /// Unused packs that Object Lock still protects.
    pub locked_packs: u64,
    /// Size of all remaining packs.
    pub stored_bytes: u64,
}

impl Repository {
    /// Marks the packs that no backup uses, and deletes those that were marked `grace` ago.
    ///
    /// `now_ms` is the Unix time in milliseconds. No `grace`, concurrent operation or crash makes
    /// this harm a complete backup. A short `grace` can make a running backup fail with
    /// [`PruneConflict`](crate::RepositoryError::PruneConflict). Only empty objects are written.
    ///
    /// # Errors
    /// [`Damaged`](crate::RepositoryError::Damaged) if a manifest cannot be read, since its packs
    /// are then unknown. Nothing is freed until that backup is repaired or deleted.
    pub fn prune(&self, now_ms: u64, grace: Duration, progress: &Progress) -> Result<PruneReport> {
        let age = |time_ms| Duration::from_millis(now_ms.saturating_sub(time_ms));
        let mut abandoned = Vec::new();
        self.visit_ids(PENDING, |id, modified_ms| {
            if age(modified_ms) >= grace.max(DEFAULT_GRACE) {
                abandoned.push(format!("{PENDING}{id}"));
            }
        })?;
        if !abandoned.is_empty() {
            self.lock_interrupted_commits()?;
        }
        abandoned.iter().try_for_each(|key| self.store.delete(key))?;

        let PackListing { mut packs, mut marks } = self.list_packs(None)?;
        let unused = self.unreferenced(packs.keys().copied().collect(), progress)?;
        // A backup that takes longer than the grace period keeps its packs while it adds new ones.
        let recent = unused.iter().filter(|pack| age(packs[pack].modified_ms) < grace);
        let running: HashSet<_> = recent.map(|pack| (pack.group, pack.parent)).collect();
        // Backups without a parent all look like attempts at one backup, which would never end.
        let mut completed_ms = HashMap::new();
        for (pack, info) in packs.iter().filter(|(pack, _)| !unused.contains(pack)) {
            let latest_ms = completed_ms.entry((pack.group, pack.parent)).or_default();
            *latest_ms = info.modified_ms.max(*latest_ms);
        }
        let mut report = PruneReport::default();
        let mut expired = BTreeSet::new();
        for &pack in &unused {
            progress.check()?;
            let marked_ms = marks.get(&(pack, Mark::Unused)).copied().unwrap_or(now_ms);
            let mark = if age(marked_ms) >= grace {
                expired.insert(pack);
                Mark::Deleting
            } else {
                report.waiting_packs += 1;
                let backup = (pack.group, pack.parent);
                let superseded = completed_ms.get(&backup) >= Some(&packs[&pack].modified_ms);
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
        for pack in self.unreferenced(expired, progress)? {
            progress.check()?;
            match self.store.delete(&pack.key()) {
                Ok(()) => {
                    report.deleted_packs += 1;
                    report.freed_bytes += packs.remove(&pack).map_or(0, |info| info.size_bytes);
                }
                Err(StoreError::Locked { .. }) => report.locked_packs += 1,
                Err(error) => return Err(error.into()),
            }
        }
        for (pack, mark) in marks.into_keys() {
            if !packs.contains_key(&pack) || (mark == Mark::Unused && !unused.contains(&pack)) {
                self.store.delete(&mark.key(pack))?;
            }
        }
        report.stored_bytes = packs.values().map(|info| info.size_bytes).sum();
        Ok(report)
    }

    /// Returns those of `packs` that no pending or complete manifest refers to.
    fn unreferenced(
        &self,
        packs: BTreeSet<PackId>,
        progress: &Progress,
    ) -> Result<BTreeSet<PackId>> {
        if packs.is_empty() {
            return Ok(packs);
        }
        let packs = Mutex::new(packs);
        // A pending manifest is deleted after the complete one is written, so this order sees one.
        for prefix in [PENDING, BACKUPS] {
            let mut keys = Vec::new();
            self.visit_ids(prefix, |id, _| keys.push(format!("{prefix}{id}")))?;
            parallel::for_each(keys, |(): &mut (), key| {
                progress.check()?;
                for (pack, _) in self.read_manifest(&key)?.iter().flat_map(Manifest::packs) {
                    packs.lock().remove(&pack);
                }
                Ok(())
            })?;
        }
        Ok(packs.into_inner())
    }
}
