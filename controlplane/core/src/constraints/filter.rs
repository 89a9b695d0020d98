//! Hard constraints: every reason why a host cannot take a VM.

use std::collections::BTreeMap;

use novacron_protocol::host::{Connectivity, HostNetworks, PoolCapacity};
use novacron_protocol::limits::{
    DESIRED_BYTES_MAX, DESIRED_VM_OVERHEAD_BYTES, REPLICAS_PER_HOST_MAX, VMS_PER_HOST_MAX,
};
use novacron_protocol::storage::pool::PoolHealth;
use novacron_protocol::vm::{DiskOrigin, Nic};
use novacron_protocol::{ByteCount, LocalName, Name, VcpuCount, VolumeId};

use super::cloud::{self, CloudConflict};
use super::dedicated::{self, DedicatedShortage};
use super::network::{self, NetworkMismatch};
use super::platform::{self, PlatformMismatch};
use super::reserve::{self, ReserveConflict};
use super::rules::{self, RuleConflict, RuleSet};
use super::site;
use crate::resources::host::{Host, ResourceUsage};
use crate::resources::vm::Vm;
use crate::resources::vm::replica::Replica;
use crate::state::State;
use crate::store::DEFAULT_PROJECT;

/// A reason why a host cannot take a VM.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FilterReason {
    #[error("its agent is {0}")]
    NotConnected(Connectivity),
    #[error("it is cordoned: {0}")]
    Cordoned(String),
    #[error("it is revoked")]
    Revoked,
    #[error("it is shutting down")]
    ShuttingDown,
    #[error("it is reserved for other projects")]
    OtherProjects,
    #[error("the VM must be encrypted, but {0}")]
    CannotEncrypt(String),
    #[error("it is a witness host")]
    WitnessHost,
    #[error("its agent has not reported an inventory")]
    NoInventory,
    #[error("it lacks the label {key}={value}")]
    LabelMissing { key: String, value: String },
    #[error("it is in another site")]
    OtherSite,
    #[error("{wanted} CPUs wanted, {free} free")]
    Cpus { wanted: VcpuCount, free: VcpuCount },
    #[error("{wanted} memory wanted, {free} free")]
    Memory { wanted: ByteCount, free: ByteCount },
    /// The host lacks disk space in storage pool `pool`, or in its default disk directory if
    /// `None`.
    #[error("{wanted} disk wanted{}, {free} free", in_pool(.pool))]
    Disk { pool: Option<Name>, wanted: ByteCount, free: ByteCount },
    #[error("it has reached the limit of {VMS_PER_HOST_MAX} VMs")]
    VmLimit,
    /// Adding the VM would make the host's desired-state message too large for one protocol frame.
    #[error("its desired-state message is full: the VM needs {wanted}, {free} free")]
    DesiredSetFull { wanted: ByteCount, free: ByteCount },
    #[error("it has no pool {0}")]
    PoolMissing(Name),
    #[error("its pool {0} is {1}")]
    PoolUnusable(Name, PoolHealth),
    /// The host lacks a bridge that one of the VM's NICs needs.
    #[error("it has no bridge {0}")]
    BridgeMissing(LocalName),
    #[error("its libvirt has no network {0}")]
    NetworkMissing(LocalName),
    /// The host lacks a volume that the VM attaches.
    #[error("it does not have volume {0}")]
    VolumeMissing(VolumeId),
    /// The VM is already on this host.
    #[error("the VM is already on this host")]
    CurrentHost,
    /// The host's agent has no address for connections from other hosts.
    #[error("other hosts cannot reach its agent")]
    NoAddress,
    /// The host has not reported its VMs since the control plane was restored.
    #[error("it has not reported its VMs since the cluster was restored")]
    ResyncPending,
    #[error("its site is in recovery mode after a restore")]
    SiteRecovering,
    /// The control plane was restored from a backup, and some hosts have not reported their VMs
    /// since. The VM may already be running on one of them.
    #[error("the VM may be running on a host that has not reported its VMs since the restore")]
    MayRunAlready,
    /// The VM failed over from this host earlier, and the host has not yet removed its outdated
    /// copy of the VM.
    #[error("its agent has yet to remove the VM's old copy")]
    Leftover,
    /// The VM must start from its replica, which is on another host.
    #[error("the VM must start from its replica on another host")]
    ReplicaElsewhere,
    /// The VM must restart from a replica of its disks, but no host has a fully synced replica.
    #[error(
        "the VM's replica is lost; remove `replicate` from its spec to start it with \
         fresh disks"
    )]
    ReplicaLost,
    /// The host has reached its limit on the number of disk replicas.
    #[error("it has reached the limit of {REPLICAS_PER_HOST_MAX} replicas")]
    ReplicaLimit,
    #[error(transparent)]
    Platform(PlatformMismatch),
    #[error(transparent)]
    Reserve(ReserveConflict),
    #[error(transparent)]
    Rule(RuleConflict),
    #[error(transparent)]
    Dedicated(DedicatedShortage),
    #[error(transparent)]
    Network(NetworkMismatch),
    #[error(transparent)]
    Cloud(CloudConflict),
}

