//! The on-disk layout of the files used to replicate VM disks between hosts.
//!
//! In each storage directory, `outgoing/<vm>/` holds disk copies being sent to another host.
//! `replicas/<vm>/` holds the replica of another host's VM. Both are on the same file system as VM
//! disks, so failover can turn a replica into the VM's disks by renaming its files.
//! `exports/<vm>/` holds disk copies that are being made for an export.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use novacron_protocol::storage::replica::{ReplicaFile, ReplicaFileRole};
use novacron_protocol::vm::DesiredVm;
use novacron_protocol::{Name, VmId};

use super::{DISK, NVRAM, TPM, VmFiles, data_disk_file, disk};
use crate::disk::{DiskCopy, StorageError, StorageResult};
use crate::files;
use crate::files::make_dir;
use crate::storage::images::ImageStore;

const OUTGOING: &str = "outgoing";
const EXPORTS: &str = "exports";
const REPLICAS: &str = "replicas";

impl VmFiles {
    /// Lists the replicated files of `vm` with their local paths.
    pub(crate) fn copied_files(
        &self,
        vm: &DesiredVm,
    ) -> StorageResult<Vec<(ReplicaFile, PathBuf)>> {
        self.register_pools(vm)?;
        let mut files = Vec::new();
        if vm.boot_disk().is_some() {
            let pool = vm.spec.root.pool.clone();
            let path = self.dir_of(vm.id, pool.as_ref())?.join(DISK);
            files.push((ReplicaFile { role: ReplicaFileRole::Root, pool }, path));
        }
        for data in &vm.spec.disks {
            let path = self.data_disk(vm.id, data)?;
            let role = ReplicaFileRole::Data(data.name.clone());
            files.push((ReplicaFile { role, pool: data.pool.clone() }, path));
        }
        if vm.spec.platform().uefi {
            let file = ReplicaFile { role: ReplicaFileRole::Nvram, pool: None };
            files.push((file, self.of(vm.id).join(NVRAM)));
        }
        if vm.spec.platform().tpm {
            let file = ReplicaFile { role: ReplicaFileRole::Tpm, pool: None };
            files.push((file, self.tpm_file(vm.id)));
        }
        Ok(files)
    }

    /// Lists the disk copies needed to replicate `vm`, and creates their directories.
    pub(crate) fn outgoing(
        &self,
        vm: &DesiredVm,
        images: &ImageStore,
    ) -> StorageResult<Vec<(ReplicaFile, DiskCopy)>> {
        self.copies_in(OUTGOING, vm, images)
    }

    /// Lists the disk copies needed to export `vm`, and creates their directories.
    pub(crate) fn export_copies(
        &self,
        vm: &DesiredVm,
        images: &ImageStore,
    ) -> StorageResult<Vec<(ReplicaFile, DiskCopy)>> {
        self.copies_in(EXPORTS, vm, images)
    }

    fn copies_in(
        &self,
        subdir: &str,
        vm: &DesiredVm,
        images: &ImageStore,
    ) -> StorageResult<Vec<(ReplicaFile, DiskCopy)>> {
        // Always create `<subdir>/<vm>` in the default storage directory, even if all disks are in
        // storage pools. A restarted agent looks for this directory to find VMs whose disk mirror
        // jobs it must abort. It would miss a directory in a pool that is not mounted yet.
        let own = self.subdir(subdir, None)?.join(vm.id.to_string());
        make_dir(&own).map_err(disk)?;
        let mut copies = Vec::new();
        for (file, from) in self.copied_files(vm)? {
            let base = match file.role {
                ReplicaFileRole::Root => {
                    vm.boot_disk().map(|image| (image.clone(), images.path(image.digest)))
                }
                ReplicaFileRole::Data(_) => None,
                ReplicaFileRole::Nvram | ReplicaFileRole::Tpm => continue,
            };
            if !from.exists() {
                let text = format!("the VM has no disk {} yet", from.display());
                return Err(StorageError::Unavailable(text));
            }
            let dir = self.subdir(subdir, file.pool.as_ref())?.join(vm.id.to_string());
            make_dir(&dir).map_err(disk)?;
            let to = dir.join(file_name(&file.role));
            copies.push((file, DiskCopy { from, to, base }));
        }
        Ok(copies)
    }

    /// Removes the local disk copies made to replicate the VM to another host.
    pub(crate) fn remove_outgoing(&self, vm: VmId) -> io::Result<()> {
        self.dirs
            .mounted()
            .try_for_each(|(_, dir)| files::remove_all(&dir.join(OUTGOING).join(vm.to_string())))
    }

    /// Removes the local disk copies made to export the VM.
    pub(crate) fn remove_export(&self, vm: VmId) -> io::Result<()> {
        self.dirs
            .mounted()
            .try_for_each(|(_, dir)| files::remove_all(&dir.join(EXPORTS).join(vm.to_string())))
    }

    /// Lists the VMs that have a directory for disk copies to be replicated or exported.
    pub(crate) fn left_outgoing(&self) -> Vec<VmId> {
        let dirs = self.dirs.mounted().flat_map(|(_, dir)| [dir.join(OUTGOING), dir.join(EXPORTS)]);
        dirs.flat_map(|dir| vms_in(&dir)).collect()
    }

    /// Returns the directory of the VM's replica files in `pool`.
    pub(crate) fn replica_dir(&self, vm: VmId, pool: Option<&Name>) -> StorageResult<PathBuf> {
        Ok(self.subdir(REPLICAS, pool)?.join(vm.to_string()))
    }

    /// Returns the VM's replica directories in all mounted pools.
    pub(crate) fn replica_dirs(&self, vm: VmId) -> Vec<PathBuf> {
        self.dirs.mounted().map(|(_, dir)| dir.join(REPLICAS).join(vm.to_string())).collect()
    }

    /// Lists the VMs that have replica files on this host.
    pub(crate) fn replicated(&self) -> Vec<VmId> {
        let mut vms: Vec<VmId> =
            self.dirs.mounted().flat_map(|(_, dir)| vms_in(&dir.join(REPLICAS))).collect();
        vms.sort_unstable();
        vms.dedup();
        vms
    }

    fn subdir(&self, name: &str, pool: Option<&Name>) -> StorageResult<PathBuf> {
        Ok(self.dirs.require_mounted(pool)?.join(name))
    }
}

/// Returns the name of a replicated file.
pub(crate) fn file_name(role: &ReplicaFileRole) -> String {
    match role {
        ReplicaFileRole::Root => DISK.to_owned(),
        ReplicaFileRole::Data(name) => data_disk_file(name),
        ReplicaFileRole::Nvram => NVRAM.to_owned(),
        ReplicaFileRole::Tpm => TPM.to_owned(),
    }
}

pub(super) fn vms_in(dir: &Path) -> Vec<VmId> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}
