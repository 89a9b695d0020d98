//! The disks of synchronous replicas, which the kernel keeps current.
//!
//! The manifest lists them with the version [`VOLUME`]. A resynchronisation leaves a disk inconsistent
//! until it ends, so all disks get a checkpoint before it, which the next commit deletes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use novacron_protocol::limits::{DISK_MAX, REPLICA_FILES_MAX};
use novacron_protocol::storage::replica::{ReplicaConnection, ReplicaFile, SYNC_PORTS};
use novacron_protocol::storage::trash::{TrashKind, TrashPart};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ByteCount, ObjectId, VmId};
use uuid::Uuid;

use super::{ReplicaManifest, ReplicaStore};
use crate::backend::PoolKey;
use crate::backend::thin::{CopyState, DrbdStatuses, LinkSettings, LinkState, LinkStep, SyncDisk};
use crate::disk::{StorageError, StorageResult};

/// The version of a disk that is no file.
pub(super) const VOLUME: u64 = 0;

impl ReplicaStore {
    /// Lists the synchronous replicas whose disks are all up to date, each with whether all are connected.
    /// Does not block.
    pub(crate) fn intact(&self) -> BTreeMap<VmId, bool> {
        let state = self.state.lock();
        let Some(all) = (!state.pairs.is_empty()).then(DrbdStatuses::read) else {
            return BTreeMap::new();
        };
        let is_connected = |pairs: &[ObjectId]| {
            let mut statuses =
                pairs.iter().map(|it| all.of(*it).filter(|it| it.disk == CopyState::UpToDate));
            statuses.try_fold(true, |so_far, it| Some(it?.link == LinkState::Connected && so_far))
        };
        state.pairs.iter().filter_map(|(vm, pairs)| Some((*vm, is_connected(pairs)?))).collect()
    }

    /// Disconnects all synchronous replicas before a shutdown, so that their guests need not wait for a timeout.
    pub(crate) fn leave(&self) {
        for disk in self.files.replicated().into_iter().flat_map(|vm| self.files.replica_disks(vm))
        {
            if let Err(error) =
                (!is_relied_on(&disk)).then(|| disk.change_link(LinkStep::Leave)).transpose()
            {
                tracing::warn!(%error, "cannot disconnect a replica");
            }
        }
    }

    /// See [`crate::storage::layout::VmFiles::keep_as_replica`]. Does nothing unless a replica is wanted here.
    pub(crate) fn keep_as_replica(&self, vm: &DesiredVm) -> StorageResult<()> {
        if !self.state.lock().wanted.contains_key(&vm.id)
            || self.files.paired_disks(vm.id).is_empty()
        {
            return Ok(());
        }
        let busy = || StorageError::Unavailable("the VM's replica is in use".to_owned());
        let _lock = self.try_lock(vm.id, |_| true).ok_or_else(busy)?;
        self.files.keep_as_replica(vm)?;
        // An agent that started during a migration to this host has found the replica's disks missing.
        let mut state = self.state.lock();
        if state.incomplete.remove(&vm.id) {
            state.loaded.remove(&vm.id);
        }
        drop(state);
        self.load(vm.id)
    }

