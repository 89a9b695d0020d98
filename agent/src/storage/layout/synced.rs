//! Finds the disks of synchronous replicas.
//!
//! A VM's own disks are in its folder, and the copies of another host's VM in `replicas/<vm>`. A copy
//! changes its folder when its host gains or loses the VM.

use std::collections::BTreeSet;
use std::sync::Arc;

use novacron_agent_core::disks::is_incoming;
use novacron_protocol::storage::replica::ReplicaFile;
use novacron_protocol::storage::trash::{TrashKind, TrashPart};
use novacron_protocol::vm::DiskRetention;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Name, ObjectId, VmId};
use uuid::Uuid;

use super::replicas::{REPLICAS, file_name, replica_file};
use super::{DISK, VmFiles, data_disk_file};
use crate::backend::thin::{CopyState, LinkState, SyncDisk, ThinBackend};
use crate::backend::{PoolDisk, PoolKey, StorageBackend};
use crate::disk::{StorageError, StorageResult};
use crate::files::{self, Fsync};

/// Marks a VM whose replica has taken writes that a failed local disk lacks.
const REPLICA_AHEAD: &str = "replica-ahead";

impl VmFiles {
    /// Lists the disks in the spec of `vm`. Fails unless all are in usable LVM or ZFS pools.
    pub(crate) fn sync_disks(&self, vm: &DesiredVm) -> StorageResult<Vec<(ReplicaFile, SyncDisk)>> {
        let files = self.disks(vm)?.into_iter().map(|disk| (replica_file(&disk), disk.key));
        files.map(|(file, key)| Ok((file.clone(), self.sync_disk(vm.id, &file, key)?))).collect()
    }

    /// Returns the place of a disk of the synchronous replica of `vm`.
    pub(crate) fn replica_disk(&self, vm: VmId, file: &ReplicaFile) -> StorageResult<SyncDisk> {
        self.sync_disk(vm, file, PoolKey::new(replica_folder(vm), file_name(&file.role)))
    }

    /// Whether `file` is a volume in an LVM or ZFS pool. Does no I/O.
    pub(crate) fn is_volume(&self, file: &ReplicaFile) -> bool {
        file.role.is_disk() && self.dirs.is_thin(file.pool.as_ref())
    }

    /// Lists the existing disks of the synchronous replica of `vm`. Does no I/O.
    pub(crate) fn replica_disks(&self, vm: VmId) -> Vec<SyncDisk> {
        let folder = replica_folder(vm);
        self.dirs.sync_disks(|it| it == folder).into_iter().map(|(_, disk)| disk).collect()
    }

    /// Deletes the disks of the synchronous replica of `vm` for which `is_unwanted` holds.
    pub(crate) fn remove_replica_disks(
        &self,
        vm: VmId,
        is_unwanted: impl Fn(&ReplicaFile) -> bool,
    ) -> StorageResult<()> {
        let folder = replica_folder(vm);
        for (pool, disk) in self.dirs.sync_disks(|it| it == folder) {
            let stored = self.stored(&pool, disk.key)?;
            if is_unwanted(&replica_file(&stored)) {
                stored.backend.remove(&stored.key)?;
            }
        }
        Ok(())
    }

    /// Whether a disk other than `copy` is in `pair`. Does no I/O.
    pub(crate) fn is_pair_taken(&self, copy: &SyncDisk, pair: ObjectId) -> bool {
        self.dirs.sync_disks(|_| true).iter().any(|(_, other)| copy.has_rival(other, pair))
    }

    /// Lists the VMs that have disks of a synchronous replica here. Does no I/O.
    pub(super) fn synchronously_replicated(&self) -> impl Iterator<Item = VmId> {
        let vm_of = |folder: &str| folder.strip_prefix(REPLICAS)?.strip_prefix('/')?.parse().ok();
        self.dirs.sync_disks(|_| true).into_iter().filter_map(move |(_, it)| vm_of(&it.key.folder))
    }

    /// Lists the VM's own disks that have a synchronous replica. Does no I/O.
    pub(crate) fn paired_disks(&self, vm: VmId) -> Vec<SyncDisk> {
        let folder = vm.to_string();
        let own = self.dirs.sync_disks(|it| it == folder).into_iter().map(|(_, disk)| disk);
        own.filter(|disk| disk.pair().is_some()).collect()
    }

    /// Like [`Self::paired_disks`], without those that are being detached.
    pub(crate) fn paired_disks_in_spec(&self, vm: &DesiredVm) -> Vec<SyncDisk> {
        let in_spec = |file: &str| {
            file == DISK || vm.spec.disks.iter().any(|it| data_disk_file(&it.name) == file)
        };
        self.paired_disks(vm.id).into_iter().filter(|it| in_spec(&it.key.file)).collect()
    }

