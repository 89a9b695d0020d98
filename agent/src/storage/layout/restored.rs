//! Replaces a VM's disks and firmware state with those from a backup.
//!
//! A new disk is written to `<disk>.restoring`. When all are ready, the record `restore` commits
//! the replacement, which is completed after a crash. Old files stay as `<file>.<id>.replaced`
//! until the new disks hold all their data, and then move to the trash.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::{fs, io};

use bincode::{Decode, Encode};
use novacron_protocol::backup::catalog::ROOT_DISK;
use novacron_protocol::encoding::record;
use novacron_protocol::storage::trash::{TrashKind, TrashPart, derived_id};
use novacron_protocol::vm::DiskRetention;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ByteCount, Name, ObjectId, OperationId, VmId};

use super::firmware::FirmwareState;
use super::trashed::{NewEntry, is_incomplete};
use super::{NVRAM, SAVED_SNAPSHOTS, SNAPSHOTS, TPM, VmFiles, disk};
use crate::backend::{PoolDisk, PoolKey};
use crate::disk::{DiskLocation, StorageResult};
use crate::files::{self, Fsync};

const RECORD: &str = "restore";
const RECORD_FORMAT: u16 = 1;
const STAGED: &str = "restoring";
pub(super) const REPLACED: &str = "replaced";
/// Holds the id of a running restore that is not in the desired state, so that nothing resumes it.
const LOCAL_MARKER: &str = "local-restore";
/// Holds the id of the latest such restore that has replaced the disks.
const LOCAL_LATEST: &str = "locally-restored";

/// A disk of a VM that can receive a disk of a backup.
#[derive(Debug)]
pub(crate) struct RestoredDisk {
    /// Name of the disk in a backup.
    pub(crate) name: String,
    pub(crate) stored: PoolDisk,
    /// Virtual size, if the spec sets one.
    pub(crate) size: Option<ByteCount>,
}

impl RestoredDisk {
    /// Returns where the new disk is written.
    pub(crate) fn staged(&self) -> PoolDisk {
        with_extension(&self.stored, STAGED)
    }

    /// Returns where the disk is once the restore or rebuild `id` has replaced it.
    pub(super) fn replaced_by(&self, id: OperationId) -> PoolDisk {
        with_extension(&self.stored, &replaced(id))
    }
}

/// The latest restore that was committed for a VM.
#[derive(Encode, Decode)]
struct RestoreRecord {
    id: OperationId,
    /// The pool and file name of each disk.
    disks: Vec<(Option<Name>, String)>,
    firmware: Option<FirmwareState>,
    is_installed: bool,
}