impl FilterReason {
    /// Describes the reason without the host's free capacity or an operator's notes, which can
    /// reveal what other projects run.
    pub fn without_host_details(&self) -> String {
        match self {
            Self::Cordoned(_) => "it is cordoned".to_owned(),
            Self::Cpus { .. } => "it has too few free CPUs".to_owned(),
            Self::Memory { .. } => "it has too little free memory".to_owned(),
            Self::Disk { pool, .. } => format!("it has too little free disk{}", in_pool(pool)),
            Self::VmLimit | Self::ReplicaLimit | Self::DesiredSetFull { .. } => {
                "it is full".to_owned()
            }
            Self::Network(NetworkMismatch::Failed { network, .. }) => {
                format!("it cannot set up network {network}")
            }
            other => other.to_string(),
        }
    }
}

/// Joins `reasons` for a message that all users of the project of `vm` can read. Only the default
/// project gets details of the host.
pub(crate) fn describe(vm: &Vm, reasons: &[FilterReason]) -> String {
    let text = |reason: &FilterReason| match vm.meta.project.as_str() {
        DEFAULT_PROJECT => reason.to_string(),
        _ => reason.without_host_details(),
    };
    reasons.iter().map(text).collect::<Vec<_>>().join("; ")
}

/// Every reason why `host` cannot take `vm` now.
pub fn reasons_against(state: &State, vm: &Vm, host: &Host) -> Vec<FilterReason> {
    reasons_against_with(state, vm, host, &RuleSet::new(state, vm))
}

/// Like [`reasons_against`], with the `rules` of `vm` prepared once for many hosts.
pub fn reasons_against_with(
    state: &State,
    vm: &Vm,
    host: &Host,
    rules: &RuleSet<'_>,
) -> Vec<FilterReason> {
    let mut reasons = reasons_against_host(state, vm, host, rules);
    if reasons.is_empty() {
        let takes = |other: &Host| reasons_against_host(state, vm, other, rules).is_empty();
        reasons.extend(cloud::better_host(state, vm, host, takes).map(FilterReason::Cloud));
    }
    reasons
}

/// Like [`reasons_against_with`], but does not compare a cloud host with the other hosts.
fn reasons_against_host(
    state: &State,
    vm: &Vm,
    host: &Host,
    rules: &RuleSet<'_>,
) -> Vec<FilterReason> {
    // A replica in another site is older than that rule, and may be the only copy.
    if site::is_elsewhere(state, vm, host) && vm.status.replicas.on(host.meta.id).is_none() {
        return vec![FilterReason::OtherSite];
    }
    if site::lacks_repository(state, vm, host) {
        return vec![FilterReason::OtherSite];
    }
    let mut reasons = reasons_against_start(vm, host, &host.status.allocated);
    reasons.extend(cloud::launch_conflicts(state, vm, host).into_iter().map(FilterReason::Cloud));
    reasons.extend(dedicated::shortage(state, vm, host).map(FilterReason::Dedicated));
    reasons.extend(encryption_conflict(state, vm, host));
    reasons.extend(rules.reasons(host).map(FilterReason::Rule));
    let used = host.status.allocated.desired_set_bytes;
    reasons.extend(network::excess(state, vm, host, used).map(FilterReason::Network));
    if state.may_run_already(vm) {
        reasons.push(FilterReason::MayRunAlready);
    }
    or_reserve_conflict(reasons, || reserve::arrival_conflict(state, vm, host, can_restart))
}