    /// Returns the storage of `pool`. A VM that runs from its replica gets it even if it has failed, so
    /// that the VM can reconnect and migrate.
    pub(super) fn backend_of(
        &self,
        vm: VmId,
        pool: Option<&Name>,
    ) -> StorageResult<Arc<dyn StorageBackend>> {
        self.dirs.require(pool).or_else(|error| {
            let failed =
                pool.filter(|_| self.is_replica_ahead(vm)).and_then(|it| self.dirs.unchecked(it));
            failed
                .filter(|it| it.as_thin().is_some_and(ThinBackend::depends_on_replica))
                .ok_or(error)
        })
    }

    /// Moves disks of `vm` that an earlier installation of this host has left in a pool to the trash.
    /// They would be in the way of the VM's replica.
    pub(crate) fn trash_unrecorded_disks(&self, vm: VmId) -> StorageResult<()> {
        let (folder, mut moved) = (vm.to_string(), Vec::new());
        if self.of(vm).exists() {
            return Ok(());
        }
        for (pool, disk) in self.dirs.sync_disks(|it| it == folder) {
            let name = format!("former.{}", disk.key.file);
            disk.end()?;
            disk.move_to(&PoolKey::new(replica_folder(vm), &name))?;
            moved.push((replica_file(&self.stored(&pool, disk.key)?), name));
        }
        let part = TrashPart::new(ObjectId::from_uuid(Uuid::new_v4()), TrashKind::Replica);
        self.trash_replica(vm, TrashPart { is_kept: true, ..part }, moved.into_iter())
    }

    fn stored(&self, pool: &Name, key: PoolKey) -> StorageResult<PoolDisk> {
        Ok(PoolDisk { name: super::data_disk_name(&key.file), ..self.dirs.disk(Some(pool), key)? })
    }

    /// Lists the VMs for which [`Self::paired_disks`] has any. Does no I/O.
    pub(crate) fn paired_vms(&self) -> BTreeSet<VmId> {
        let paired =
            self.dirs.sync_disks(|_| true).into_iter().filter(|(_, it)| it.pair().is_some());
        paired.filter_map(|(_, disk)| disk.key.folder.parse().ok()).collect()
    }

    pub(crate) fn is_replica_ahead(&self, vm: VmId) -> bool {
        self.of(vm).join(REPLICA_AHEAD).exists()
    }

    pub(crate) fn set_replica_ahead(&self, vm: VmId, is_ahead: bool) -> std::io::Result<()> {
        let path = self.of(vm).join(REPLICA_AHEAD);
        if is_ahead { files::replace(&path, b"", Fsync::Yes) } else { files::remove(&path) }
    }

    /// Opens the replica as the disks of `vm`, while its guest still runs on the migration source.
    pub(crate) fn share_replica(&self, vm: &DesiredVm) -> StorageResult<()> {
        for (file, own) in self.sync_disks(vm)? {
            let copy = self.replica_disk(vm.id, &file)?;
            let status = copy.status().or(own.status());
            let is_current = status.is_some_and(|it| {
                it.link == LinkState::Connected && it.disk == CopyState::UpToDate
            });
            if !is_current || !is_incoming(vm) {
                return Err(StorageError::Unavailable("the replica is not in sync".to_owned()));
            }
            if copy.pair().is_some() {
                copy.set_checkpoint(false)?;
                copy.move_to(&own.key)?;
            }
            own.promote_beside_peer()?;
        }
        Ok(())
    }

    /// Turns the disks of a VM that is leaving into its replica, which then needs only the changes. Disks
    /// that must be kept stay where they are, and their clones take their place. Idempotent.
    pub(crate) fn keep_as_replica(&self, vm: &DesiredVm) -> StorageResult<()> {
        let is_copied = vm.retention == DiskRetention::DetachedOnly && !self.is_set_aside(vm);
        let copies = self.replica_disks(vm.id);
        for own in self.paired_disks_in_spec(vm) {
            let key = PoolKey::new(replica_folder(vm.id), &own.key.file);
            match copies.iter().find(|it| it.key == key) {
                None if is_copied => own.move_to(&key)?,
                Some(other) if other.pair() != own.pair() => {}
                _ => own.hand_pair_to(&key)?,
            }
        }
        Ok(())
    }

    fn sync_disk(&self, vm: VmId, file: &ReplicaFile, key: PoolKey) -> StorageResult<SyncDisk> {
        let unsuitable = || {
            StorageError::Refused(format!("{} is not in an LVM or ZFS pool", file_name(&file.role)))
        };
        let backend = self.backend_of(vm, file.pool.as_ref())?;
        Ok(backend.as_thin().filter(|_| file.role.is_disk()).ok_or_else(unsuitable)?.sync_disk(key))
    }
}

fn replica_folder(vm: VmId) -> String {
    format!("{REPLICAS}/{vm}")
}
