//! Replicas of the VMs of a peer cluster: checks of their files, and copies for a test failover.

use std::fs::{self, File};
use std::path::Path;

use novacron_protocol::storage::replica::{ReplicaFile, ReplicaFileRole};
use novacron_protocol::wire::call::CallRequest;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ByteCount, VmId};

use super::{ReplicaSource, ReplicaStore, disk, numbered};
use crate::disk::link::DiskFormat;
use crate::disk::{StorageError, StorageResult, qemu_img, require_space};
use crate::files::{self, make_dir};
use crate::storage::images::ImageStore;
use crate::storage::layout::file_name;

/// By how much a file may exceed its disk, besides an eighth for qcow2 tables. This is also the
/// limit for firmware state, of which ARM's 64 MiB of UEFI variables are the largest.
const FILE_OVERHEAD_MAX: ByteCount = ByteCount::mib(128);

impl ReplicaStore {
    /// Whether this host stores a replica of `vm` for a recovery plan.
    pub(crate) fn is_from_peer(&self, vm: VmId) -> bool {
        self.state.lock().peer_disks.contains_key(&vm)
    }

    /// Puts the files in a peer's `request` into the pools that this cluster chose. Fails for a
    /// file that the VM does not have, or that is too large.
    pub(super) fn confine(&self, vm: VmId, request: &mut CallRequest) -> StorageResult<()> {
        let confine = |file: &mut ReplicaFile, len: ByteCount| {
            let (assigned, size) = self.assigned(vm, &file.role)?;
            *file = assigned;
            match len > size + ByteCount(size.0 / 8) + FILE_OVERHEAD_MAX {
                true => Err(refuse(&file.role, "is larger than its reservation")),
                false => Ok(()),
            }
        };
        match request {
            CallRequest::ReplicaBase { file, len, .. }
            | CallRequest::ReplicaFile { file, len, .. } => confine(file, *len),
            CallRequest::CommitReplica { files, .. } => {
                files.iter_mut().try_for_each(|file| confine(file, ByteCount::ZERO))
            }
            _ => Ok(()),
        }
    }

    /// Checks a disk from a peer before any program opens it. A reference to another file would
    /// give the guest access to that file on this host.
    pub(super) fn check_received(
        &self,
        (source, vm): (ReplicaSource, VmId),
        role: &ReplicaFileRole,
        path: &Path,
    ) -> StorageResult<()> {
        if matches!(source, ReplicaSource::Local(_)) || !role.is_disk() {
            return Ok(());
        }
        let size = qemu_img::measure(path, DiskFormat::Qcow2).map_err(StorageError::Refused)?;
        if size > self.assigned(vm, role)?.1.round_up(ByteCount::mib(1)) {
            return Err(refuse(role, "is larger than its reservation"));
        }
        // The backing file of a root disk is replaced with this host's image before it is used.
        if *role != ReplicaFileRole::Root && qemu_img::has_backing_file(path).map_err(disk)? {
            return Err(refuse(role, "has a backing file"));
        }
        Ok(())
    }

    /// Returns the place and virtual size of a replica's file. Firmware state has size zero.
    fn assigned(
        &self,
        vm: VmId,
        role: &ReplicaFileRole,
    ) -> StorageResult<(ReplicaFile, ByteCount)> {
        if !role.is_disk() {
            return Ok((ReplicaFile { role: role.clone(), pool: None }, ByteCount::ZERO));
        }
        let state = self.state.lock();
        let mut disks = state.peer_disks.get(&vm).into_iter().flatten();
        let found = disks.find(|(file, _)| file.role == *role).cloned();
        found.ok_or_else(|| refuse(role, "is not one of the VM's disks in the recovery cluster"))
    }

    /// Copies the replica of `source` to the disks of the new `vm`, unless that has disks already.
    pub(crate) fn copy_to(
        &self,
        source: VmId,
        vm: &DesiredVm,
        images: &ImageStore,
    ) -> StorageResult<()> {
        if self.files.copied_from(vm.id).is_some() {
            // The replica may have changed since the interrupted attempt.
            self.files.remove(vm.id)?;
        }
        let targets = self.files.copied_files(vm)?;
        if targets.iter().any(|(file, path)| file.role.is_disk() && path.exists()) {
            return Ok(());
        }
        let busy = || StorageError::Unavailable("the replica is being updated".to_owned());
        let _lock = self.try_lock(source, |_| true).ok_or_else(busy)?;
        let missing = || StorageError::Refused("the replica is no longer on this host".to_owned());
        let manifest = self.manifest(source)?.ok_or_else(missing)?;
        if let Some((file, _)) =
            targets.iter().find(|(it, _)| it.role.is_disk() && !manifest.has_current(vm, it))
        {
            return Err(StorageError::Refused(format!(
                "the replica lacks {}",
                super::file_name(&file.role)
            )));
        }
        self.apply_patches(source)?;
        self.files.mark_copying(vm.id, source).map_err(disk)?;
        for (file, target) in &targets {
            let Some(number) = manifest.number(file) else { continue };
            let dir = self.files.replica_dir(source, file.pool.as_ref())?;
            let from = dir.join(numbered(number, file));
            if file.role == ReplicaFileRole::Tpm {
                self.files.save_tpm(vm.id, &fs::read(from).map_err(disk)?).map_err(disk)?;
                continue;
            }
            require_space(&dir, ByteCount(from.metadata().map_err(disk)?.len()))?;
            target.parent().map_or(Ok(()), make_dir).map_err(disk)?;
            fs::copy(from, target).map_err(disk)?;
            if let Some(image) = vm.boot_disk().filter(|_| file.role == ReplicaFileRole::Root) {
                qemu_img::set_backing_file(target, image, &images.path(image.digest))?;
            }
            files::restrict_access(target);
            File::open(target).and_then(|copy| copy.sync_all()).map_err(disk)?;
        }
        self.files.mark_copied(vm.id).map_err(disk)
    }
}

fn refuse(role: &ReplicaFileRole, cause: &str) -> StorageError {
    StorageError::Refused(format!("replica file {} {cause}", file_name(role)))
}
