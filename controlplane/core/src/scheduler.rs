//! The scheduler: chooses hosts for VMs and replicas, and explains its choices.
//!
//! The [constraints](crate::constraints) exclude hosts, and scoring ranks the rest. [`explain`] does
//! both for every host. [`choose`] and the leader's [`HostIndex`] reach the same choice with less
//! work.

pub mod drain;
pub mod failover;
mod fit;
pub mod global;
mod index;
pub mod proposal;
pub mod rebalance;
mod score;
mod search;
pub(crate) mod victims;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use novacron_protocol::HostId;
use novacron_protocol::scheduling::policy::Strategy;

pub use self::index::HostIndex;
use self::score::HostScorer;
pub use self::score::{HostScore, ScoreAspect, ScorePart};
use crate::constraints::filter::{
    FilterReason, common_reasons, reasons_against_move_with, reasons_against_replica,
    reasons_against_with,
};
use crate::constraints::rules::{self};
use crate::constraints::{colocation, platform, preemption};
use crate::forecast::Forecasts;
use crate::resources::host::Host;
use crate::resources::vm::Vm;
use crate::state::State;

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

/// The best host for `vm` by reservations, or `None` when no host can take it. Ties go to the
/// lowest id.
pub fn choose(state: &State, vm: &Vm) -> Option<HostId> {
    choose_except(state, vm, &BTreeSet::new())
}

/// Like [`choose`], but never returns one of the `excluded` hosts.
pub(crate) fn choose_except(state: &State, vm: &Vm, excluded: &BTreeSet<HostId>) -> Option<HostId> {
    if state.may_run_already(vm) {
        return None;
    }
    search::best_start(state, &HostScorer::new(state, &Forecasts::default(), vm), excluded)
}

/// The best migration destination for `vm`, or `None` if no host is feasible.
pub fn choose_move(state: &State, vm: &Vm) -> Option<HostId> {
    // A preempted VM fits wherever its disks do, but prefers a host on which it can start.
    if vm.is_released()
        && let Some(host) = choose_move(state, &vm.without_preemption())
    {
        return Some(host);
    }
    let forecasts = Forecasts::default();
    let scorer = HostScorer::new(state, &forecasts, vm);
    let takes = |host: &Host| reasons_against_move_with(state, vm, host, &scorer.rules).is_empty();
    // A migration to a synchronous replica copies no disk.
    let replica = vm.status.replicas.current().filter(|_| vm.spec.is_synchronous());
    let replica = replica.and_then(|it| state.host(it.host)).filter(|it| takes(it));
    replica.map(|it| it.meta.id).or_else(|| search::best(state, &scorer, takes))
}

/// Chooses a replica host for `vm`. Prefers hosts that meet its hard rules, then the current
/// replica host, then its standby host, then hosts that could run the VM now, then hosts that offer
/// its pinned hardware.
pub fn choose_replica(state: &State, vm: &Vm) -> Option<HostId> {
    let is_feasible = |host: &&Host| reasons_against_replica(state, vm, host).is_empty();
    let current = vm.status.replicas.current().and_then(|replica| state.host(replica.host));
    let standby = state.failover_reserve.standby_of(vm.meta.id).filter(|_| state.keeps_reserve());
    let meets_rules = colocation::suits_replica(state, vm);
    if let Some(host) = current.filter(is_feasible)
        && (meets_rules(host) || !state.hosts().any(|it| meets_rules(it) && is_feasible(&it)))
    {
        return Some(host.meta.id);
    }
    let forecasts = Forecasts::default();
    let mut scorer = HostScorer::new(state, &forecasts, vm);
    // The emptiest host is the most likely to have room when the VM fails over.
    scorer.policy.strategy = Strategy::Spread;
    let scored = state.hosts().filter(is_feasible).map(|host| {
        let could_run = common_reasons(vm, host, &host.status.allocated).is_empty();
        let score = Reverse(scorer.penalty_min(host));
        let suitability = (meets_rules(host), standby == Some(host.meta.id), could_run);
        (suitability, platform::keeps_pin(vm, host), score, Reverse(host.meta.id))
    });
    scored.max().map(|(.., Reverse(id))| id)
}

/// Evaluates how well each host suits `vm`. If the VM already has a host, the resources that it
/// uses there count as free. A preempted VM counts with the resources that it needs to start.
pub fn explain(state: &State, vm: &Vm) -> PlacementExplanation {
    explain_with(state, vm, &Forecasts::default())
}

/// Like [`explain`], but also scores the load that `forecasts` predict.
pub fn explain_with(state: &State, vm: &Vm, forecasts: &Forecasts) -> PlacementExplanation {
    let restarted = vm.is_released().then(|| vm.without_preemption());
    let wanted = restarted.as_ref().unwrap_or(vm);
    let scorer = HostScorer::new(state, forecasts, wanted);
    let evaluation = |host: &Host| {
        let is_there = vm.status.host == Some(host.meta.id);
        let without = is_there.then(|| host.status.allocated.minus(&vm.usage()));
        let used = without.as_ref().unwrap_or(&host.status.allocated);
        let reasons = if is_there {
            let mut reasons = common_reasons(vm, host, used);
            reasons.retain(|reason| !matches!(reason, FilterReason::Rule(_)));
            reasons.extend(rules::broken_on(state, vm, host).into_iter().map(FilterReason::Rule));
            if reasons.is_empty() && vm.is_released() {
                reasons = preemption::reasons_against_restart(state, vm);
            }
            reasons
        } else {
            reasons_against_with(state, wanted, host, &scorer.rules)
        };
        match reasons.is_empty() {
            true => HostEvaluation::Feasible(scorer.score(host, used)),
            false => HostEvaluation::Infeasible(reasons),
        }
    };
    ranked(state, vm, state.hosts().map(|host| (host.meta.id, evaluation(host))).collect())
}

/// Evaluates every other host as a migration destination for `vm`, as [`choose_move`] does.
pub fn explain_move(state: &State, vm: &Vm) -> PlacementExplanation {
    let restarted = vm.is_released().then(|| vm.without_preemption());
    let vm = restarted.as_ref().filter(|it| choose_move(state, it).is_some()).unwrap_or(vm);
    let forecasts = Forecasts::default();
    let scorer = HostScorer::new(state, &forecasts, vm);
    let evaluation = |host: &Host| {
        let reasons = reasons_against_move_with(state, vm, host, &scorer.rules);
        if !reasons.is_empty() {
            return HostEvaluation::Infeasible(reasons);
        }
        HostEvaluation::Feasible(scorer.score(host, &host.status.allocated))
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
    hosts.sort_by_cached_key(|(id, evaluation)| {
        let keeps_pin = state.host(*id).is_some_and(|host| platform::keeps_pin(vm, host));
        let rank = match evaluation {
            HostEvaluation::Feasible(score) => Some((keeps_pin, Reverse(score.penalty))),
            HostEvaluation::Infeasible(_) => None,
        };
        (Reverse(rank), *id)
    });
    PlacementExplanation { placed_on: vm.status.host, hosts }
}
