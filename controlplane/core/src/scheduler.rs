//! The scheduler: chooses hosts for VMs and replicas, and explains its choices.
//!
//! Filtering collects every reason that excludes a host. Scoring then ranks the remaining hosts, in
//! integer permille so that all members agree. [`choose`] and [`explain`] share both steps, so an
//! explanation always matches the decision.

pub mod drain;
pub mod failover;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use novacron_protocol::host::{
    Connectivity, NETWORKS_LABEL, PoolCapacity, bridge_label, network_label,
};
use novacron_protocol::limits::{DESIRED_BYTES_MAX, REPLICAS_PER_HOST_MAX, VMS_PER_HOST_MAX};
use novacron_protocol::vm::{DiskOrigin, LocalName, Nic};
use novacron_protocol::{ByteCount, HostId, Labels, Name, VcpuCount, VolumeId};

use crate::resources::host::{Host, ResourceUsage};
use crate::resources::vm::Vm;
use crate::state::State;

/// A reason why a host cannot take a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FilterReason {
    NotConnected(Connectivity),
    Cordoned(String),
    NoInventory,
    LabelMissing {
        key: String,
        value: String,
    },
    Cpus {
        wanted: VcpuCount,
        free: VcpuCount,
    },
    Memory {
        wanted: ByteCount,
        free: ByteCount,
    },
    Disk {
        /// The pool that lacks space, or `None` for the default disk directory.
        pool: Option<Name>,
        wanted: ByteCount,
        free: ByteCount,
    },
    VmLimit,
    /// The VM's entry would make the host's desired set too large for one frame.
    DesiredSetFull {
        wanted: ByteCount,
        free: ByteCount,
    },
    PoolMissing(Name),
    /// The host lacks a bridge that one of the VM's NICs needs.
    BridgeMissing(LocalName),
    NetworkMissing(LocalName),
    /// The host lacks a volume that the VM attaches.
    VolumeMissing(VolumeId),
    /// The VM is already on this host.
    CurrentHost,
    /// The host's agent has no address for connections from other hosts.
    NoAddress,
    /// The host has not resynced since a restore.
    ResyncPending,
    /// The VM may already run on a host that has not resynced.
    MayRunAlready,
    /// The host still has an old copy of the VM.
    Leftover,
    /// The VM must start from its replica, which is on another host.
    ReplicaElsewhere,
    /// The VM must start from a replica, but no complete replica exists.
    ReplicaLost,
    /// The host stores the maximum number of replicas.
    ReplicaLimit,
}

/// One term of a host's score, worth `weight` x `permille`. `Display` describes it for users.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScorePart {
    pub aspect: ScoreAspect,
    pub permille: u32,
    pub weight: u32,
}

/// The property that a score term measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScoreAspect {
    /// Share of the host's memory that stays free.
    Memory,
    Cpus,
    Disk,
    /// Anti-affinity between sibling VMs, whose names differ only in a trailing number.
    Spread {
        siblings: u32,
    },
}

/// How well a host suits a VM; more is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostScore {
    /// Weighted mean of the parts, 0 to 1000.
    pub permille: u32,
    pub parts: [ScorePart; 4],
}

/// The result of filtering and scoring one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostEvaluation {
    Feasible(HostScore),
    Infeasible(Vec<FilterReason>),
}

/// The evaluation of all hosts for one VM, best host first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacementExplanation {
    /// The VM's current host, or `None` if it is unplaced.
    pub placed_on: Option<HostId>,
    pub hosts: Vec<(HostId, HostEvaluation)>,
}

/// Maximum number of hosts listed in a rejection. `vm explain` lists all.
const HOSTS_NAMED_MAX: usize = 5;

const WEIGHT_MEMORY: u32 = 3;
const WEIGHT_CPUS: u32 = 2;
const WEIGHT_DISK: u32 = 1;
/// Spreading siblings has the highest weight, so that one host failure does not take down a whole
/// service.
const WEIGHT_SPREAD: u32 = 4;

/// Every reason why `host` cannot take `vm` now.
pub fn reasons_against(state: &State, vm: &Vm, host: &Host) -> Vec<FilterReason> {
    let mut reasons_found = reasons_against_start(vm, host, &host.allocated);
    if state.may_run_already(vm) {
        reasons_found.push(FilterReason::MayRunAlready);
    }
    reasons_found
}