/// Returns every reason why the resized `vm` does not fit on its `host`. `before` is the VM's
/// resource usage before the resize. A disconnected or cordoned host does not prevent a resize.
pub fn reasons_against_resize(vm: &Vm, host: &Host, before: &ResourceUsage) -> Vec<FilterReason> {
    let mut reasons = common_reasons(vm, host, &host.status.allocated.minus(before));
    let has_grown = |pool: &Option<Name>| {
        let capacity = host.disk_capacity(pool.as_ref());
        let on = |usage| capacity.map(|capacity| host.disk_on(capacity.file_system, usage));
        on(&vm.usage()) > on(before)
    };
    reasons.retain(|reason| match reason {
        FilterReason::NotConnected(_) | FilterReason::Cordoned(_) => false,
        FilterReason::ShuttingDown | FilterReason::Revoked => false,
        // A VM that is already on the host may stay, despite a taint or an unusable CPU model.
        FilterReason::Platform(_) | FilterReason::Rule(_) => false,
        // The same holds for a network that has failed. `reasons_against_growth` checks new ones.
        FilterReason::Network(_) => false,
        // A full file system blocks a spec edit only if the edit increases the VM's disk space on
        // that file system.
        FilterReason::Disk { pool, .. } => has_grown(pool),
        FilterReason::PoolMissing(pool) | FilterReason::PoolUnusable(pool, _) => {
            vm.usage().pools.get(pool) > before.pools.get(pool)
        }
        _ => true,
    });
    reasons
}

/// Every reason why `vm`, which runs on another host, cannot go to `host` now.
pub fn reasons_against_move(state: &State, vm: &Vm, host: &Host) -> Vec<FilterReason> {
    reasons_against_move_with(state, vm, host, &RuleSet::new(state, vm))
}

/// Like [`reasons_against_move`], with the `rules` of `vm` prepared once for many hosts.
pub fn reasons_against_move_with(
    state: &State,
    vm: &Vm,
    host: &Host,
    rules: &RuleSet<'_>,
) -> Vec<FilterReason> {
    let is_drained_out = || {
        let takes = |near: &Host| reasons_against_destination(state, vm, near, rules).is_empty();
        state.host_of(vm).is_some_and(|own| {
            own.status.drain.as_ref().is_some_and(|drain| drain.across_sites)
                && !state.hosts_in_site(own.site_name()).any(takes)
        })
    };
    match site::is_elsewhere(state, vm, host) && !is_drained_out() {
        true => vec![FilterReason::OtherSite],
        false => reasons_against_destination(state, vm, host, rules),
    }
}

/// Like [`reasons_against_move`], for a destination that was asked for and so may be in any site.
pub fn reasons_against_named_move(state: &State, vm: &Vm, host: &Host) -> Vec<FilterReason> {
    reasons_against_destination(state, vm, host, &RuleSet::new(state, vm))
}

/// Like [`reasons_against_named_move`], with the `rules` of `vm` prepared once for many hosts.
pub(crate) fn reasons_against_destination(
    state: &State,
    vm: &Vm,
    host: &Host,
    rules: &RuleSet<'_>,
) -> Vec<FilterReason> {
    if vm.status.host == Some(host.meta.id) {
        return vec![FilterReason::CurrentHost];
    }
    if state.host_of(vm).is_some_and(|own| own.cloud().is_some()) {
        return vec![FilterReason::Cloud(CloudConflict::CannotLeave)];
    }
    // A synchronous replica becomes the VM's disks.
    let replica = vm.status.replicas.current().filter(|_| vm.is_synchronous_with(host.meta.id));
    let beside = replica.map(|it| host.status.allocated.minus(&it.usage()));
    let mut reasons = common_reasons(vm, host, beside.as_ref().unwrap_or(&host.status.allocated));
    reasons.extend(dedicated::shortage(state, vm, host).map(FilterReason::Dedicated));
    reasons.extend(encryption_conflict(state, vm, host));
    reasons.extend(rules.reasons(host).map(FilterReason::Rule));
    let used = host.status.allocated.desired_set_bytes;
    reasons.extend(network::excess(state, vm, host, used).map(FilterReason::Network));
    if !reasons.iter().any(|reason| matches!(reason, FilterReason::Platform(_))) {
        reasons.extend(platform::migration_mismatch(state, vm, host).map(FilterReason::Platform));
    }
    if host.status.inventory.as_ref().is_some_and(|inventory| inventory.address.is_none()) {
        reasons.push(FilterReason::NoAddress);
    }
    or_reserve_conflict(reasons, || reserve::arrival_conflict(state, vm, host, can_restart))
}

