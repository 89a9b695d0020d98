//! The scheduler: chooses hosts for VMs and replicas, and explains its choices.
//!
//! Filtering collects every reason that excludes a host. Scoring then ranks the remaining hosts, in
//! integer permille so that all members agree. [`choose`] and [`explain`] share both steps, so an
//! explanation always matches the decision.

pub mod drain;
pub mod failover;
pub mod platform;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use novacron_protocol::host::{Connectivity, HostNetworks, PoolCapacity};
use novacron_protocol::limits::{
    DESIRED_BYTES_MAX, DESIRED_VM_OVERHEAD_BYTES, REPLICAS_PER_HOST_MAX, VMS_PER_HOST_MAX,
};
use novacron_protocol::vm::{DiskOrigin, LocalName, Nic};
use novacron_protocol::{ByteCount, HostId, Name, VcpuCount, VolumeId};

use self::platform::PlatformMismatch;
use crate::resources::host::{Host, ResourceUsage};
use crate::resources::vm::Vm;
use crate::state::State;
use crate::store::DEFAULT_PROJECT;

/// A reason why a host cannot take a VM.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FilterReason {
    #[error("its agent is {0}")]
    NotConnected(Connectivity),
    #[error("it is cordoned: {0}")]
    Cordoned(String),
    #[error("its agent has not reported an inventory")]
    NoInventory,
    #[error("it lacks the label {key}={value}")]
    LabelMissing { key: String, value: String },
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

/// One component of a host's placement score: a rating from 0 to 1000 (`permille`) and its
/// `weight`. `Display` describes it for users.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScorePart {
    pub aspect: ScoreAspect,
    pub permille: u32,
    pub weight: u32,
}

/// A criterion by which the scheduler ranks hosts for a VM, such as free memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum ScoreAspect {
    /// Fraction of the host's memory that would remain free after placing the VM.
    Memory,
    /// Fraction of the host's CPUs that would remain free after placing the VM.
    Cpus,
    /// Fraction of the host's disk space that would remain free after placing the VM.
    Disk,
    /// Anti-affinity between sibling VMs, whose names differ only in a trailing number.
    Spread { siblings: u32 },
}

/// The scheduler's rating of a host for a VM. Higher is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostScore {
    /// The host's overall placement score from 0 to 1000: the weighted mean of `parts`.
    pub permille: u32,
    pub parts: [ScorePart; 4],
}

/// The result of filtering and scoring one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostEvaluation {
    Feasible(HostScore),
    Infeasible(Vec<FilterReason>),
}

/// The scheduler's rating of every host for one VM, best host first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacementExplanation {
    /// The VM's current host, or `None` if it is unplaced.
    pub placed_on: Option<HostId>,
    pub hosts: Vec<(HostId, HostEvaluation)>,
}

/// Maximum number of hosts listed in a placement error message. `novacron vm explain` lists all
/// hosts.
const HOSTS_NAMED_MAX: usize = 5;

const WEIGHT_MEMORY: u32 = 3;
const WEIGHT_CPUS: u32 = 2;
const WEIGHT_DISK: u32 = 1;
/// Placement score weight for keeping similarly named VMs, such as `web-1` and `web-2`, on
/// different hosts. It is the highest weight, so that one host failure does not take down a whole
/// service.
const WEIGHT_SPREAD: u32 = 4;

/// Every reason why `host` cannot take `vm` now.
pub fn reasons_against(state: &State, vm: &Vm, host: &Host) -> Vec<FilterReason> {
    let mut reasons = reasons_against_start(vm, host, &host.status.allocated);
    if state.may_run_already(vm) {
        reasons.push(FilterReason::MayRunAlready);
    }
    reasons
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
        // A VM that is already on the host may stay, also with a CPU model that is unusable there.
        FilterReason::Platform(_) => false,
        // A full file system blocks a spec edit only if the edit increases the VM's disk space on
        // that file system.
        FilterReason::Disk { pool, .. } => has_grown(pool),
        _ => true,
    });
    reasons
}