/// Every reason why `host` cannot keep `vm` after its usage changes from `before`. Connectivity and
/// cordons are ignored.
pub fn reasons_against_resize(vm: &Vm, host: &Host, before: &ResourceUsage) -> Vec<FilterReason> {
    let mut reasons_found = common_reasons(vm, host, &host.allocated.minus(before));
    let has_grown = |pool: &Option<Name>| {
        let capacity = host.disk_capacity(pool.as_ref());
        let on = |usage| capacity.map(|capacity| host.disk_on(capacity.file_system, usage));
        on(&vm.usage()) > on(before)
    };
    reasons_found.retain(|reason| match reason {
        FilterReason::NotConnected(_) | FilterReason::Cordoned(_) => false,
        // A full file system matters only if the VM needs more of it.
        FilterReason::Disk { pool, .. } => has_grown(pool),
        _ => true,
    });
    reasons_found
}

/// The best host for `vm`, or `None` when no host can take it. Ties go to the lowest id.
pub fn choose(state: &State, vm: &Vm) -> Option<HostId> {
    if state.may_run_already(vm) {
        return None;
    }
    best(state, vm, |host| reasons_against_start(vm, host, &host.allocated))
}

/// Whether some host can take `vm` now.
pub fn is_possible(state: &State, vm: &Vm) -> bool {
    let takes = |host: &Host| reasons_against_start(vm, host, &host.allocated).is_empty();
    !state.may_run_already(vm) && state.hosts().any(takes)
}

/// Every reason why `vm`, which runs on another host, cannot go to `host` now.
pub fn reasons_against_move(vm: &Vm, host: &Host) -> Vec<FilterReason> {
    if vm.host == Some(host.id) {
        return vec![FilterReason::CurrentHost];
    }
    let mut reasons_found = common_reasons(vm, host, &host.allocated);
    if host.inventory.as_ref().is_some_and(|inventory| inventory.address.is_none()) {
        reasons_found.push(FilterReason::NoAddress);
    }
    reasons_found
}

/// The best migration destination for `vm`, or `None` if no host is feasible.
pub fn choose_move(state: &State, vm: &Vm) -> Option<HostId> {
    best(state, vm, |host| reasons_against_move(vm, host))
}

/// Every reason why `host` cannot store a replica of `vm`. The host must be able to run the VM in
/// principle, but its current CPU and memory load is ignored.
pub fn reasons_against_replica(state: &State, vm: &Vm, host: &Host) -> Vec<FilterReason> {
    let known = vm.replicas.0.on(host.id);
    let used = known.map(|known| host.allocated.minus(&known.usage()));
    let is_busy = |reason: &FilterReason| {
        matches!(
            reason,
            FilterReason::Cpus { .. } | FilterReason::Memory { .. } | FilterReason::VmLimit
        )
    };
    let mut reasons_found = common_reasons(vm, host, used.as_ref().unwrap_or(&host.allocated));
    reasons_found.retain(|reason| !is_busy(reason));
    if vm.hosts().any(|its| its == host.id) {
        reasons_found.insert(0, FilterReason::CurrentHost);
    }
    if host.inventory.as_ref().is_some_and(|inventory| inventory.address.is_none()) {
        reasons_found.push(FilterReason::NoAddress);
    }
    if known.is_none() && state.replicas_on(host.id).count() >= REPLICAS_PER_HOST_MAX {
        reasons_found.push(FilterReason::ReplicaLimit);
    }
    reasons_found
}

/// Chooses a replica host for `vm`. Prefers the current replica host, then hosts that could run the
/// VM now.
pub fn choose_replica(state: &State, vm: &Vm) -> Option<HostId> {
    let is_feasible = |host: &&Host| reasons_against_replica(state, vm, host).is_empty();
    let current = vm.replicas.0.current().and_then(|replica| state.host(replica.host));
    if let Some(host) = current.filter(is_feasible) {
        return Some(host.id);
    }
    let siblings = state.siblings(vm);
    let scored = state.hosts().filter(is_feasible).map(|host| {
        let siblings = siblings.get(&host.id).copied().unwrap_or(0);
        let could_run = common_reasons(vm, host, &host.allocated).is_empty();
        (could_run, score(vm, host, &host.allocated, siblings).permille, Reverse(host.id))
    });
    scored.max().map(|(.., Reverse(id))| id)
}

