//! Replaces a VM's disks and firmware state with those from a backup.
//!
//! A new disk is written to `<disk>.restoring`. When all are ready, the record `restore` commits
//! the replacement, which is completed after a crash. Old files stay as `<file>.<id>.replaced`
//! until the new disks hold all their data.

use std::path::{Path, PathBuf};
use std::{fs, io};

use bincode::{Decode, Encode};
use novacron_protocol::backup::catalog::ROOT_DISK;
use novacron_protocol::encoding::record;
use novacron_protocol::vm::{DesiredVm, DiskRetention};
use novacron_protocol::{ByteCount, Name, OperationId, VmId};

use super::firmware::FirmwareState;
use super::{DISK, NVRAM, TPM, VmFiles, disk};
use crate::disk::{StorageResult, qemu_img};
use crate::files::{self, Fsync};

const RECORD: &str = "restore";
const RECORD_FORMAT: u16 = 1;
const STAGED: &str = "restoring";
const REPLACED: &str = "replaced";

/// A disk of a VM that can receive a disk of a backup.
#[derive(Debug)]
pub(crate) struct RestoredDisk {
    /// Name of the disk in a backup.
    pub(crate) name: String,
    pub(crate) path: PathBuf,
    /// Virtual size, if the spec sets one.
    pub(crate) size: Option<ByteCount>,
}

impl RestoredDisk {
    /// Returns the path at which the new disk is written.
    pub(crate) fn staged(&self) -> PathBuf {
        self.path.with_extension(STAGED)
    }
}

/// The latest restore that was committed for a VM.
#[derive(Encode, Decode)]
struct RestoreRecord {
    id: OperationId,
    disks: Vec<PathBuf>,
    firmware: Option<FirmwareState>,
    is_installed: bool,
}

impl VmFiles {
    /// Lists the disks in the spec of `vm`, and creates their directories.
    pub(crate) fn restorable_disks(&self, vm: &DesiredVm) -> StorageResult<Vec<RestoredDisk>> {
        self.register_pools(vm)?;
        let mut disks = Vec::new();
        if vm.boot_disk().is_some() {
            let path = self.dir_of(vm.id, vm.spec.root.pool.as_ref())?.join(DISK);
            disks.push(RestoredDisk { name: ROOT_DISK.to_owned(), path, size: vm.spec.disk });
        }
        for data in &vm.spec.disks {
            let path = self.data_disk(vm.id, data)?;
            disks.push(RestoredDisk { name: data.name.to_string(), path, size: Some(data.size) });
        }
        disks
            .iter()
            .filter_map(|it| it.path.parent())
            .try_for_each(files::make_dir)
            .map_err(disk)?;
        Ok(disks)
    }

    /// Durably decides that the staged `disks` and the `firmware`, if given, replace the current
    /// ones. [`Self::install_restore`] carries that out.
    pub(crate) fn commit_restore(
        &self,
        vm: VmId,
        id: OperationId,
        disks: &[RestoredDisk],
        firmware: Option<FirmwareState>,
    ) -> io::Result<()> {
        for staged in disks.iter().map(RestoredDisk::staged) {
            staged.ancestors().take(3).try_for_each(|path| fs::File::open(path)?.sync_all())?;
        }
        if firmware.is_some() {
            let old = self.firmware(vm)?;
            for (name, content) in [(NVRAM, old.nvram), (TPM, old.tpm)] {
                let path = replaced(&self.of(vm).join(name), id);
                content.map_or(Ok(()), |content| files::replace(&path, &content, Fsync::Yes))?;
            }
        }
        let disks = disks.iter().map(|disk| disk.path.clone()).collect();
        self.save_restore(vm, &RestoreRecord { id, disks, firmware, is_installed: false })
    }

    /// Returns the id of the VM's latest committed restore.
    pub(crate) fn committed_restore(&self, vm: VmId) -> io::Result<Option<OperationId>> {
        Ok(self.read_restore(vm)?.map(|record| record.id))
    }

    /// Installs the files of the committed restore, and deletes those of uncommitted ones. Returns
    /// the committed disks. Idempotent.
    pub(crate) fn install_restore(&self, vm: VmId) -> StorageResult<Vec<PathBuf>> {
        // This fails while a pool is unmounted, when its disks would seem to be installed already.
        let staged = self.files_ending_in(vm, STAGED)?;
        let installed = self.install_committed(vm).map_err(disk)?;
        staged.iter().try_for_each(|(_, path)| files::remove(path)).map_err(disk)?;
        Ok(installed)
    }

    fn install_committed(&self, vm: VmId) -> io::Result<Vec<PathBuf>> {
        let Some(mut record) = self.read_restore(vm)? else { return Ok(Vec::new()) };
        if !record.is_installed {
            for path in &record.disks {
                if path.with_extension(STAGED).try_exists()? {
                    files::optional(fs::rename(path, replaced(path, record.id)))?;
                    files::rename_durably(&path.with_extension(STAGED), path)?;
                }
            }
            record.firmware.take().map_or(Ok(()), |state| self.set_firmware(vm, &state))?;
            record.is_installed = true;
            self.save_restore(vm, &record)?;
        }
        Ok(record.disks)
    }

