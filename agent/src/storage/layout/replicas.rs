//! The on-disk layout of the files used to replicate VM disks between hosts.
//!
//! In each local directory, `outgoing/<vm>/` holds disk copies being sent to another host.
//! `replicas/<vm>/` holds the replica of another host's VM. Both are on the same file system as VM
//! disks, so failover can turn a replica into the VM's disks by renaming its files.
//! `exports/<vm>/` holds disk copies that are being made for an export.

use std::path::{Path, PathBuf};
use std::{fs, io};

use novacron_protocol::storage::replica::{ReplicaFile, ReplicaFileRole};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Name, VmId};

use super::{CopyPlan, DISK, NVRAM, TPM, VmFiles, data_disk_file, disk};
use crate::backend::{PoolDisk, PoolKey};
use crate::disk::{StorageError, StorageResult};
use crate::files::{self, make_dir};
use crate::storage::images::ImageStore;

const OUTGOING: &str = "outgoing";
const EXPORTS: &str = "exports";
pub(super) const REPLICAS: &str = "replicas";

impl VmFiles {
    /// Lists the replicated files of `vm` with their local paths.
    pub(crate) fn copied_files(
        &self,
        vm: &DesiredVm,
    ) -> StorageResult<Vec<(ReplicaFile, PathBuf)>> {
        self.register_pools(vm)?;
        let mut files = Vec::new();
        for stored in self.disks(vm)? {
            files.push((replica_file(&stored), stored.location().require_file()?.to_owned()));
        }
        files.extend(self.firmware_files(vm));
        Ok(files)
    }

    /// Like [`Self::copied_files`], for the UEFI variables and the TPM state.
    pub(crate) fn firmware_files(&self, vm: &DesiredVm) -> Vec<(ReplicaFile, PathBuf)> {
        let mut files = Vec::new();
        if vm.spec.platform().uefi {
            let file = ReplicaFile { role: ReplicaFileRole::Nvram, pool: None };
            files.push((file, self.of(vm.id).join(NVRAM)));
        }
        if vm.spec.platform().tpm {
            let file = ReplicaFile { role: ReplicaFileRole::Tpm, pool: None };
            files.push((file, self.tpm_file(vm.id)));
        }
        files
    }

    /// Lists the disk copies needed to replicate `vm`, and creates their directories.
    pub(crate) fn outgoing(
        &self,
        vm: &DesiredVm,
        images: &ImageStore,
    ) -> StorageResult<Vec<(ReplicaFile, CopyPlan)>> {
        self.copies_in(OUTGOING, vm, images)
    }

    /// Lists the disk copies needed to export `vm`, and creates their directories.
    pub(crate) fn export_copies(
        &self,
        vm: &DesiredVm,
        images: &ImageStore,
    ) -> StorageResult<Vec<(ReplicaFile, CopyPlan)>> {
        self.copies_in(EXPORTS, vm, images)
    }

    fn copies_in(
        &self,
        subdir: &str,
        vm: &DesiredVm,
        images: &ImageStore,
    ) -> StorageResult<Vec<(ReplicaFile, CopyPlan)>> {
        self.require_files(vm.id)?;
        self.check_tpm_not_lost(vm)?;
        // Always create `<subdir>/<vm>` in the default storage directory, even if all disks are in
        // storage pools. A restarted agent looks for this directory to find the
        // copies that it must remove. It would miss a directory in a pool that is not mounted yet.
        let own = self.subdir(subdir, None)?.join(vm.id.to_string());
        make_dir(&own).map_err(disk)?;
        let mut copies = Vec::new();
        self.register_pools(vm)?;
        for from in self.disks(vm)? {
            if !from.exists()? {
                self.check_not_lost(vm, &from)?;
                let text = format!("the VM has no disk {} yet", from.location());
                return Err(StorageError::Unavailable(text));
            }
            let pool = self.dirs.for_files(from.pool.as_ref());
            make_dir(&self.subdir(subdir, pool)?.join(vm.id.to_string())).map_err(disk)?;
            let key = PoolKey::new(format!("{subdir}/{}", vm.id), &from.key.file);
            let to = self.dirs.disk(pool, key)?;
            copies.push((replica_file(&from), CopyPlan::new(vm, images, from, to)));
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
        vms.extend(self.synchronously_replicated());
        vms.sort_unstable();
        vms.dedup();
        vms
    }

    fn subdir(&self, name: &str, pool: Option<&Name>) -> StorageResult<PathBuf> {
        Ok(self.dirs.require_mounted(pool)?.join(name))
    }
}

pub(crate) fn replica_file(disk: &PoolDisk) -> ReplicaFile {
    let role = disk.name.clone().map_or(ReplicaFileRole::Root, ReplicaFileRole::Data);
    ReplicaFile { role, pool: disk.pool.clone() }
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