/// Explains why the first few hosts cannot store a replica of `vm`.
pub fn why_no_replica(state: &State, vm: &Vm) -> String {
    rejections(state, vm, |host| reasons_against_replica(state, vm, host))
}

/// The highest-scoring host that passes the filter.
fn best(
    state: &State,
    vm: &Vm,
    reasons_found: impl Fn(&Host) -> Vec<FilterReason>,
) -> Option<HostId> {
    let siblings = state.siblings(vm);
    let feasible = state.hosts().filter(|host| reasons_found(host).is_empty());
    let scored = feasible.map(|host| {
        let siblings = siblings.get(&host.id).copied().unwrap_or(0);
        (score(vm, host, &host.allocated, siblings).permille, Reverse(host.id))
    });
    scored.max().map(|(_, Reverse(id))| id)
}

/// Explains why `vm` cannot migrate to the first few other hosts.
pub fn why_no_destination(state: &State, vm: &Vm) -> String {
    rejections(state, vm, |host| reasons_against_move(vm, host))
}

/// Explains why the unplaced `vm` does not fit on the first few hosts.
pub fn why_unplaced(state: &State, vm: &Vm) -> String {
    match state.hosts().next() {
        Some(_) => rejections(state, vm, |host| reasons_against(state, vm, host)),
        None => "the cluster has no hosts".to_owned(),
    }
}

fn rejections(
    state: &State,
    vm: &Vm,
    reasons_found: impl Fn(&Host) -> Vec<FilterReason>,
) -> String {
    let rejection = |host: &Host| {
        let reasons = reasons_found(host);
        let is_other = !reasons.is_empty() && vm.host != Some(host.id);
        let reasons: Vec<String> = reasons.iter().map(ToString::to_string).collect();
        is_other.then(|| format!("host {}: {}", host.name, reasons.join("; ")))
    };
    let rejections: Vec<String> =
        state.hosts().filter_map(rejection).take(HOSTS_NAMED_MAX).collect();
    if rejections.is_empty() { "there is no other host".to_owned() } else { rejections.join(" / ") }
}

/// Evaluates every host for `vm`. A placed VM's own allocation is ignored, as if it were being
/// placed again.
pub fn explain(state: &State, vm: &Vm) -> PlacementExplanation {
    let (may_run_already, siblings) = (state.may_run_already(vm), state.siblings(vm));
    let evaluation = |host: &Host| {
        let is_there = vm.host == Some(host.id);
        let without = is_there.then(|| host.allocated.minus(&vm.usage()));
        let used = without.as_ref().unwrap_or(&host.allocated);
        let mut reasons_found = match is_there {
            true => common_reasons(vm, host, used),
            false => reasons_against_start(vm, host, used),
        };
        if may_run_already {
            reasons_found.push(FilterReason::MayRunAlready);
        }
        match reasons_found.is_empty() {
            true => {
                let siblings = siblings.get(&host.id).copied().unwrap_or(0);
                HostEvaluation::Feasible(score(vm, host, used, siblings))
            }
            false => HostEvaluation::Infeasible(reasons_found),
        }
    };
    let mut hosts: Vec<_> = state.hosts().map(|host| (host.id, evaluation(host))).collect();
    hosts.sort_by_key(|(id, evaluation)| {
        let permille = match evaluation {
            HostEvaluation::Feasible(score) => Some(score.permille),
            HostEvaluation::Infeasible(_) => None,
        };
        (Reverse(permille), *id)
    });
    PlacementExplanation { placed_on: vm.host, hosts }
}