    /// Makes the disks of `request` wait for the caller, and returns their ports.
    pub(super) fn connect(&self, request: &ReplicaConnection) -> StorageResult<Vec<u16>> {
        let ReplicaConnection { vm, addresses: (remote, local), secret, timeout, disks, .. } =
            request;
        if disks.len() > REPLICA_FILES_MAX
            || disks.iter().any(|it| it.size > DISK_MAX || !SYNC_PORTS.contains(&it.port))
        {
            return Err(StorageError::Refused("invalid list of replica disks".to_owned()));
        }
        let copies = disks.iter().map(|it| self.files.replica_disk(*vm, &it.file));
        let copies = copies.collect::<StorageResult<Vec<_>>>()?;
        self.files.trash_unrecorded_disks(*vm)?;
        self.check_vm_has_left(*vm)?;
        self.state.lock().pairs.remove(vm);
        self.prepare_resync(*vm, request.has_diverged)?;
        let mut ports = Vec::new();
        for (disk, copy) in disks.iter().zip(copies) {
            // The id names the DRBD resource, so the caller would get hold of another VM's disk.
            if self.files.is_pair_taken(&copy, disk.pair) {
                return Err(StorageError::Refused("another disk has the pair's id".to_owned()));
            }
            let compares_blocks = copy.size()?.is_some();
            copy.receive(disk.pair, disk.size, disk.restarts)?;
            let gone = || StorageError::Unavailable("the replica's disk has failed".to_owned());
            let port = copy.status().ok_or_else(gone)?.port;
            copy.change_link(LinkStep::Connect(LinkSettings {
                local: SocketAddr::new(*local, port),
                remote: SocketAddr::new(*remote, disk.port),
                secret: format!("{secret:032x}"),
                timeout: *timeout,
                is_replica: true,
                compares_blocks,
            }))?;
            ports.push(port);
        }
        Ok(ports)
    }

    /// Saves the content of a complete replica from the resynchronisation that is about to begin.
    fn prepare_resync(&self, vm: VmId, has_peer_diverged: bool) -> StorageResult<()> {
        let Some(manifest) = self.manifest(vm)? else { return Ok(()) };
        let copies = self.attached_volumes(vm, &manifest)?;
        if has_peer_diverged && copies.iter().any(|(_, copy)| is_ahead(copy)) {
            // A disk of the VM's host can fail at any time after it has sent the request.
            let check_unused = || match copies.iter().any(|(_, copy)| is_relied_on(copy)) {
                true => Err(StorageError::Unavailable("the VM runs from its replica".to_owned())),
                false => Ok(()),
            };
            check_unused()?;
            tracing::error!(%vm, "the VM runs without writes that only its replica has; keeping that in the trash");
            let saved = |copy: &SyncDisk| format!("ahead.{}", copy.key.file);
            for (_, copy) in &copies {
                copy.clone_to(&PoolKey::new(&copy.key.folder, saved(copy)))?;
            }
            let part = TrashPart::new(ObjectId::from_uuid(Uuid::new_v4()), TrashKind::Replica);
            let part = TrashPart { is_kept: true, disk_ids: manifest.disk_ids, ..part };
            self.files.trash_replica(
                vm,
                part,
                copies.iter().map(|(file, copy)| (file.clone(), saved(copy))),
            )?;
            // A new pair is not ahead, so the next attempt keeps no second copy.
            for (_, copy) in &copies {
                copy.set_checkpoint(true)?;
                check_unused()?;
                copy.end()?;
            }
        }
        if copies.iter().any(|(_, copy)| state_of(copy) == Some(CopyState::Inconsistent)) {
            return Ok(());
        }
        copies.iter().try_for_each(|(_, copy)| copy.set_checkpoint(true))
    }

    /// Fails unless the disk `file` of the replica has every write and gets the next one.
    pub(super) fn check_in_sync(&self, vm: VmId, file: &ReplicaFile) -> StorageResult<()> {
        let status = self.files.replica_disk(vm, file)?.status();
        self.check_vm_has_left(vm)?;
        let is_in_sync = status
            .is_some_and(|it| (it.link, it.disk) == (LinkState::Connected, CopyState::UpToDate));
        is_in_sync
            .then_some(())
            .ok_or_else(|| StorageError::Refused("the replica is not connected".to_owned()))
    }

    fn check_vm_has_left(&self, vm: VmId) -> StorageResult<()> {
        let text = "the replica host still has the VM's former disks";
        self.files
            .paired_disks(vm)
            .is_empty()
            .then_some(())
            .ok_or_else(|| StorageError::Unavailable(text.to_owned()))
    }