/// Returns every reason why `host` cannot store a replica of `vm`. The host must meet the VM's
/// requirements, such as labels and networks, but needs no free CPUs or memory.
pub fn reasons_against_replica(state: &State, vm: &Vm, host: &Host) -> Vec<FilterReason> {
    let known = vm.status.replicas.on(host.meta.id);
    let is_distant =
        vm.spec.is_synchronous() && state.site_of(vm).is_some_and(|it| !host.is_in_site(it));
    if is_distant || (known.is_none() && site::is_elsewhere(state, vm, host)) {
        return vec![FilterReason::OtherSite];
    }
    let used = known.map(|known| host.status.allocated.minus(&known.usage()));
    let is_busy = |reason: &FilterReason| {
        matches!(
            reason,
            FilterReason::Cpus { .. } | FilterReason::Memory { .. } | FilterReason::VmLimit
        )
    };
    let mut reasons = common_reasons(vm, host, used.as_ref().unwrap_or(&host.status.allocated));
    reasons.retain(|reason| !is_busy(reason));
    // A reboot is no reason to copy the disks again to another host.
    reasons.retain(|reason| known.is_none() || *reason != FilterReason::ShuttingDown);
    reasons.extend(dedicated::shortage_if_empty(vm, host).map(FilterReason::Dedicated));
    reasons.extend(encryption_conflict(state, vm, host));
    if vm.hosts().any(|its| its == host.meta.id) {
        reasons.insert(0, FilterReason::CurrentHost);
    }
    if host.status.inventory.as_ref().is_some_and(|inventory| inventory.address.is_none()) {
        reasons.push(FilterReason::NoAddress);
    }
    let id = host.meta.id;
    let stored = || state.replicas_on(id).count() + state.plan_replicas_on(id).count();
    if known.is_none() && stored() >= REPLICAS_PER_HOST_MAX {
        reasons.push(FilterReason::ReplicaLimit);
    }
    let growth = || vm.disk_usage().minus(&known.map(Replica::usage).unwrap_or_default());
    or_reserve_conflict(reasons, || {
        reserve::takes_reserve(state, vm, host, growth).then_some(ReserveConflict::Reserved)
    })
}

/// Like [`reasons_against_resize`], and also keeps N+1 capacity.
pub(crate) fn reasons_against_growth(
    state: &State,
    vm: &Vm,
    host: &Host,
    before: &ResourceUsage,
) -> Vec<FilterReason> {
    let mut reasons = reasons_against_resize(vm, host, before);
    reasons.extend(encryption_conflict(state, vm, host));
    if vm.status.ports.iter().any(|port| !state.has_ports_on(host.meta.id, port.network)) {
        reasons.extend(network::unready(vm, host).map(FilterReason::Network));
    }
    let used = host.status.allocated.desired_set_bytes.saturating_sub(before.desired_set_bytes);
    reasons.extend(network::excess(state, vm, host, used).map(FilterReason::Network));
    or_reserve_conflict(reasons, || reserve::conflict(state, vm, host, before, can_restart))
}

fn encryption_conflict(state: &State, vm: &Vm, host: &Host) -> Option<FilterReason> {
    let pool = state.lacks_encryption(vm, host).then(|| host.unencryptable_pools(vm).next())??;
    Some(FilterReason::CannotEncrypt(state.encryption_obstacle(pool)))
}