/// The best host for `vm`, or `None` when no host can take it. Ties go to the lowest id.
pub fn choose(state: &State, vm: &Vm) -> Option<HostId> {
    choose_except(state, vm, &BTreeSet::new())
}

/// Like [`choose`], but never returns one of the `excluded` hosts.
pub(crate) fn choose_except(state: &State, vm: &Vm, excluded: &BTreeSet<HostId>) -> Option<HostId> {
    if state.may_run_already(vm) {
        return None;
    }
    best(state, vm, |host| {
        !excluded.contains(&host.meta.id)
            && reasons_against_start(vm, host, &host.status.allocated).is_empty()
    })
}

/// Whether some host can take `vm` now.
pub fn is_possible(state: &State, vm: &Vm) -> bool {
    let takes = |host: &Host| reasons_against_start(vm, host, &host.status.allocated).is_empty();
    !state.may_run_already(vm) && state.hosts().any(takes)
}

/// Every reason why `vm`, which runs on another host, cannot go to `host` now.
pub fn reasons_against_move(state: &State, vm: &Vm, host: &Host) -> Vec<FilterReason> {
    if vm.status.host == Some(host.meta.id) {
        return vec![FilterReason::CurrentHost];
    }
    let mut reasons = common_reasons(vm, host, &host.status.allocated);
    if !reasons.iter().any(|reason| matches!(reason, FilterReason::Platform(_))) {
        reasons.extend(platform::migration_mismatch(state, vm, host).map(FilterReason::Platform));
    }
    if host.status.inventory.as_ref().is_some_and(|inventory| inventory.address.is_none()) {
        reasons.push(FilterReason::NoAddress);
    }
    reasons
}

/// The best migration destination for `vm`, or `None` if no host is feasible.
pub fn choose_move(state: &State, vm: &Vm) -> Option<HostId> {
    best(state, vm, |host| reasons_against_move(state, vm, host).is_empty())
}

/// Returns every reason why `host` cannot store a replica of `vm`. The host must meet the VM's
/// requirements, such as labels and networks, but needs no free CPUs or memory.
pub fn reasons_against_replica(state: &State, vm: &Vm, host: &Host) -> Vec<FilterReason> {
    let known = vm.status.replicas.on(host.meta.id);
    let used = known.map(|known| host.status.allocated.minus(&known.usage()));
    let is_busy = |reason: &FilterReason| {
        matches!(
            reason,
            FilterReason::Cpus { .. } | FilterReason::Memory { .. } | FilterReason::VmLimit
        )
    };
    let mut reasons = common_reasons(vm, host, used.as_ref().unwrap_or(&host.status.allocated));
    reasons.retain(|reason| !is_busy(reason));
    if vm.hosts().any(|its| its == host.meta.id) {
        reasons.insert(0, FilterReason::CurrentHost);
    }
    if host.status.inventory.as_ref().is_some_and(|inventory| inventory.address.is_none()) {
        reasons.push(FilterReason::NoAddress);
    }
    if known.is_none() && state.replicas_on(host.meta.id).count() >= REPLICAS_PER_HOST_MAX {
        reasons.push(FilterReason::ReplicaLimit);
    }
    reasons
}

/// Chooses a replica host for `vm`. Prefers the current replica host, then hosts that could run the
/// VM now, then hosts that offer its pinned hardware.
pub fn choose_replica(state: &State, vm: &Vm) -> Option<HostId> {
    let is_feasible = |host: &&Host| reasons_against_replica(state, vm, host).is_empty();
    let current = vm.status.replicas.current().and_then(|replica| state.host(replica.host));
    if let Some(host) = current.filter(is_feasible) {
        return Some(host.meta.id);
    }
    let siblings = state.siblings(vm);
    let scored = state.hosts().filter(is_feasible).map(|host| {
        let siblings = siblings.get(&host.meta.id).copied().unwrap_or(0);
        let could_run = common_reasons(vm, host, &host.status.allocated).is_empty();
        let score = score(vm, host, &host.status.allocated, siblings);
        (could_run, platform::keeps_pin(vm, host), score.permille, Reverse(host.meta.id))
    });
    scored.max().map(|(.., Reverse(id))| id)
}