/// Filters a host for a VM that starts there without migrating, so its replica or its volumes must
/// be present.
fn reasons_against_start(vm: &Vm, host: &Host, used: &ResourceUsage) -> Vec<FilterReason> {
    let replicas = &vm.replicas.0;
    // The replica becomes the VM's disks, so its space is not counted twice.
    let without = replicas.on(host.id).map(|replica| used.minus(&replica.usage()));
    let mut reasons_found = common_reasons(vm, host, without.as_ref().unwrap_or(used));
    if without.is_some() {
        // The replica already occupies the same pools.
        reasons_found.retain(|reason| !matches!(reason, FilterReason::Disk { pool: Some(_), .. }));
    }
    match replicas.complete() {
        Some(complete) if complete.host == host.id => {}
        Some(_) => reasons_found.push(FilterReason::ReplicaElsewhere),
        None if vm.origin == DiskOrigin::Replica => reasons_found.push(FilterReason::ReplicaLost),
        None => {
            let missing = vm.volumes().filter(|id| host.volume(*id).is_none());
            reasons_found.extend(missing.map(FilterReason::VolumeMissing));
        }
    }
    reasons_found
}

fn common_reasons(vm: &Vm, host: &Host, used: &ResourceUsage) -> Vec<FilterReason> {
    let mut reasons_found = Vec::new();
    if host.connectivity != Connectivity::Connected {
        reasons_found.push(FilterReason::NotConnected(host.connectivity));
    }
    if let Some(reason) = &host.cordon {
        reasons_found.push(FilterReason::Cordoned(reason.clone()));
    }
    if host.needs_resync {
        reasons_found.push(FilterReason::ResyncPending);
    }
    let Some(inventory) = &host.inventory else {
        reasons_found.push(FilterReason::NoInventory);
        return reasons_found;
    };
    if let Some((key, value)) = vm.spec.host_labels.first_missing_in(&inventory.labels) {
        reasons_found
            .push(FilterReason::LabelMissing { key: key.to_owned(), value: value.to_owned() });
    }
    let nics = vm.spec.networks.iter();
    reasons_found.extend(nics.filter_map(|nic| missing_for(nic, &inventory.labels)));
    let (capacity, wanted) = (inventory.capacity, vm.usage());
    let free = VcpuCount(capacity.cpus.0.saturating_sub(used.cpus.0));
    if wanted.cpus > free {
        reasons_found.push(FilterReason::Cpus { wanted: wanted.cpus, free });
    }
    let free = capacity.memory.saturating_sub(used.memory);
    if wanted.memory > free {
        reasons_found.push(FilterReason::Memory { wanted: wanted.memory, free });
    }
    reasons_found.extend(disk_reasons(vm, host, &wanted, used));
    if used.vms as usize + host.leftovers.len() >= VMS_PER_HOST_MAX {
        reasons_found.push(FilterReason::VmLimit);
    }
    let free = DESIRED_BYTES_MAX.saturating_sub(used.desired_set_bytes);
    if wanted.desired_set_bytes > free {
        reasons_found.push(FilterReason::DesiredSetFull { wanted: wanted.desired_set_bytes, free });
    }
    if host.has_leftover(vm.id) {
        reasons_found.push(FilterReason::Leftover);
    }
    reasons_found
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
    let pools = wanted.pools.0.keys().map(Some).chain([None]);
    let mut reasons_found = Vec::new();
    for pool in pools {
        let Some(PoolCapacity { file_system, .. }) = host.disk_capacity(pool) else {
            reasons_found.extend(pool.cloned().map(FilterReason::PoolMissing));
            continue;
        };
        let (wanted, free) =
            (host.disk_on(file_system, wanted), host.free_disk(pool, used, Some(vm)));
        if wanted > free {
            full.insert(file_system, FilterReason::Disk { pool: pool.cloned(), wanted, free });
        }
    }
    reasons_found.extend(full.into_values());
    reasons_found
}

/// Reports the bridge or libvirt network that a NIC needs and the host lacks.
fn missing_for(nic: &Nic, labels: &Labels) -> Option<FilterReason> {
    labels.value(NETWORKS_LABEL)?;
    let lacks = |label: String| labels.value(&label).is_none();
    match (&nic.bridge, &nic.network) {
        (Some(bridge), _) if lacks(bridge_label(bridge)) => {
            Some(FilterReason::BridgeMissing(bridge.clone()))
        }
        (_, Some(network)) if lacks(network_label(network)) => {
            Some(FilterReason::NetworkMissing(network.clone()))
        }
        _ => None,
    }
}