/// Checks N+1 capacity only if nothing else excludes a host, because it examines other hosts too.
fn or_reserve_conflict(
    mut reasons: Vec<FilterReason>,
    conflict: impl FnOnce() -> Option<ReserveConflict>,
) -> Vec<FilterReason> {
    if reasons.is_empty() {
        reasons.extend(conflict().map(FilterReason::Reserve));
    }
    reasons
}

/// Whether `vm` could fail over to `host`, once a replicated VM has its replica there.
pub(crate) fn can_restart(vm: &Vm, host: &Host, used: &ResourceUsage) -> bool {
    reasons_against_start(vm, host, used).iter().all(|reason| match reason {
        FilterReason::ReplicaElsewhere
        | FilterReason::ReplicaLost
        | FilterReason::VolumeMissing(_) => vm.spec.replicate.is_some(),
        // Reservations return as each host reports. The one command that accepts a restore could
        // not make all those of a large fleet.
        FilterReason::SiteRecovering => true,
        _ => false,
    })
}

/// Returns every reason why `vm` cannot start on `host`. If the VM needs an existing disk replica
/// or existing volumes, they must be on `host`, because starting a VM does not copy them between
/// hosts.
pub fn reasons_against_start(vm: &Vm, host: &Host, used: &ResourceUsage) -> Vec<FilterReason> {
    let replicas = &vm.status.replicas;
    // If this host stores a replica of the VM's disks, the VM will run from that replica. Count the
    // replica's space as free, or the same disks would be counted twice.
    let without = replicas.on(host.meta.id).map(|replica| used.minus(&replica.usage()));
    let mut reasons = common_reasons(vm, host, without.as_ref().unwrap_or(used));
    if without.is_some() {
        // The VM will run from its disk replica, which is already on this host. A lack of free
        // space in the host's storage pools therefore does not matter.
        reasons.retain(|reason| !matches!(reason, FilterReason::Disk { pool: Some(_), .. }));
    }
    match replicas.complete() {
        Some(complete) if complete.host == host.meta.id => {}
        Some(_) => reasons.push(FilterReason::ReplicaElsewhere),
        None if vm.status.origin == DiskOrigin::Replica => reasons.push(FilterReason::ReplicaLost),
        None => {
            let local = vm.spec.disks.iter().filter(|disk| !host.shares_pool(disk.pool.as_ref()));
            let missing =
                local.filter_map(|disk| disk.volume).filter(|id| host.volume(*id).is_none());
            reasons.extend(missing.map(FilterReason::VolumeMissing));
        }
    }
    reasons
}

