//! What a shared pool holds of a VM besides its disks, and the removal of a deleted VM from it.
//!
//! QEMU, swtpm and libvirt keep firmware state and snapshot metadata in host-local files. The VM's
//! host copies them to the record `<vm>/state` of its first shared pool whenever they change, and
//! the next host reads them from there after a failover. The VM's epoch keeps a former host from
//! overwriting the record.

use std::fs::{self, File};
use std::io;

use bincode::{Decode, Encode};
use novacron_protocol::encoding::record;
use novacron_protocol::storage::pool::DiskRemoval;
use novacron_protocol::storage::trash::{TrashKind, TrashPart, derived_id};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Name, ObjectId, VmId};

use super::trashed::NewEntry;
use super::{COPYING, FirmwareState, NVRAM, STATE, VmFiles, pools_in};
use crate::backend::{PoolDisk, PoolKey, StorageBackend};
use crate::disk::native::{self, FenceStep};
use crate::disk::{DiskLocation, StorageError, StorageResult};
use crate::files::{self, Fsync};
use crate::hypervisor::migrations::SnapshotMetadata;
use crate::hypervisor::{Hypervisor, HypervisorError, HypervisorResult, path_map};
use crate::storage::images::ImageStore;

/// Local file with the epoch in which the local state was last known to be current.
const EPOCH: &str = "state-epoch";
/// Local file that describes the state as of its last copy to the pool.
const STAMP: &str = "state-stamp";
const LOCK: &str = "state-lock";
const FORMAT: u16 = 1;

#[derive(Encode, Decode)]
struct SharedVmState {
    epoch: u64,
    firmware: FirmwareState,
    snapshots: Vec<SnapshotMetadata>,
    snapshot_firmware: Vec<(Name, Vec<u8>)>,
    /// The writer's directories, to which `snapshots` refer.
    paths: Vec<(String, String)>,
    /// The shared pools with disks of the VM, including disks that the guest has yet to release.
    pools: Vec<Name>,
}