fn score(vm: &Vm, host: &Host, used: &ResourceUsage, siblings: u32) -> HostScore {
    let (capacity, after) = (host.capacity(), used.plus(&vm.usage()));
    let left = |after: u64, capacity: u64| {
        let left = u128::from(capacity.saturating_sub(after)) * 1000;
        u32::try_from(left.checked_div(u128::from(capacity)).unwrap_or(0)).unwrap_or(1000)
    };
    let part = |aspect, weight, permille| ScorePart { aspect, permille, weight };
    let parts = [
        part(ScoreAspect::Memory, WEIGHT_MEMORY, left(after.memory.0, capacity.memory.0)),
        part(ScoreAspect::Cpus, WEIGHT_CPUS, left(after.cpus.0.into(), capacity.cpus.0.into())),
        part(ScoreAspect::Disk, WEIGHT_DISK, left(after.disk.0, capacity.disk.0)),
        part(ScoreAspect::Spread { siblings }, WEIGHT_SPREAD, 1000 / (1 + siblings)),
    ];
    let weight: u32 = parts.iter().map(|part| part.weight).sum();
    let total: u32 = parts.iter().map(|part| part.weight * part.permille).sum();
    HostScore { permille: total / weight, parts }
}

impl ScoreAspect {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Cpus => "cpus",
            Self::Disk => "disk",
            Self::Spread { .. } => "spread",
        }
    }
}

impl fmt::Display for ScorePart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.aspect {
            ScoreAspect::Spread { siblings: 0 } => f.write_str("none of its siblings is here"),
            ScoreAspect::Spread { siblings: 1 } => f.write_str("1 of its siblings is here"),
            ScoreAspect::Spread { siblings } => write!(f, "{siblings} of its siblings are here"),
            aspect => {
                let (percent, tenth) = (self.permille / 10, self.permille % 10);
                write!(f, "{percent}.{tenth} % of its {} stays free", aspect.as_str())
            }
        }
    }
}

impl fmt::Display for FilterReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotConnected(connectivity) => write!(f, "its agent is {connectivity}"),
            Self::Cordoned(reason) => write!(f, "it is cordoned: {reason}"),
            Self::NoInventory => f.write_str("its agent has not reported an inventory"),
            Self::LabelMissing { key, value } => write!(f, "it lacks the label {key}={value}"),
            Self::Cpus { wanted, free } => write!(f, "{wanted} CPUs wanted, {free} free"),
            Self::Memory { wanted, free } => write!(f, "{wanted} memory wanted, {free} free"),
            Self::Disk { pool: None, wanted, free } => {
                write!(f, "{wanted} disk wanted, {free} free")
            }
            Self::Disk { pool: Some(pool), wanted, free } => {
                write!(f, "{wanted} disk wanted in pool {pool}, {free} free")
            }
            Self::CurrentHost => f.write_str("the VM is already on this host"),
            Self::NoAddress => f.write_str("other hosts cannot reach its agent"),
            Self::ResyncPending => {
                f.write_str("it has not resynced since the cluster was restored")
            }
            Self::MayRunAlready => f.write_str(
                "the VM may already run on a host that has not resynced since the restore",
            ),
            Self::VmLimit => write!(f, "it has reached the limit of {VMS_PER_HOST_MAX} VMs"),
            Self::DesiredSetFull { wanted, free } => {
                write!(f, "the VM's spec needs {wanted} in the host's desired set, {free} free")
            }
            Self::PoolMissing(pool) => write!(f, "it has no pool {pool}"),
            Self::BridgeMissing(bridge) => write!(f, "it has no bridge {bridge}"),
            Self::NetworkMissing(network) => write!(f, "its libvirt has no network {network}"),
            Self::VolumeMissing(volume) => write!(f, "it does not have volume {volume}"),
            Self::Leftover => f.write_str("its agent has yet to remove the VM's old copy"),
            Self::ReplicaElsewhere => {
                f.write_str("the VM must start from its replica on another host")
            }
            Self::ReplicaLost => f.write_str(
                "the VM's replica is lost; remove `replicate` from its spec to start it with \
                 fresh disks",
            ),
            Self::ReplicaLimit => {
                write!(f, "it has reached the limit of {REPLICAS_PER_HOST_MAX} replicas")
            }
        }
    }
}
