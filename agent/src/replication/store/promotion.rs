//! Turns a replica into the disks of its VM.

use std::fs::File;
use std::path::{Path, PathBuf};

use novacron_protocol::storage::image::ImageFile;
use novacron_protocol::storage::replica::{ReplicaFile, ReplicaFileRole};
use novacron_protocol::wire::desired::DesiredVm;

use super::{ReplicaStore, disk, numbered};
use crate::backend::thin::SyncDisk;
use crate::disk::{StorageError, StorageResult, qemu_img};
use crate::files::{self, make_dir};
use crate::storage::images::ImageStore;

impl ReplicaStore {
    /// Turns the replica of `vm` into the VM's disks during a failover. Idempotent: a repeated call
    /// never overwrites the guest's later writes.
    pub(crate) fn promote(&self, vm: &DesiredVm, images: &ImageStore) -> StorageResult<()> {
        self.files.register_pools(vm)?;
        let mut pools = vm.spec.disks.iter().map(|it| &it.pool).chain([&vm.spec.root.pool]);
        if !pools.any(|pool| self.files.dirs().is_thin(pool.as_ref())) {
            return self.promote_files(vm, images, &self.files.copied_files(vm)?, &[]);
        }
        let volumes = self.files.sync_disks(vm)?;
        self.promote_files(vm, images, &self.files.firmware_files(vm), &volumes)?;
        for (_, own) in volumes.iter().filter(|(_, own)| own.pair().is_some()) {
            own.attach(false)?;
            own.promote()?;
        }
        Ok(())
    }

    /// Moves the replica's files to `targets`, and its synchronous disks to `volumes`.
    fn promote_files(
        &self,
        vm: &DesiredVm,
        images: &ImageStore,
        targets: &[(ReplicaFile, PathBuf)],
        volumes: &[(ReplicaFile, SyncDisk)],
    ) -> StorageResult<()> {
        let busy = || StorageError::Unavailable("the VM's replica is in use".to_owned());
        let lock = self.try_lock(vm.id, |_| true).ok_or_else(busy)?;
        let Some(manifest) = self.manifest(vm.id)? else {
            if targets.iter().any(|(file, path)| file.role.is_disk() && path.exists())
                || volumes.iter().any(|(_, own)| matches!(own.size(), Ok(Some(_))))
            {
                return Ok(());
            }
            // The replica is gone, so the VM reports all its disks as missing.
            return self.files.expect_data_disks(vm);
        };
        // A disk that the replica lacks is missing, and must not be created empty.
        self.files.expect_data_disks(vm)?;
        self.apply_patches(vm.id)?;
        self.isolate_volumes(vm.id, &manifest)?;
        for (file, own) in volumes.iter().filter(|(file, _)| manifest.has_current(vm, file)) {
            let copy = self.files.replica_disk(vm.id, file)?;
            copy.size()?.map_or(Ok(()), |_| copy.move_to(&own.key))?;
        }
        for (file, number) in &manifest.files {
            // Disks that were removed from the VM's spec are set aside below.
            if !manifest.has_current(vm, file) {
                continue;
            }
            let Some((_, target)) = targets.iter().find(|(its, _)| its == file) else { continue };
            let dir = self.files.replica_dir(vm.id, file.pool.as_ref())?;
            if file.role == ReplicaFileRole::Tpm {
                self.files.move_tpm_in(vm.id, &dir.join(numbered(*number, file))).map_err(disk)?;
                continue;
            }
            let base = vm.boot_disk().filter(|_| file.role == ReplicaFileRole::Root);
            let base = base.map(|image| (image, images.path(image.digest)));
            let from = dir.join(numbered(*number, file));
            // A root disk from before a rebuild goes to the trash, and must not hold up the data disks.
            if base.as_ref().is_none_or(|(image, _)| !qemu_img::is_on_other_image(&from, image)) {
                move_into_place(&from, target, base)?;
            }
        }
        self.move_to_trash(&lock, vm.project.clone(), true)
    }
}

/// Moves a replica file into the VM's directory, unless that was already done.
fn move_into_place(
    from: &Path,
    to: &Path,
    base: Option<(&ImageFile, PathBuf)>,
) -> StorageResult<()> {
    match (from.exists(), to.exists()) {
        (false, true) => return Ok(()),
        (true, false) => {}
        (true, true) => {
            let text = format!("cannot promote replica: a file already exists at {}", to.display());
            return Err(StorageError::Refused(text));
        }
        (false, false) => {
            let text = format!("cannot promote replica: a file is missing: {}", from.display());
            return Err(StorageError::Refused(text));
        }
    }
    if let Some((image, base)) = base {
        qemu_img::set_backing_file(from, image, &base)?;
        File::open(from).and_then(|file| file.sync_all()).map_err(disk)?;
    }
    files::restrict_access(from);
    if let Some(dir) = to.parent() {
        make_dir(dir).map_err(disk)?;
    }
    files::rename_durably(from, to).map_err(disk)
}
