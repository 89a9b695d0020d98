//! VMs: their spec, placement and last reported state.

pub mod action;
pub mod migration;
pub mod replica;

use bincode::{Decode, Encode};
use novacron_protocol::api::vm::VmStatus;
use novacron_protocol::host::Connectivity;
use novacron_protocol::migration::MigrationRole;
use novacron_protocol::storage::image::ImageBoot;
use novacron_protocol::vm::{
    DesiredVm, DiskOrigin, DiskRetention, MacAddress, OneShotAction, OneShotKind, StopMode,
    TargetState, VmSpec, VmState,
};
use novacron_protocol::{
    ByteCount, Generation, HostId, ImageId, LogIndex, Name, Timestamp, VmId, VolumeId,
};

use crate::resources::host::{Host, ResourceUsage};
use crate::resources::vm::migration::Migration;
use crate::resources::vm::replica::ReplicaSet;
use crate::state::snapshot::Beside;

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Vm {
    pub id: VmId,
    pub name: Name,
    pub spec: VmSpec,
    pub boot: ImageBoot,
    /// The image in the CD-ROM drive.
    pub iso: Option<ImageBoot>,
    pub target: TargetState,
    pub stop_mode: StopMode,
    pub restarts: u32,
    /// Number of one-shot actions requested so far.
    pub actions: u32,
    /// The latest one-shot action, until another request supersedes it.
    pub action: Option<OneShotKind>,
    /// The assigned host, or `None` while the VM is unplaced.
    pub host: Option<HostId>,
    /// Generation of the host's desired set at which this VM's entry last changed.
    pub revision: Generation,
    /// First generation of the host's desired set that requires a lease for this VM. An agent with
    /// an older set may not enforce it.
    pub lease_generation: Generation,
    /// The agent's latest report, if any.
    pub seen: Option<VmReport>,
    /// The last revision that changed the guest's virtual hardware.
    pub hardware_revision: Generation,
    /// Memory that stays reserved after the spec was reduced, until the guest releases it.
    /// Otherwise zero.
    pub held_memory: Beside<ByteCount>,
    pub created_at: Timestamp,
    pub changed: LogIndex,
    /// Number of migrations started, including aborted ones.
    pub attempts: u32,
    /// The migration in progress, until its cleanup ends.
    pub migration: Option<Migration>,
    /// The source from which the disks are being created. `Image` once they exist.
    pub origin: DiskOrigin,
    /// Whether deleting the VM keeps its disks as volumes.
    pub keeps_disks: bool,
    /// Detached disks that the host has not released yet, each with the revision that detached it.
    pub detached: Vec<(Name, Generation)>,
    /// Replicas of the VM's disks on other hosts.
    pub replicas: Beside<ReplicaSet>,
}

/// An agent's latest report on a VM.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct VmReport {
    pub state: VmState,
    pub revision: Generation,
    pub restarts: u32,
    pub reason: String,
    pub at: Timestamp,
    pub actions: u32,
    pub action_failure: String,
    pub defined: Generation,
    pub has_snapshots: bool,
}

/// The known state of a VM. A VM on an unreachable host is unknown, not stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ObservedState {
    /// The VM is unplaced, or its host has not reported it yet.
    Absent,
    Known {
        state: VmState,
        at: Timestamp,
        reason: String,
    },
    /// The host has been unreachable since `since`. `last` is the last reported state.
    Unknown {
        since: Timestamp,
        last: Option<VmState>,
    },
}

impl Vm {
    /// The VM's known state, given its assigned `host`.
    pub fn observed(&self, host: Option<&Host>) -> ObservedState {
        if let Some(host) = host.filter(|host| host.connectivity == Connectivity::Down) {
            let (state, reason) = (VmState::Stopped, format!("host {} is down", host.name));
            return ObservedState::Known { state, at: host.connectivity_since, reason };
        }
        let disconnected = host.filter(|host| host.connectivity == Connectivity::Disconnected);
        match (&self.seen, disconnected) {
            (seen, Some(host)) => ObservedState::Unknown {
                since: host.connectivity_since,
                last: seen.as_ref().map(|seen| seen.state),
            },
            (Some(seen), None) => {
                ObservedState::Known { state: seen.state, at: seen.at, reason: seen.reason.clone() }
            }
            (None, None) => ObservedState::Absent,
        }
    }

    /// The status shown to users. `Unknown` takes precedence over all others.
    pub fn status(&self, observed: &ObservedState) -> VmStatus {
        match (observed, self.target, self.host) {
            (ObservedState::Unknown { .. }, ..) => VmStatus::Unknown,
            (_, TargetState::Absent, _) => VmStatus::Deleting,
            (_, _, None) => VmStatus::Pending,
            (ObservedState::Absent, ..) => VmStatus::Placed,
            (ObservedState::Known { state, .. }, ..) => match state {
                VmState::Absent => VmStatus::Placed,
                VmState::Preparing => VmStatus::Preparing,
                VmState::Stopped => VmStatus::Stopped,
                VmState::Running => VmStatus::Running,
                VmState::Paused => VmStatus::Paused,
                VmState::Stopping => VmStatus::Stopping,
                VmState::Failed => VmStatus::Failed,
            },
        }
    }

