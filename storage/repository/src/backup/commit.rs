//! Publishing a manifest safely while other processes prune.
//!
//! A backup writes a pending manifest and then reads the marks. A prune writes its marks and then
//! reads the pending manifests. At least one of them sees the other, whatever their clocks say.

use std::collections::BTreeSet;

use crate::error::{RepositoryError, Result, if_intact};
use crate::format::config::CONFIG;
use crate::format::encoding::encode;
use crate::format::key::random;
use crate::format::manifest::{BACKUPS, Manifest, PENDING, backup_key};
use crate::format::pack::{Mark, PackId};
use crate::parallel;
use crate::progress::Progress;
use crate::repository::Repository;

impl Repository {
    pub(super) fn commit(&self, manifest: &Manifest, progress: &Progress) -> Result<()> {
        let key = backup_key(BACKUPS, &manifest.id)?;
        // A manifest beyond the decoder's limits could never be restored.
        Manifest::parse(&key, &encode(manifest), self.layout)
            .map_err(|_| RepositoryError::Invalid("the backup's index is too large".into()))?;
        let packs = Vec::from_iter(BTreeSet::from_iter(manifest.packs().map(|(pack, _)| pack)));
        let pending = format!("{PENDING}{:032x}", u128::from_le_bytes(random()));
        self.put_manifest(&pending, manifest)?;
        let mut outcome = self.check_packs(&packs).and_then(|()| self.retain(&packs, progress));
        if outcome.is_ok() {
            // A write that timed out may still take effect, so the pending manifest stays.
            self.put_manifest(&key, manifest)?;
            // If this process stalled for a day, a prune took it for dead.
            if !self.exists(&pending)? {
                outcome = self.check_packs(&packs);
                if outcome.is_err() && self.store.delete(&key).is_err() {
                    // The store is append-only. The marks make the cluster examine the backup.
                    packs
                        .iter()
                        .try_for_each(|pack| self.store.put(&Mark::Damaged.key(*pack), &[]))?;
                }
            }
        }
        if outcome.is_ok() {
            self.store.retain(&key)?;
        }
        // If this fails, a later prune deletes it.
        let _ = self.store.delete(&pending);
        outcome
    }

    /// Applies Object Lock to complete manifests whose writers stopped before they did so.
    pub(crate) fn lock_interrupted_commits(&self) -> Result<()> {
        for object in self.store.list(PENDING)? {
            if let Some(manifest) = if_intact(self.read_manifest(&object.key))?.flatten() {
                self.confirm_backup(&manifest.id)?;
            }
        }
        Ok(())
    }

    fn put_manifest(&self, key: &str, manifest: &Manifest) -> Result<()> {
        let mut bytes = encode(manifest);
        if let Some(signer) = &self.signer {
            bytes.extend(encode(&signer.sign(&manifest.id, manifest.digest())));
        }
        self.cipher.seal(key.as_bytes(), &mut bytes);
        Ok(self.store.put(key, &bytes)?)
    }

    /// Checks that all `packs`, which are sorted, exist and are neither damaged nor being deleted.
    fn check_packs(&self, packs: &[PackId]) -> Result<()> {
        for packs in packs.chunk_by(|left, right| left.group == right.group) {
            let listing = self.list_packs(Some(packs[0].group))?;
            let lost = |&pack: &PackId| {
                !listing.packs.contains_key(&pack)
                    || listing.marks.contains_key(&(pack, Mark::Deleting))
                    || listing.marks.contains_key(&(pack, Mark::Damaged))
            };
            if packs.iter().any(lost) {
                return Err(RepositoryError::PruneConflict);
            }
        }
        Ok(())
    }

    /// Extends Object Lock on everything that the new manifest depends on.
    fn retain(&self, packs: &[PackId], progress: &Progress) -> Result<()> {
        self.store.retain(CONFIG)?;
        parallel::for_each(packs.iter().collect(), |(): &mut (), pack: &PackId| {
            progress.check()?;
            Ok(self.store.retain(&pack.key())?)
        })?;
        progress.check()
    }
}