    /// Notes the pairs of the disks in `manifest` for [`Self::intact`].
    pub(super) fn note_pairs(&self, vm: VmId, manifest: &ReplicaManifest) {
        let pairs = manifest.volumes().map(|file| self.files.replica_disk(vm, file).ok()?.pair());
        let pairs = pairs.collect::<Option<Vec<_>>>().filter(|it| !it.is_empty());
        let mut state = self.state.lock();
        state.pairs.remove(&vm);
        state.pairs.extend(pairs.map(|pairs| (vm, pairs)));
    }

    /// Deletes the checkpoints, and the disks that `manifest` does not list.
    pub(super) fn tidy_volumes(&self, vm: VmId, manifest: &ReplicaManifest) -> StorageResult<()> {
        self.files.remove_replica_disks(vm, |file| manifest.volumes().all(|it| it != file))?;
        self.files.replica_disks(vm).iter().try_for_each(|copy| copy.set_checkpoint(false))
    }

    /// Cuts the replica off, and gives its disks the content of one instant. Returns whether it has writes
    /// that the VM's host lacks.
    pub(super) fn isolate_volumes(
        &self,
        vm: VmId,
        manifest: &ReplicaManifest,
    ) -> StorageResult<bool> {
        let mut copies =
            Vec::from_iter(self.attached_volumes(vm, manifest)?.into_iter().map(|it| it.1));
        copies.iter().try_for_each(|copy| copy.change_link(LinkStep::Disconnect))?;
        let was_ahead = copies.iter().any(is_ahead);
        // The worst disk comes last, so that an interrupted attempt is repeated.
        copies.sort_by_key(|copy| Reverse(state_of(copy)));
        let worst = copies.last().map(state_of);
        for copy in &copies {
            if worst.is_some_and(|it| it <= Some(CopyState::Inconsistent)) {
                copy.return_to_checkpoint()?;
            }
            match state_of(copy) {
                Some(CopyState::Outdated) => copy.end()?,
                Some(state) if state < CopyState::Outdated => {
                    return Err(StorageError::Unavailable(format!(
                        "the replica's disk is {state:?}"
                    )));
                }
                _ => {}
            }
        }
        copies.iter().try_for_each(|copy| copy.set_checkpoint(false))?;
        Ok(was_ahead)
    }

    /// Whether the VM's host depends on the replica, because a disk of its own has failed.
    pub(super) fn is_relied_on(&self, vm: VmId) -> bool {
        self.files.replica_disks(vm).iter().any(is_relied_on)
    }

    /// Lists the existing disks of `manifest`, after attaching those that are in a pair.
    fn attached_volumes(
        &self,
        vm: VmId,
        manifest: &ReplicaManifest,
    ) -> StorageResult<Vec<(ReplicaFile, SyncDisk)>> {
        let mut copies = Vec::new();
        for file in manifest.volumes() {
            let copy = self.files.replica_disk(vm, file)?;
            if copy.pair().is_some() && state_of(&copy).is_none_or(|it| it == CopyState::Diskless) {
                copy.attach(true)?;
            }
            copies.extend(copy.size()?.map(|_| (file.clone(), copy)));
        }
        Ok(copies)
    }
}

impl ReplicaManifest {
    pub(super) fn volumes(&self) -> impl Iterator<Item = &ReplicaFile> {
        self.files.iter().filter(|(_, number)| *number == VOLUME).map(|(file, _)| file)
    }
}

fn state_of(copy: &SyncDisk) -> Option<CopyState> {
    copy.status().map(|it| it.disk)
}

/// A secondary marks a block as different if it was written while the primary had no disk. It also marks
/// one that its own disk failed to write, which costs a needless copy in the trash.
fn is_ahead(copy: &SyncDisk) -> bool {
    copy.status()
        .is_some_and(|it| it.disk >= CopyState::Consistent && it.out_of_sync > ByteCount::ZERO)
}

fn is_relied_on(copy: &SyncDisk) -> bool {
    copy.status().is_some_and(|it| {
        it.link == LinkState::Connected && it.peer_disk < it.disk && it.disk == CopyState::UpToDate
    })
}