impl VmFiles {
    /// Returns the shared pools in the spec of `vm`. The first holds the VM's state record.
    pub(crate) fn shared_pools<'a>(&self, vm: &'a DesiredVm) -> Vec<&'a Name> {
        pools_in(vm).into_iter().filter(|pool| self.dirs.is_shared(Some(pool))).collect()
    }

    /// Fetches the firmware state and snapshot metadata that the VM's previous host left in the
    /// pool. Does nothing if the local state is current.
    pub(crate) fn load_shared_state(
        &self,
        vm: &DesiredVm,
        images: &ImageStore,
    ) -> StorageResult<()> {
        let pools = self.shared_pools(vm);
        if let Some(pool) =
            pools.first().filter(|_| vm.migration_role.is_resident() && self.is_tpm_lost(vm.id))
        {
            let _lock = self.lock_state(vm.id)?;
            let tpm =
                read_state(&*self.dirs.require(Some(pool))?, vm.id)?.and_then(|it| it.firmware.tpm);
            let tpm = tpm.filter(|_| self.is_tpm_lost(vm.id));
            tpm.map_or(Ok(()), |tpm| self.save_tpm(vm.id, &tpm)).map_err(failed)?;
        }
        if pools.is_empty() || self.local_epoch(vm.id)? >= Some(vm.epoch) {
            return Ok(());
        }
        self.register_pools(vm)?;
        let _lock = self.lock_state(vm.id)?;
        let local = self.local_epoch(vm.id)?;
        if local >= Some(vm.epoch) {
            return Ok(());
        }
        // A VM that ran here without an epoch has just moved a disk to the pool.
        let is_newer = |state: &SharedVmState| match local {
            _ if !self.was_resident(vm.id) => true,
            Some(local) => state.epoch > local,
            None => false,
        };
        // The previous host may not have learned of a disk that changed which pool is the first.
        let mut states = Vec::new();
        for pool in pools.into_iter().rev() {
            states.extend(read_state(&*self.dirs.require(Some(pool))?, vm.id)?);
        }
        if let Some(state) = states.into_iter().max_by_key(|state| state.epoch).filter(is_newer) {
            self.install_state(vm.id, state, images).map_err(failed)?;
        }
        self.mark_state_current(vm)
    }

    /// Returns whether another host has used the shared disks of `vm` since this host got the VM.
    pub(crate) fn is_taken_over(&self, vm: &DesiredVm) -> StorageResult<bool> {
        for pool in self.shared_pools(vm) {
            let state = read_state(&*self.dirs.require(Some(pool))?, vm.id)?;
            if state.is_some_and(|state| state.epoch > vm.epoch) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn install_state(&self, vm: VmId, state: SharedVmState, images: &ImageStore) -> io::Result<()> {
        self.add_pools(vm, &state.pools.iter().collect())?;
        self.set_firmware(vm, &state.firmware)?;
        for (name, content) in &state.snapshot_firmware {
            self.receive_snapshot_firmware(vm, name, content)?;
        }
        let paths = path_map::pair(&state.paths, &self.definition_paths(vm, images));
        let mut snapshots = state.snapshots;
        for snapshot in &mut snapshots {
            snapshot.xml = path_map::translate(&snapshot.xml, &paths);
        }
        if snapshots.is_empty() { Ok(()) } else { self.save_snapshots(vm, snapshots) }
    }

    /// Records that the pool has no newer state than this host has, or gets from a migration.
    pub(super) fn mark_state_current(&self, vm: &DesiredVm) -> StorageResult<()> {
        let path = self.of(vm.id).join(EPOCH);
        files::replace(&path, vm.epoch.to_string().as_bytes(), Fsync::Yes).map_err(failed)
    }

    /// Copies the VM's firmware state and snapshot metadata to the pool, if they have changed.
    pub(crate) fn save_shared_state(
        &self,
        vm: &DesiredVm,
        hypervisor: &dyn Hypervisor,
        images: &ImageStore,
    ) -> HypervisorResult<()> {
        let Some(&pool) = self.shared_pools(vm).first() else { return Ok(()) };
        self.load_shared_state(vm, images)?;
        let _lock = self.lock_state(vm.id)?;
        let written = [self.of(vm.id).join(NVRAM), self.tpm_file(vm.id)]
            .map(|path| fs::metadata(path).and_then(|file| file.modified()).ok());
        let mut pools = Vec::from_iter(self.pools_of(vm.id).map_err(failed)?);
        pools.retain(|pool| self.dirs.is_shared(Some(pool)));
        let stamp = format!("{pool} {pools:?} {} {written:?}", vm.epoch);
        let path = self.of(vm.id).join(STAMP);
        if fs::read_to_string(&path).is_ok_and(|saved| saved == stamp) {
            return Ok(());
        }
        self.record_tpm(vm.id).map_err(failed)?;
        let firmware = self.firmware(vm.id).map_err(failed)?;
        let mut snapshot_firmware = Vec::new();
        for (name, path) in self.snapshot_firmware_files(vm.id).map_err(failed)? {
            snapshot_firmware.push((name, fs::read(path).map_err(failed)?));
        }
        // A domain is undefined before its files are removed, so the state above is complete if
        // the domain still exists.
        let snapshots = match self.snapshot_metadata(vm.id, hypervisor) {
            Err(HypervisorError::NotFound) => return Ok(()),
            snapshots => snapshots?,
        };
        let backend = self.dirs.require(Some(pool))?;
        let is_current = match read_state(&*backend, vm.id)? {
            Some(state) => state.epoch <= vm.epoch,
            // The VM may have been deleted while this host was cut off.
            None => !backend.list(&vm.id.to_string())?.is_empty(),
        };
        if is_current {
            let (epoch, paths) = (vm.epoch, self.definition_paths(vm.id, images));
            let state =
                SharedVmState { epoch, firmware, snapshots, snapshot_firmware, paths, pools };
            let bytes = record::encode(FORMAT, &state).map_err(failed)?;
            let bytes = zstd::encode_all(bytes.as_slice(), 3).map_err(failed)?;
            backend.write_record(&PoolKey::new(vm.id, STATE), Some(&bytes))?;
        }
        Ok(files::replace(&path, stamp.as_bytes(), Fsync::No).map_err(failed)?)
    }

    /// Makes the next [`Self::save_shared_state`] copy the state even if it seems unchanged.
    pub(crate) fn mark_state_changed(&self, vm: VmId) -> StorageResult<()> {
        if !self.of(vm).join(LOCK).exists() {
            return Ok(());
        }
        let _lock = self.lock_state(vm)?;
        files::remove(&self.of(vm).join(STAMP)).map_err(failed)
    }

    fn local_epoch(&self, vm: VmId) -> StorageResult<Option<u64>> {
        let text = files::optional(fs::read_to_string(self.of(vm).join(EPOCH))).map_err(failed)?;
        text.map(|text| text.parse().map_err(failed)).transpose()
    }

    fn lock_state(&self, vm: VmId) -> StorageResult<File> {
        let file = File::options().append(true).create(true).open(self.of(vm).join(LOCK));
        file.and_then(|file| file.lock().map(|()| file)).map_err(failed)
    }

    /// Records in the shared pools of `vm` whether its disks are an incomplete clone, so that
    /// another host does not start from them.
    pub(crate) fn mark_shared_clone(&self, vm: &DesiredVm, is_partial: bool) -> StorageResult<()> {
        let (key, content) = (PoolKey::new(vm.id, COPYING), is_partial.then_some(b"1".as_slice()));
        let mut pools = self.shared_pools(vm).into_iter();
        pools.try_for_each(|pool| self.dirs.require(Some(pool))?.write_record(&key, content))
    }

    /// Whether a shared pool holds an incomplete clone for `vm`.
    pub(crate) fn has_partial_shared_clone(&self, vm: &DesiredVm) -> StorageResult<bool> {
        for pool in self.shared_pools(vm) {
            if is_partial_clone(&*self.dirs.require(Some(pool))?, vm.id)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Removes a deleted VM from the shared pool `pool`. The disks that `removal` does not name
    /// become volumes. Any host of the pool can do this. Idempotent.
    ///
    /// # Errors
    /// If the pool is unavailable, or a guest on any host still has one of the disks open.
    pub fn remove_shared(&self, pool: &Name, removal: &DiskRemoval) -> StorageResult<()> {
        let vm = removal.vm;
        let root = self.disk(vm, None, Some(pool))?;
        let backend = &*root.backend;
        // The request is outdated if a backup has been restored with the VM's id since.
        if read_state(backend, vm).is_ok_and(|it| it.is_some_and(|it| it.epoch > removal.epoch)) {
            return Ok(());
        }
        let mut disks = self.data_disks_in(vm, Some(pool))?;
        disks.extend(root.exists()?.then(|| root.clone()));
        if let Some(open) = disks.iter().find(|disk| backend.is_open(&disk.key)) {
            let text = format!("disk {} is still in use", open.location());
            return Err(StorageError::Unavailable(text));
        }
        if is_partial_clone(backend, vm)? {
            return backend.remove_folder(&vm.to_string());
        }
        let own_id = || ObjectId::from_uuid(derived_id(vm.as_uuid(), &removal.epoch.to_le_bytes()));
        let mut entry = NewEntry::new(TrashPart {
            vm: Some(vm),
            name: Some(removal.name.clone()),
            project: removal.project.clone(),
            ..TrashPart::new(removal.trash.unwrap_or_else(own_id), TrashKind::Vm)
        });
        for disk in disks {
            match disk
                .name
                .as_ref()
                .map_or(removal.deletes_root, |it| removal.deleted_disks.contains(it))
            {
                false => entry.volumes.push(disk),
                true if removal.trash.is_some() => entry.add(disk),
                true => {}
            }
        }
        self.keep_shared(pool, removal, entry)?;
        backend.remove_folder(&vm.to_string())
    }

    /// Saves the files and volumes of `entry` from the folder of a deleted VM in `pool`.
    fn keep_shared(
        &self,
        pool: &Name,
        removal: &DiskRemoval,
        mut entry: NewEntry,
    ) -> StorageResult<()> {
        let (vm, backend) = (removal.vm, self.dirs.require(Some(pool))?);
        let disks = entry.files.iter().map(|(file, _)| file).chain(&entry.volumes);
        let locations = Vec::from_iter(disks.map(PoolDisk::location));
        if !locations.is_empty() {
            // A frozen host may still wake up and write to the disks.
            native::fence(
                FenceStep::Claim,
                vm,
                u64::MAX,
                locations.iter().filter_map(DiskLocation::native),
            )?;
            // An unfinished restore has set the previous disks aside.
            let part = TrashPart { is_kept: !entry.volumes.is_empty(), ..entry.part.clone() };
            for replaced in
                self.replaced_entries((vm, removal.epoch), &[Some(pool.clone())], &part)?
            {
                self.store_part(&replaced, Some(pool))?;
            }
        }
        let bytes = backend.read_record(&PoolKey::new(vm, STATE))?;
        if let Some(SharedVmState { firmware, snapshots, .. }) =
            bytes.as_deref().and_then(|it| decode_state(it).ok())
        {
            let (nvram, tpm) = (firmware.nvram.is_some(), firmware.tpm.is_some());
            (entry.part.firmware.nvram, entry.part.firmware.tpm) = (nvram, tpm);
            entry.part.is_kept = !removal.deletes_root && (nvram || tpm || !snapshots.is_empty());
        }
        let is_done = locations.is_empty() && bytes.is_none();
        if is_done || (removal.trash.is_none() && !entry.part.is_kept) {
            return entry.volumes.iter().try_for_each(|disk| self.make_volume(&entry, disk));
        }
        match self.store_part(&entry, Some(pool))?.zip(bytes) {
            Some((record, bytes)) => backend.write_record(&record.key(STATE), Some(&bytes)),
            None => Ok(()),
        }
    }

    /// Installs the state record `bytes` of a trash entry. A copy gets only the firmware state.
    pub(super) fn install_trashed_state(
        &self,
        vm: VmId,
        bytes: &[u8],
        images: &ImageStore,
        is_copy: bool,
    ) -> StorageResult<()> {
        let state = SharedVmState { pools: Vec::new(), ..decode_state(bytes)? };
        match is_copy {
            true => self.set_firmware(vm, &state.firmware).map_err(failed),
            false => self.install_state(vm, state, images).map_err(failed),
        }
    }
}

fn is_partial_clone(backend: &dyn StorageBackend, vm: VmId) -> StorageResult<bool> {
    Ok(backend.read_record(&PoolKey::new(vm, COPYING))?.is_some())
}

fn read_state(backend: &dyn StorageBackend, vm: VmId) -> StorageResult<Option<SharedVmState>> {
    backend.read_record(&PoolKey::new(vm, STATE))?.as_deref().map(decode_state).transpose()
}

fn decode_state(bytes: &[u8]) -> StorageResult<SharedVmState> {
    record::decode(FORMAT, &zstd::decode_all(bytes).map_err(failed)?).map_err(failed)
}

fn failed(error: impl std::error::Error) -> StorageError {
    StorageError::Refused(format!("cannot share the VM's firmware state and snapshots: {error}"))
}
