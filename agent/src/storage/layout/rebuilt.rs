//! Exchanges a VM's root disk in a rebuild, in the way that a [restore](super::restored) does.

use novacron_protocol::OperationId;
use novacron_protocol::storage::trash::derived_id;
use novacron_protocol::wire::desired::DesiredVm;

use super::restored::{REPLACED, RestoredDisk};
use super::{VmFiles, disk};
use crate::backend::{CachedImage, PoolDisk, PoolKey};
use crate::disk::{StorageError, StorageResult};
use crate::storage::images::ImageStore;

impl VmFiles {
    /// Replaces the root disk by a new one from the image of `vm`, and keeps the previous one beside
    /// it. Does nothing if rebuild `id` has done so before.
    pub(crate) fn install_new_root(
        &self,
        vm: &DesiredVm,
        id: OperationId,
        images: &ImageStore,
    ) -> StorageResult<()> {
        let Some((root, base)) = self.closed_root(vm, images)? else { return Ok(()) };
        if self.committed_restore(vm.id).map_err(disk)? != Some(id) {
            // A reinstalled host has lost its record, but a pool still has both disks. Another exchange would
            // put the new root disk in the place of the previous one.
            if !root.replaced_by(id).exists()? {
                create_root(vm, &root.staged(), &base)?;
            }
            self.commit_restore(vm.id, id, &[root], None).map_err(disk)?;
            self.install_restore(vm.id)?;
        }
        self.mark_state_changed(vm.id)
    }

    /// Undoes [`Self::install_new_root`], if that has happened, and moves the new disk to the trash.
    /// Idempotent.
    pub(crate) fn return_previous_root(
        &self,
        vm: &DesiredVm,
        id: OperationId,
        images: &ImageStore,
    ) -> StorageResult<()> {
        let has_previous = || {
            let root = vm.boot_disk().map(|_| self.restorable_disks(vm)).transpose()?;
            root.map_or(Ok(false), |disks| disks[0].replaced_by(id).exists())
        };
        let is_installed =
            self.committed_restore(vm.id).map_err(disk)? == Some(id) || has_previous()?;
        if is_installed && let Some((root, base)) = self.closed_root(vm, images)? {
            let rollback = OperationId::from_uuid(derived_id(id.as_uuid(), b"rollback"));
            let (current, previous, failed) =
                (&root.stored, root.replaced_by(id), root.replaced_by(rollback));
            if !failed.exists()? && current.exists()? {
                current.backend.rename(&current.key, &failed.key)?;
            }
            match (current.exists()?, previous.exists()?) {
                (true, _) => {}
                (false, true) => current.backend.rename(&previous.key, &current.key)?,
                // The VM had no root disk yet, or a lost journal has made the rebuild run again.
                (false, false) => create_root(vm, current, &base)?,
            }
            self.commit_restore(vm.id, rollback, &[], None).map_err(disk)?;
            self.install_restore(vm.id)?;
            self.mark_state_changed(vm.id)?;
        }
        self.end_rebuild(vm);
        Ok(())
    }

    /// Moves the root disk that the VM does not keep to the trash, and lets go of that disk's image.
    /// After an error the disk stays in the VM's folder, until the next rebuild, restore or deletion.
    pub(crate) fn end_rebuild(&self, vm: &DesiredVm) {
        if let Err(error) = self.trash_unused_root(vm) {
            tracing::warn!(vm = %vm.id, %error, "cannot move the replaced root disk to the trash");
        }
    }

    fn trash_unused_root(&self, vm: &DesiredVm) -> StorageResult<()> {
        let root = self.disk(vm.id, None, vm.spec.root.pool.as_ref())?;
        let (backend, folder) = (&root.backend, &root.key.folder);
        // In a shared directory, a disk's image is a file in the VM's folder.
        let has_own_bases = backend.is_shared() && backend.dir().is_some();
        let files = if has_own_bases { backend.list(folder)? } else { Vec::new() };
        for file in files.iter().filter(|it| it.starts_with("disk.") && it.ends_with(REPLACED)) {
            backend.flatten(&PoolKey::new(folder, file))?;
        }
        self.trash_replaced(vm, false)?;
        let digest = vm.boot_disk().map(|image| image.digest.to_string()).unwrap_or_default();
        for file in files.iter().filter(|it| it.starts_with("base-") && !it.contains(&digest)) {
            backend.remove(&PoolKey::new(folder, file))?;
        }
        // The trash entry protects the images that it needs.
        self.reset_bases(vm).map_err(disk)
    }

    /// Returns the root disk and its image, unless the VM boots from a kernel alone.
    fn closed_root(
        &self,
        vm: &DesiredVm,
        images: &ImageStore,
    ) -> StorageResult<Option<(RestoredDisk, CachedImage)>> {
        let Some(image) = vm.boot_disk() else { return Ok(None) };
        let root = self.restorable_disks(vm)?.swap_remove(0);
        if root.stored.exists()? && root.stored.backend.is_open(&root.stored.key) {
            return Err(StorageError::Unavailable("the root disk is still in use".to_owned()));
        }
        Ok(Some((root, (image.clone(), images.path(image.digest)))))
    }
}

fn create_root(vm: &DesiredVm, at: &PoolDisk, base: &CachedImage) -> StorageResult<()> {
    at.create_for_guest(Some(base), vm.spec.disk.unwrap_or(base.0.virtual_size))
}