/// Builds a message that explains why no host can store a replica of `vm`, listing the reasons of
/// up to five hosts.
pub fn why_no_replica(state: &State, vm: &Vm) -> String {
    rejections(state, vm, |host| reasons_against_replica(state, vm, host))
}

/// Returns the highest-scoring feasible host for `vm`. Hosts that offer the VM's pinned hardware
/// come first.
fn best(state: &State, vm: &Vm, is_feasible: impl Fn(&Host) -> bool) -> Option<HostId> {
    let siblings = state.siblings(vm);
    let feasible = state.hosts().filter(|host| is_feasible(host));
    let scored = feasible.map(|host| {
        let siblings = siblings.get(&host.meta.id).copied().unwrap_or(0);
        let score = score(vm, host, &host.status.allocated, siblings);
        (platform::keeps_pin(vm, host), score.permille, Reverse(host.meta.id))
    });
    scored.max().map(|(.., Reverse(id))| id)
}

/// Builds a message that explains why `vm` has no migration destination, listing the reasons of up
/// to five hosts.
pub fn why_no_destination(state: &State, vm: &Vm) -> String {
    rejections(state, vm, |host| reasons_against_move(state, vm, host))
}

/// Builds a message that explains why `vm` cannot be placed, listing the reasons of up to five
/// hosts.
pub fn why_unplaced(state: &State, vm: &Vm) -> String {
    match state.hosts().next() {
        Some(_) => rejections(state, vm, |host| reasons_against(state, vm, host)),
        None => "the cluster has no hosts".to_owned(),
    }
}

fn rejections(state: &State, vm: &Vm, reasons: impl Fn(&Host) -> Vec<FilterReason>) -> String {
    let rejection = |host: &Host| {
        let reasons = reasons(host);
        let is_other = !reasons.is_empty() && vm.status.host != Some(host.meta.id);
        is_other.then(|| format!("{host}: {}", describe(vm, &reasons)))
    };
    let rejections: Vec<String> =
        state.hosts().filter_map(rejection).take(HOSTS_NAMED_MAX).collect();
    if rejections.is_empty() { "there is no other host".to_owned() } else { rejections.join(" / ") }
}

/// Evaluates how well each host suits `vm`. If the VM already has a host, the resources that it
/// uses there count as free.
pub fn explain(state: &State, vm: &Vm) -> PlacementExplanation {
    let (may_run_already, siblings) = (state.may_run_already(vm), state.siblings(vm));
    let evaluation = |host: &Host| {
        let is_there = vm.status.host == Some(host.meta.id);
        let without = is_there.then(|| host.status.allocated.minus(&vm.usage()));
        let used = without.as_ref().unwrap_or(&host.status.allocated);
        let mut reasons = match is_there {
            true => common_reasons(vm, host, used),
            false => reasons_against_start(vm, host, used),
        };
        if may_run_already {
            reasons.push(FilterReason::MayRunAlready);
        }
        match reasons.is_empty() {
            true => {
                let siblings = siblings.get(&host.meta.id).copied().unwrap_or(0);
                HostEvaluation::Feasible(score(vm, host, used, siblings))
            }
            false => HostEvaluation::Infeasible(reasons),
        }
    };
    ranked(state, vm, state.hosts().map(|host| (host.meta.id, evaluation(host))).collect())
}