/// Returns the reasons that depend only on `vm` and on `host` with `used` resources allocated.
pub(crate) fn common_reasons(vm: &Vm, host: &Host, used: &ResourceUsage) -> Vec<FilterReason> {
    if host.is_witness() {
        return vec![FilterReason::WitnessHost];
    }
    // Until a host has reported its inventory, its kind is unknown.
    if let Some(conflict) = cloud::policy_conflict(vm, host)
        && host.status.inventory.is_some()
    {
        return vec![FilterReason::Cloud(conflict)];
    }
    let mut reasons = Vec::from_iter(cloud::size_conflict(vm, host).map(FilterReason::Cloud));
    if host.is_revoked() {
        reasons.push(FilterReason::Revoked);
    } else if !host.is_connected() {
        reasons.push(FilterReason::NotConnected(host.status.connectivity));
    }
    if let Some(reason) = &host.spec.cordon {
        reasons.push(FilterReason::Cordoned(reason.clone()));
    }
    if host.is_connected() && host.is_shutting_down() {
        reasons.push(FilterReason::ShuttingDown);
    }
    if !host.spec.admits(&vm.meta.project) {
        reasons.push(FilterReason::OtherProjects);
    }
    reasons.extend(rules::taint_conflicts(vm, host).map(FilterReason::Rule));
    if host.status.needs_resync {
        reasons.push(FilterReason::ResyncPending);
    } else if host.status.recovery.is_some() {
        reasons.push(FilterReason::SiteRecovering);
    }
    let Some(inventory) = &host.status.inventory else {
        reasons.push(FilterReason::NoInventory);
        return reasons;
    };
    if let Some((key, value)) = vm.spec.host_labels.first_missing_on_host(&host.meta.labels) {
        reasons.push(FilterReason::LabelMissing { key: key.to_owned(), value: value.to_owned() });
    }
    reasons
        .extend(platform::spec_mismatches(&vm.spec, host).into_iter().map(FilterReason::Platform));
    reasons.extend(network::unready(vm, host).map(FilterReason::Network));
    let nics = vm.spec.networks.iter();
    reasons.extend(nics.filter_map(|nic| missing_for(nic, inventory.networks.as_ref()?)));
    let (capacity, wanted) = (host.capacity(), vm.usage());
    let free = VcpuCount(capacity.cpus.0.saturating_sub(used.cpus.0));
    if wanted.cpus > free {
        reasons.push(FilterReason::Cpus { wanted: wanted.cpus, free });
    }
    let free = capacity.memory.saturating_sub(used.memory);
    if wanted.memory > free {
        reasons.push(FilterReason::Memory { wanted: wanted.memory, free });
    }
    reasons.extend(disk_reasons(vm, host, &wanted, used));
    if used.vms as usize + host.status.leftovers.len() >= VMS_PER_HOST_MAX {
        reasons.push(FilterReason::VmLimit);
    }
    // The host's desired state must fit in one protocol frame. It still lists VMs that failed over
    // from this host, until their old copies are deleted. Their specs are not counted here, because
    // `DESIRED_BYTES_MAX` leaves spare room in the frame for them.
    let leftovers = ByteCount((host.status.leftovers.len() * DESIRED_VM_OVERHEAD_BYTES) as u64);
    let free = DESIRED_BYTES_MAX.saturating_sub(used.desired_set_bytes + leftovers);
    if wanted.desired_set_bytes > free {
        reasons.push(FilterReason::DesiredSetFull { wanted: wanted.desired_set_bytes, free });
    }
    if host.has_leftover(vm.meta.id) {
        reasons.push(FilterReason::Leftover);
    }
    reasons
}

/// Reports each missing pool, and each file system of `host` that lacks space for the disks of
/// `vm`.
fn disk_reasons(
    vm: &Vm,
    host: &Host,
    wanted: &ResourceUsage,
    used: &ResourceUsage,
) -> Vec<FilterReason> {
    let mut full = BTreeMap::new();
    let pools = wanted.pools.keys().map(Some).chain([None]);
    let mut reasons = Vec::new();
    for pool in pools {
        if let Some(name) = pool.filter(|name| !host.can_use_pool(name)) {
            reasons.push(match host.pool_health(name) {
                None | Some(PoolHealth::Ready) => FilterReason::PoolMissing(name.clone()),
                Some(health) => FilterReason::PoolUnusable(name.clone(), health),
            });
            continue;
        }
        // A shared pool has no capacity per host. It was charged when the VM was accepted.
        let Some(PoolCapacity { file_system, .. }) = host.disk_capacity(pool) else {
            continue;
        };
        let (wanted, free) =
            (host.disk_on(file_system, wanted), host.free_disk(pool, used, Some(&vm.spec)));
        if wanted > free {
            full.insert(file_system, FilterReason::Disk { pool: pool.cloned(), wanted, free });
        }
    }
    reasons.extend(full.into_values());
    reasons
}

/// Reports the bridge or libvirt network that a NIC needs and the host lacks.
fn missing_for(nic: &Nic, available: &HostNetworks) -> Option<FilterReason> {
    let bridge = nic.bridge.as_ref().filter(|name| !available.bridges.contains(name));
    let network = nic.libvirt_network.as_ref().filter(|name| !available.networks.contains(name));
    let reason = bridge.cloned().map(FilterReason::BridgeMissing);
    reason.or_else(|| network.cloned().map(FilterReason::NetworkMissing))
}

fn in_pool(pool: &Option<Name>) -> String {
    pool.as_ref().map(|pool| format!(" in pool {pool}")).unwrap_or_default()
}