impl VmFiles {
    /// Lists the disks in the spec of `vm`, and creates their directories.
    pub(crate) fn restorable_disks(&self, vm: &DesiredVm) -> StorageResult<Vec<RestoredDisk>> {
        self.register_pools(vm)?;
        let mut disks = Vec::new();
        for stored in self.disks(vm)? {
            let data = vm.spec.disks.iter().find(|data| stored.name.as_ref() == Some(&data.name));
            let name = data.map_or(ROOT_DISK, |data| data.name.as_str()).to_owned();
            let size = data.map_or(vm.spec.disk, |data| Some(data.size));
            if let Some(dir) = stored.location().file().and_then(Path::parent) {
                files::make_dir(dir).map_err(disk)?;
            }
            disks.push(RestoredDisk { name, stored, size });
        }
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
            let DiskLocation::File(file) = staged.location() else { continue };
            if staged.backend.is_shared() {
                // NFS 4 lacks the POSIX ACLs that hide a local disk from other users.
                fs::set_permissions(&file, fs::Permissions::from_mode(0o600))?;
                files::restrict_access(&file);
            }
            file.ancestors().take(3).try_for_each(|path| fs::File::open(path)?.sync_all())?;
        }
        if firmware.is_some() {
            let old = self.firmware(vm)?;
            for (name, content) in [(NVRAM, old.nvram), (TPM, old.tpm)] {
                let path = self.of(vm).join(name).with_extension(replaced(id));
                content.map_or(Ok(()), |content| files::replace(&path, &content, Fsync::Yes))?;
            }
        }
        let disks =
            disks.iter().map(|it| (it.stored.pool.clone(), it.stored.key.file.clone())).collect();
        self.save_restore(vm, &RestoreRecord { id, disks, firmware, is_installed: false })
    }

    /// Durably records that [`Self::finish_local_restore`] must run before the VM starts.
    pub(crate) fn begin_local_restore(&self, vm: VmId, id: OperationId) -> io::Result<()> {
        files::make_dir(&self.of(vm))?;
        files::replace(&self.of(vm).join(LOCAL_MARKER), id.as_bytes(), Fsync::Yes)
    }

    /// Leaves the VM with all of its old disks or all of its new ones, after a restore that was
    /// requested on this host. Idempotent.
    pub(crate) fn finish_local_restore(&self, vm: &DesiredVm) -> StorageResult<()> {
        let marker = self.of(vm.id).join(LOCAL_MARKER);
        let begun = files::optional(fs::read(&marker)).map_err(disk)?;
        // A restore in the desired state does the same by itself.
        let Some(begun) = begun.filter(|_| vm.restore.is_none()) else { return Ok(()) };
        self.install_restore(vm.id)?;
        let committed = self.committed_restore(vm.id).map_err(disk)?;
        if committed.is_some_and(|id| id.as_bytes().as_slice() == begun.as_slice()) {
            files::replace(&self.of(vm.id).join(LOCAL_LATEST), &begun, Fsync::Yes).map_err(disk)?;
        }
        if let Err(error) = self.trash_replaced(vm, true) {
            // The VM can run meanwhile, and its next start tries again.
            tracing::warn!(vm = %vm.id, %error, "cannot move the replaced disks to the trash");
            return Ok(());
        }
        files::remove(&marker).map_err(disk)
    }

    /// Returns a number that changes whenever the VM's disks go back in time. The control plane
    /// does not count the restores that were requested on this host.
    pub(super) fn rollback_stamp(&self, vm: &DesiredVm) -> StorageResult<u32> {
        let id = files::optional(fs::read(self.of(vm.id).join(LOCAL_LATEST))).map_err(disk)?;
        let random = id.as_deref().and_then(|id| id.last_chunk::<4>().copied());
        Ok(vm.rollbacks ^ random.map_or(0, u32::from_le_bytes))
    }

    /// Returns the id of the latest restore of `vm` that was requested on this host and succeeded.
    pub(crate) fn latest_local_restore(&self, vm: VmId) -> io::Result<Option<OperationId>> {
        let id = files::optional(fs::read(self.of(vm).join(LOCAL_LATEST)))?;
        Ok(id.and_then(|id| uuid::Uuid::from_slice(&id).ok()).map(OperationId::from_uuid))
    }

    /// Returns the id of the VM's latest committed restore.
    pub(crate) fn committed_restore(&self, vm: VmId) -> io::Result<Option<OperationId>> {
        Ok(self.read_restore(vm)?.map(|record| record.id))
    }

    /// Installs the files of the committed restore, and deletes those of uncommitted ones. Returns
    /// the committed disks. Idempotent.
    pub(crate) fn install_restore(&self, vm: VmId) -> StorageResult<Vec<DiskLocation>> {
        self.install_in(vm, &self.all_pools_of(vm)?)
    }

    fn install_in(&self, vm: VmId, pools: &[Option<Name>]) -> StorageResult<Vec<DiskLocation>> {
        let (mut installed, mut has_replaced) = (Vec::new(), false);
        if let Some(mut record) = self.read_restore(vm).map_err(disk)? {
            for (pool, file) in record.disks.iter().filter(|(pool, _)| pools.contains(pool)) {
                let current = self.dirs.disk(pool.as_ref(), PoolKey::new(vm, file))?;
                let staged = with_extension(&current, STAGED);
                let old = with_extension(&current, &replaced(record.id));
                if !record.is_installed && staged.exists()? {
                    if current.exists()? {
                        current.backend.rename(&current.key, &old.key)?;
                    }
                    current.backend.rename(&staged.key, &current.key)?;
                }
                has_replaced |= !record.is_installed && old.exists()?;
                installed.push(current.location());
            }
            if !std::mem::replace(&mut record.is_installed, true) {
                // Snapshots are stored in the disks that were replaced.
                let paths = [SNAPSHOTS, SAVED_SNAPSHOTS].map(|name| self.of(vm).join(name));
                for path in paths.iter().filter(|_| has_replaced && paths[1].exists()) {
                    let moved =
                        files::rename_durably(path, &path.with_extension(replaced(record.id)));
                    files::optional(moved).map_err(disk)?;
                }
                let firmware = record.firmware.take();
                firmware.map_or(Ok(()), |state| self.set_firmware(vm, &state)).map_err(disk)?;
                self.save_restore(vm, &record).map_err(disk)?;
            }
        }
        let staged = self.files_ending_in(vm, pools, STAGED)?;
        staged.iter().try_for_each(|it| it.backend.remove(&it.key))?;
        Ok(installed)
    }

    /// Moves the files that restores have replaced to the trash. With `is_kept`, they stay there.
    pub(crate) fn trash_replaced(&self, vm: &DesiredVm, is_kept: bool) -> StorageResult<()> {
        self.trash_replaced_in(vm, &self.all_pools_of(vm.id)?, is_kept)
    }

    fn trash_replaced_in(
        &self,
        vm: &DesiredVm,
        pools: &[Option<Name>],
        is_kept: bool,
    ) -> StorageResult<()> {
        let owner =
            NewEntry::of(vm, ObjectId::from_uuid(vm.id.as_uuid()), TrashKind::ReplacedDisks);
        let entries =
            self.replaced_entries((vm.id, vm.epoch), pools, &TrashPart { is_kept, ..owner.part })?;
        entries.iter().try_for_each(|entry| self.store_entry(entry))
    }

    /// Groups the replaced files in `pools` into one entry like `part` for each restore.
    pub(super) fn replaced_entries(
        &self,
        (vm, epoch): (VmId, u64),
        pools: &[Option<Name>],
        part: &TrashPart,
    ) -> StorageResult<Vec<NewEntry>> {
        let mut entries = BTreeMap::new();
        for file in self.files_ending_in(vm, pools, REPLACED)? {
            let Some((name, restore)) = parse_replaced(&file.key.file) else { continue };
            if part.is_kept && file.backend.is_shared() && !is_incomplete(&file) {
                // Nothing keeps the image in a shared pool for as long.
                file.backend.flatten(&file.key)?;
            }
            // The restores of two failovers can have the same id.
            let id = ObjectId::from_uuid(derived_id(restore.as_uuid(), &epoch.to_le_bytes()));
            let new =
                || NewEntry::new(TrashPart { id, kind: TrashKind::ReplacedDisks, ..part.clone() });
            entries.entry(id).or_insert_with(new).files.push((file, name));
        }
        Ok(entries.into_values().collect())
    }

    /// Saves the previous disks in `pools` of a VM that is removed during a restore.
    pub(super) fn end_unfinished_restore(
        &self,
        vm: &DesiredVm,
        pools: &[Option<Name>],
    ) -> StorageResult<()> {
        let has_volume = vm.spec.disks.iter().any(|disk| disk.volume.is_some());
        let keeps_disks = vm.retention == DiskRetention::All || has_volume;
        if !(keeps_disks || vm.trash.is_some()) || !self.of(vm.id).join(RECORD).exists() {
            return Ok(());
        }
        self.install_in(vm.id, pools)?;
        self.trash_replaced_in(vm, pools, keeps_disks)
    }

    /// Lists the VM's files in `pools` that have `extension`.
    fn files_ending_in(
        &self,
        vm: VmId,
        pools: &[Option<Name>],
        extension: &str,
    ) -> StorageResult<Vec<PoolDisk>> {
        let mut found = Vec::new();
        for pool in pools.iter().map(Option::as_ref) {
            for file in self.dirs.require(pool)?.list(&vm.to_string())? {
                if Path::new(&file).extension().is_some_and(|it| it == extension) {
                    found.push(self.dirs.disk(pool, PoolKey::new(vm, file))?);
                }
            }
        }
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

/// Returns the extension of the files that `restore` has replaced.
fn replaced(restore: OperationId) -> String {
    format!("{restore}.{REPLACED}")
}

fn with_extension(disk: &PoolDisk, extension: &str) -> PoolDisk {
    let file = Path::new(&disk.key.file).with_extension(extension);
    PoolDisk { key: PoolKey::new(&disk.key.folder, file.to_string_lossy()), ..disk.clone() }
}

/// Returns the former name of a replaced file, and the restore that replaced it.
fn parse_replaced(file: &str) -> Option<(String, OperationId)> {
    let mut words = file.split('.');
    let (stem, restore) = (words.next()?, words.next()?.parse().ok()?);
    let mut names = [NVRAM, TPM, SAVED_SNAPSHOTS, SNAPSHOTS].into_iter();
    let name = names.find(|name| name.split('.').next() == Some(stem));
    Some((name.map_or_else(|| format!("{stem}.qcow2"), str::to_owned), restore))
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
        let path = |disk: &PoolDisk| disk.location().file().unwrap().to_owned();
        let stage =
            || disks.iter().for_each(|disk| fs::write(path(&disk.staged()), "new").unwrap());
        let installed = || {
            vms.install_restore(vm.id).unwrap();
            let paths = [path(&disks[0].stored), path(&disks[1].stored), vms.of(vm.id).join(NVRAM)];
            paths.map(|path| fs::read_to_string(path).unwrap())
        };
        disks.iter().for_each(|disk| fs::write(path(&disk.stored), "old").unwrap());
        vms.save_nvram(vm.id, b"old").unwrap();
        stage();
        assert_eq!(installed(), ["old"; 3]);
        assert!(!disks[0].staged().exists().unwrap());

        stage();
        let id = OperationId::from_uuid(uuid::Uuid::from_u128(1));
        let firmware = FirmwareState { nvram: Some(b"new".to_vec()), tpm: None };
        vms.commit_restore(vm.id, id, &disks, Some(firmware)).unwrap();
        // The crash happens between the two renames of the first disk.
        let first = path(&disks[0].stored);
        fs::rename(&first, first.with_extension(replaced(id))).unwrap();
        assert_eq!(installed(), ["new"; 3]);
        assert_eq!(vms.files_ending_in(vm.id, &[None], REPLACED).unwrap().len(), 3);

        vms.save_nvram(vm.id, b"newer").unwrap();
        assert_eq!(installed(), ["new", "new", "newer"]);
    }

    #[test]
    fn interrupted_local_restore_is_undone_or_completed() {
        let dir = tempfile::tempdir().unwrap();
        let (vms, mut vm) = (vm_files(dir.path()), desired_vm(1));
        vm.spec.disks = vec![DataDisk::new("a".parse().unwrap(), ByteCount::mib(1))];
        let disks = vms.restorable_disks(&vm).unwrap();
        let path = |disk: &PoolDisk| disk.location().file().unwrap().to_owned();
        let (current, staged) = (path(&disks[0].stored), path(&disks[0].staged()));
        fs::write(&current, "old").unwrap();
        for (is_committed, expected) in [(false, "old"), (true, "new")] {
            let id = OperationId::from_uuid(uuid::Uuid::from_u128(1));
            vms.begin_local_restore(vm.id, id).unwrap();
            fs::write(&staged, "new").unwrap();
            if is_committed {
                vms.commit_restore(vm.id, id, &disks, None).unwrap();
            }
            vms.finish_local_restore(&vm).unwrap();
            assert_eq!(fs::read_to_string(&current).unwrap(), expected);
            assert!(!staged.exists());
            assert_eq!(vms.rollback_stamp(&vm).unwrap() != 0, is_committed);
        }
    }
}