    /// Deletes the files that restores have replaced.
    pub(crate) fn remove_replaced(&self, vm: VmId) -> StorageResult<()> {
        let replaced = self.files_ending_in(vm, REPLACED)?;
        replaced.iter().try_for_each(|(_, path)| files::remove(path)).map_err(disk)
    }

    /// Moves the files that restores have replaced to `retained/`.
    pub(crate) fn retain_replaced(&self, vm: &DesiredVm) -> StorageResult<()> {
        self.retain_all(vm, self.files_ending_in(vm.id, REPLACED)?)
    }

    /// Keeps the data of a VM that is removed during a live restore, if any disk must survive. An
    /// incomplete disk cannot become a volume, but holds the guest's writes.
    pub(super) fn retain_unfinished_restore(&self, vm: &DesiredVm) -> StorageResult<()> {
        let has_volume = vm.spec.disks.iter().any(|disk| disk.volume.is_some());
        let keeps_disks = vm.retention == DiskRetention::All || has_volume;
        if !keeps_disks || !self.of(vm.id).join(RECORD).exists() {
            return Ok(());
        }
        let restored = self.install_restore(vm.id)?;
        let mut incomplete = self.files_ending_in(vm.id, "qcow2")?;
        incomplete.retain(|(_, path)| {
            restored.contains(path) && qemu_img::has_backing_file(path).unwrap_or(true)
        });
        self.retain_all(vm, incomplete)?;
        self.retain_replaced(vm)
    }

    fn retain_all(&self, vm: &DesiredVm, all: Vec<(Option<Name>, PathBuf)>) -> StorageResult<()> {
        all.into_iter().try_for_each(|(pool, path)| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            self.retain_file(&path, pool.as_ref(), &vm.name, &name)
        })
    }

    /// Lists the VM's files that have `extension`, each with its pool.
    fn files_ending_in(
        &self,
        vm: VmId,
        extension: &str,
    ) -> StorageResult<Vec<(Option<Name>, PathBuf)>> {
        let mut found = Vec::new();
        for (pool, dir) in self.all_dirs_of(vm)? {
            for entry in files::optional(fs::read_dir(dir)).map_err(disk)?.into_iter().flatten() {
                found.push((pool.clone(), entry.map_err(disk)?.path()));
            }
        }
        found.retain(|(_, path)| path.extension().is_some_and(|it| it == extension));
        Ok(found)
    }

    fn read_restore(&self, vm: VmId) -> io::Result<Option<RestoreRecord>> {
        let bytes = files::optional(fs::read(self.of(vm).join(RECORD)))?;
        bytes
            .map(|bytes| record::decode(RECORD_FORMAT, &bytes).map_err(io::Error::other))
            .transpose()
    }

    fn save_restore(&self, vm: VmId, restore: &RestoreRecord) -> io::Result<()> {
        let bytes = record::encode(RECORD_FORMAT, restore).map_err(io::Error::other)?;
        files::replace(&self.of(vm).join(RECORD), &bytes, Fsync::Yes)
    }
}

fn replaced(path: &Path, restore: OperationId) -> PathBuf {
    path.with_extension(format!("{restore}.{REPLACED}"))
}

#[cfg(test)]
mod tests {
    use novacron_protocol::vm::DataDisk;

    use super::*;
    use crate::testing::{desired_vm, vm_files};

    #[test]
    fn a_crash_leaves_all_old_or_all_new_files() {
        let dir = tempfile::tempdir().unwrap();
        let (vms, mut vm) = (vm_files(dir.path()), desired_vm(1));
        vm.spec.disks =
            ["a", "b"].map(|name| DataDisk::new(name.parse().unwrap(), ByteCount::mib(1))).into();
        let disks = vms.restorable_disks(&vm).unwrap();
        let stage = || disks.iter().for_each(|disk| fs::write(disk.staged(), "new").unwrap());
        let installed = || {
            vms.install_restore(vm.id).unwrap();
            let paths = [&disks[0].path, &disks[1].path, &vms.of(vm.id).join(NVRAM)];
            paths.map(|path| fs::read_to_string(path).unwrap())
        };
        disks.iter().for_each(|disk| fs::write(&disk.path, "old").unwrap());
        vms.save_nvram(vm.id, b"old").unwrap();
        stage();
        assert_eq!(installed(), ["old"; 3]);
        assert!(!disks[0].staged().exists());

        stage();
        let id = OperationId::from_uuid(uuid::Uuid::from_u128(1));
        let firmware = FirmwareState { nvram: Some(b"new".to_vec()), tpm: None };
        vms.commit_restore(vm.id, id, &disks, Some(firmware)).unwrap();
        // The crash happens between the two renames of the first disk.
        fs::rename(&disks[0].path, replaced(&disks[0].path, id)).unwrap();
        assert_eq!(installed(), ["new"; 3]);
        assert_eq!(vms.files_ending_in(vm.id, REPLACED).unwrap().len(), 3);

        vms.save_nvram(vm.id, b"newer").unwrap();
        assert_eq!(installed(), ["new", "new", "newer"]);
    }
}