    /// Whether the agent reported the VM as failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.seen.as_ref().is_some_and(|seen| seen.state == VmState::Failed)
    }

    /// Whether the running guest's hardware differs from the spec.
    pub fn needs_restart(&self) -> bool {
        let is_up = |seen: &&VmReport| matches!(seen.state, VmState::Running | VmState::Paused);
        self.seen.as_ref().filter(is_up).is_some_and(|seen| seen.defined < self.hardware_revision)
    }

    /// Whether the guest uses no more memory than its spec: it was defined from that spec, or it
    /// stays stopped.
    pub(crate) fn has_released_memory(&self) -> bool {
        let Some(seen) = &self.seen else { return false };
        let is_off = matches!(seen.state, VmState::Stopped | VmState::Absent);
        // A VM that is starting may still use its previous spec.
        let stays_off = is_off
            && self.target != TargetState::Running
            && seen.revision >= self.hardware_revision;
        stays_off || seen.defined >= self.hardware_revision
    }

    /// The hypervisor's reason why a change could not be applied live. Empty if unknown.
    pub fn restart_reason(&self) -> &str {
        let is_adjusted = matches!(self.action, Some(OneShotKind::LiveUpdate { .. }));
        let seen = self.seen.as_ref().filter(|_| is_adjusted && self.needs_restart());
        seen.map_or("", |seen| &seen.action_failure)
    }

    /// The state under which the VM is indexed: the last reported one, `Absent` during deletion, or
    /// `None` before the host has created it.
    pub fn indexed_state(&self) -> Option<VmState> {
        match self.target {
            TargetState::Absent => Some(VmState::Absent),
            _ => {
                self.seen.as_ref().map(|seen| seen.state).filter(|state| *state != VmState::Absent)
            }
        }
    }

    /// The source VM of a clone in progress.
    pub fn source(&self) -> Option<VmId> {
        match self.origin {
            DiskOrigin::Vm(source) => Some(source),
            DiskOrigin::Image | DiskOrigin::Replica => None,
        }
    }

    /// The assigned host and the migration peer.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = HostId> + use<> {
        self.host.into_iter().chain(self.migration.as_ref().map(|migration| migration.peer))
    }

    /// The host resources reserved for the VM. Disks count at their full virtual size, and memory
    /// counts until the guest releases it.
    pub fn usage(&self) -> ResourceUsage {
        /// Upper bound on the encoded id, name, counters and states of a desired set entry.
        const ENTRY_BYTES: usize = 192;
        let spec = &self.spec;
        let boots =
            self.boot.encoded_len_max() + self.iso.as_ref().map_or(0, ImageBoot::encoded_len_max);
        ResourceUsage {
            vms: 1,
            cpus: spec.cpus.max(spec.cpus_max.unwrap_or_default()),
            memory: spec.memory_limit().max(self.held_memory.0),
            desired_set_bytes: ByteCount((ENTRY_BYTES + spec.encoded_len_max() + boots) as u64),
            ..self.disk_usage()
        }
    }

    /// The disk space reserved for the VM.
    pub(crate) fn disk_usage(&self) -> ResourceUsage {
        let mut usage = ResourceUsage::default();
        let data = self.spec.disks.iter().map(|disk| (&disk.pool, disk.size));
        let all = data.chain([(&self.spec.root.pool, self.root_disk())]);
        for (pool, size) in all.filter(|(_, size)| *size > ByteCount::ZERO) {
            let sum = match pool {
                Some(pool) => usage.pools.0.entry(pool.clone()).or_default(),
                None => &mut usage.disk,
            };
            *sum += size;
        }
        usage
    }

    /// Size of the root disk. Zero for a VM that boots from a kernel alone.
    pub fn root_disk(&self) -> ByteCount {
        let image = self.boot.disk().map(|disk| disk.virtual_size).unwrap_or_default();
        self.spec.disk.unwrap_or(image).max(image)
    }

    pub(crate) fn has_disks(&self) -> bool {
        self.boot.disk().is_some()
            || !self.spec.disks.is_empty()
            || self.spec.image == ImageId::NONE
    }

    /// Names of the storage pools that the VM's disks use.
    pub fn pools(&self) -> impl Iterator<Item = &Name> {
        let data = self.spec.disks.iter().filter_map(|disk| disk.pool.as_ref());
        self.spec.root.pool.iter().chain(data)
    }

    /// The explicitly configured MAC addresses.
    pub(crate) fn mac_addresses(&self) -> impl Iterator<Item = MacAddress> {
        self.spec.networks.iter().filter_map(|nic| nic.mac)
    }

    /// The volumes that the spec attaches.
    pub fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.spec.disks.iter().filter_map(|disk| disk.volume)
    }

    /// The VM's entry in its host's desired set, ignoring any migration.
    pub(crate) fn desired(&self) -> DesiredVm {
        DesiredVm {
            id: self.id,
            name: self.name.clone(),
            revision: self.revision,
            target: self.target,
            stop_mode: self.stop_mode,
            restarts: self.restarts,
            spec: self.spec.clone(),
            boot: self.boot.clone(),
            iso: self.iso.clone(),
            migration_role: MigrationRole::Resident,
            action: self.action.clone().map(|kind| OneShotAction { number: self.actions, kind }),
            origin: self.origin,
            retention: match self.target {
                TargetState::Absent if self.keeps_disks => DiskRetention::All,
                TargetState::Absent => DiskRetention::Volumes,
                _ => DiskRetention::DetachedOnly,
            },
        }
    }
}