/// Evaluates every other host as a migration destination for `vm`, as [`choose_move`] does.
pub fn explain_move(state: &State, vm: &Vm) -> PlacementExplanation {
    let siblings = state.siblings(vm);
    let evaluation = |host: &Host| {
        let reasons = reasons_against_move(state, vm, host);
        if !reasons.is_empty() {
            return HostEvaluation::Infeasible(reasons);
        }
        let siblings = siblings.get(&host.meta.id).copied().unwrap_or(0);
        HostEvaluation::Feasible(score(vm, host, &host.status.allocated, siblings))
    };
    let others = state.hosts().filter(|host| vm.status.host != Some(host.meta.id));
    ranked(state, vm, others.map(|host| (host.meta.id, evaluation(host))).collect())
}

/// Sorts the evaluated `hosts`, best first.
fn ranked(
    state: &State,
    vm: &Vm,
    mut hosts: Vec<(HostId, HostEvaluation)>,
) -> PlacementExplanation {
    hosts.sort_by_key(|(id, evaluation)| {
        let keeps_pin = state.host(*id).is_some_and(|host| platform::keeps_pin(vm, host));
        let rank = match evaluation {
            HostEvaluation::Feasible(score) => Some((keeps_pin, score.permille)),
            HostEvaluation::Infeasible(_) => None,
        };
        (Reverse(rank), *id)
    });
    PlacementExplanation { placed_on: vm.status.host, hosts }
}

/// Returns every reason why `vm` cannot start on `host`. If the VM needs an existing disk replica
/// or existing volumes, they must be on `host`, because starting a VM does not copy them between
/// hosts.
fn reasons_against_start(vm: &Vm, host: &Host, used: &ResourceUsage) -> Vec<FilterReason> {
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
            let missing = vm.volumes().filter(|id| host.volume(*id).is_none());
            reasons.extend(missing.map(FilterReason::VolumeMissing));
        }
    }
    reasons
}

fn common_reasons(vm: &Vm, host: &Host, used: &ResourceUsage) -> Vec<FilterReason> {
    let mut reasons = Vec::new();
    if !host.is_connected() {
        reasons.push(FilterReason::NotConnected(host.status.connectivity));
    }
    if let Some(reason) = &host.spec.cordon {
        reasons.push(FilterReason::Cordoned(reason.clone()));
    }
    if host.status.needs_resync {
        reasons.push(FilterReason::ResyncPending);
    }
    let Some(inventory) = &host.status.inventory else {
        reasons.push(FilterReason::NoInventory);
        return reasons;
    };
    if let Some((key, value)) = vm.spec.host_labels.first_missing_in(&inventory.labels) {
        reasons.push(FilterReason::LabelMissing { key: key.to_owned(), value: value.to_owned() });
    }
    reasons
        .extend(platform::spec_mismatches(&vm.spec, host).into_iter().map(FilterReason::Platform));
    let nics = vm.spec.networks.iter();
    reasons.extend(nics.filter_map(|nic| missing_for(nic, inventory.networks.as_ref()?)));
    let (capacity, wanted) = (inventory.capacity, vm.usage());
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
        let Some(PoolCapacity { file_system, .. }) = host.disk_capacity(pool) else {
            reasons.extend(pool.cloned().map(FilterReason::PoolMissing));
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
    let network = nic.network.as_ref().filter(|name| !available.networks.contains(name));
    let reason = bridge.cloned().map(FilterReason::BridgeMissing);
    reason.or_else(|| network.cloned().map(FilterReason::NetworkMissing))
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

impl fmt::Display for ScorePart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.aspect {
            ScoreAspect::Spread { siblings: 0 } => {
                f.write_str("no similarly named VM is on this host")
            }
            ScoreAspect::Spread { siblings: 1 } => {
                f.write_str("1 similarly named VM is on this host")
            }
            ScoreAspect::Spread { siblings } => {
                write!(f, "{siblings} similarly named VMs are on this host")
            }
            aspect => {
                let (percent, tenth) = (self.permille / 10, self.permille % 10);
                write!(f, "{percent}.{tenth} % of its {aspect} stays free")
            }
        }
    }
}

fn in_pool(pool: &Option<Name>) -> String {
    pool.as_ref().map(|pool| format!(" in pool {pool}")).unwrap_or_default()
}
