//! Hosts as the replicated state knows them.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};
use novacron_protocol::host::{Connectivity, HostCapacity, HostInventory, PoolCapacity};
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::vm::{DesiredVm, ObservedVm, VmState};
use novacron_protocol::{
    ByteCount, Digest, Generation, HostId, LogIndex, Name, Timestamp, VcpuCount, VmId, VolumeId,
};

use crate::resources::vm::Vm;
use crate::scheduler::drain::Drain;
use crate::state::snapshot::Beside;

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Host {
    pub id: HostId,
    pub name: Name,
    /// `None` until its agent first connects.
    pub inventory: Option<HostInventory>,
    pub connectivity: Connectivity,
    pub connectivity_since: Timestamp,
    /// Why nothing new is placed here; `None` when it takes VMs.
    pub cordon: Option<String>,
    /// Number of its desired set; grows with each change of a VM placed here.
    pub generation: Generation,
    /// The newest generation that its agent reported to have on disk.
    pub accepted: Generation,
    /// An agent that has an older set gets no lease: it may name VMs that run elsewhere by now.
    pub fence: Generation,
    /// It is down, by somebody's word, and its VMs are given up, also those without `ha`.
    pub given_up: bool,
    /// What VMs left here when they went elsewhere: to be removed.
    pub leftovers: Vec<DesiredVm>,
    pub key: Digest,
    pub joined_at: Timestamp,
    pub changed: LogIndex,
    /// What the VMs placed here may use together. Kept by `apply`, never more than the capacity
    /// at the time of placement.
    pub allocated: ResourceUsage,
    /// Since the cluster was restored from a backup, the host has not said what it runs. Until it has,
    /// it is told nothing and given nothing.
    pub needs_resync: bool,
    /// Its VMs are being sent to other hosts.
    pub drain: Option<Drain>,
    /// Volumes that somebody has deleted and that it still lists: no VM gets them any more.
    pub deleted: Vec<VolumeId>,
}

/// Host resources allocated to VMs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct ResourceUsage {
    pub vms: u32,
    pub cpus: VcpuCount,
    pub memory: ByteCount,
    /// Disk space outside of named storage pools.
    pub disk: ByteCount,
    /// Disk space by storage pool.
    pub pools: Beside<BTreeMap<Name, ByteCount>>,
    /// Encoded size in the host's desired set, which must fit in one frame.
    pub desired_set_bytes: ByteCount,
}

impl Host {
    pub fn capacity(&self) -> HostCapacity {
        self.inventory.as_ref().map(|inventory| inventory.capacity).unwrap_or_default()
    }

    /// Capacity of the file system of `pool`, or of the default disk directory. `None` if the host
    /// has no such pool.
    pub fn disk_capacity(&self, pool: Option<&Name>) -> Option<PoolCapacity> {
        self.inventory.as_ref().and_then(|inventory| inventory.pool_capacity(pool))
    }

    /// Finds a detached volume on this host.
    pub fn volume(&self, id: VolumeId) -> Option<&Volume> {
        self.inventory.as_ref().and_then(|inventory| inventory.volume(id))
    }

    /// Lists the detached volumes for users, as in `2 volume(s): web-1-data, old`. `None` if there
    /// are none.
    pub(crate) fn describe_volumes(&self) -> Option<String> {
        const NAMED_MAX: usize = 5;
        let volumes = &self.inventory.as_ref()?.volumes;
        let named = volumes.iter().take(NAMED_MAX).map(|volume| volume.name.as_str());
        let more = (volumes.len() > NAMED_MAX).then_some("...");
        let names: Vec<&str> = named.chain(more).collect();
        (!names.is_empty()).then(|| format!("{} volume(s): {}", volumes.len(), names.join(", ")))
    }

    /// Free space in `pool`, or in the default disk directory, after `used` and the detached
    /// volumes. Volumes claimed by `vm` count as free. A missing pool has no space.
    pub fn free_disk(
        &self,
        pool: Option<&Name>,
        used: &ResourceUsage,
        vm: Option<&Vm>,
    ) -> ByteCount {
        let Some(disk_capacity) = self.disk_capacity(pool) else { return ByteCount::ZERO };
        let volumes = self.inventory.iter().flat_map(|inventory| &inventory.volumes);
        let is_other = |volume: &&Volume| {
            let is_its = |vm: &Vm| vm.volumes().any(|its| its == volume.id);
            self.is_on(disk_capacity.file_system, volume.pool.as_ref()) && !vm.is_some_and(is_its)
        };
        let volume_bytes: ByteCount = volumes.filter(is_other).map(|volume| volume.size).sum();
        disk_capacity
            .disk
            .saturating_sub(self.disk_on(disk_capacity.file_system, used) + volume_bytes)
    }

    /// The disk space that `usage` occupies on one file system.
    pub(crate) fn disk_on(&self, file_system: u32, usage: &ResourceUsage) -> ByteCount {
        let shared = if file_system == 0 { usage.disk } else { ByteCount::ZERO };
        let pools = usage.pools.0.iter().filter(|(pool, _)| self.is_on(file_system, Some(pool)));
        shared + pools.map(|(_, disk)| *disk).sum()
    }

    fn is_on(&self, file_system: u32, pool: Option<&Name>) -> bool {
        self.disk_capacity(pool)
            .is_some_and(|disk_capacity| disk_capacity.file_system == file_system)
    }

    /// Whether an old copy of `vm` is still to be removed here.
    pub fn has_leftover(&self, vm: VmId) -> bool {
        self.leftover(vm).is_some()
    }

    /// Whether `report` confirms the removal of a leftover.
    pub(crate) fn confirms_leftover_removed(&self, report: &ObservedVm) -> bool {
        self.leftover(report.id)
            .is_some_and(|left| report.state == VmState::Absent && report.revision >= left.revision)
    }

    fn leftover(&self, vm: VmId) -> Option<&DesiredVm> {
        self.leftovers.iter().find(|left| left.id == vm)
    }
}

impl ResourceUsage {
    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        let mut pools = self.pools.0.clone();
        for (pool, disk) in &other.pools.0 {
            let sum = pools.entry(pool.clone()).or_default();
            *sum += *disk;
        }
        Self {
            vms: self.vms.saturating_add(other.vms),
            cpus: VcpuCount(self.cpus.0.saturating_add(other.cpus.0)),
            memory: self.memory + other.memory,
            disk: self.disk + other.disk,
            pools: Beside(pools),
            desired_set_bytes: self.desired_set_bytes + other.desired_set_bytes,
        }
    }

    #[must_use]
    pub fn minus(&self, other: &Self) -> Self {
        let mut pools = self.pools.0.clone();
        for (pool, disk) in &other.pools.0 {
            if let Some(left) = pools.get_mut(pool) {
                *left = left.saturating_sub(*disk);
            }
        }
        pools.retain(|_, disk| *disk > ByteCount::ZERO);
        Self {
            vms: self.vms.saturating_sub(other.vms),
            cpus: VcpuCount(self.cpus.0.saturating_sub(other.cpus.0)),
            memory: self.memory.saturating_sub(other.memory),
            disk: self.disk.saturating_sub(other.disk),
            pools: Beside(pools),
            desired_set_bytes: self.desired_set_bytes.saturating_sub(other.desired_set_bytes),
        }
    }
}
