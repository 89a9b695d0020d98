//! The scheduler: chooses hosts for VMs and replicas, and explains its choices.
//!
//! Filtering collects every reason that excludes a host. Scoring then ranks the remaining hosts, in
//! integer permille so that all members agree. [`choose`] and [`explain`] share both steps, so an
//! explanation always matches the decision.

pub mod drain;
pub mod failover;
pub mod filter;
pub mod platform;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;

use novacron_protocol::HostId;

pub(crate) use self::filter::describe;
pub use self::filter::{
    FilterReason, reasons_against, reasons_against_move, reasons_against_replica,
    reasons_against_resize,
};
use self::filter::{common_reasons, reasons_against_start};
use crate::resources::host::{Host, ResourceUsage};
use crate::resources::vm::Vm;
use crate::state::State;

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

/// The best migration destination for `vm`, or `None` if no host is feasible.
pub fn choose_move(state: &State, vm: &Vm) -> Option<HostId> {
    best(state, vm, |host| reasons_against_move(state, vm, host).is_empty())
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
