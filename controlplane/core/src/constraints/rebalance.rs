//! Decides when the moves of a stored plan start. Later moves can depend on earlier ones, so they
//! start in order, and the first failure ends the plan.

use novacron_protocol::scheduling::rebalance::{PlannedMove, RebalanceMode};
use novacron_protocol::{Millis, Timestamp};

use crate::constraints::filter::reasons_against_named_move;
use crate::resources::host::Host;
use crate::resources::scheduling::rebalance::ActivePlan;
use crate::resources::vm::Vm;
use crate::resources::vm::admission::VmRequest;
use crate::resources::vm::migration::MigrationReadiness;
use crate::state::State;

/// The age at which an automatic plan starts no more moves, because the loads have changed.
const PLAN_AGE_MAX: Millis = Millis(3_600_000);

/// The next step of the plan in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PlanStep {
    Wait,
    Migrate(Box<PlannedMove>),
    Done,
    Stop(String),
}

pub(crate) fn next(state: &State, at: Timestamp) -> PlanStep {
    let Some(plan) = &state.rebalancer.plan else { return PlanStep::Wait };
    let mut busy_hosts = Vec::new();
    let mut failure = None;
    for started in plan.moves.iter().take(plan.started) {
        let Some(vm) = state.vm(started.vm.id) else { continue };
        let hosts = [started.from.id, started.to.id];
        let is_migrating = vm.status.migration.is_some();
        if is_migrating && hosts.iter().all(|host| state.is_connected(*host)) {
            busy_hosts.push(hosts);
        } else if is_migrating || vm.status.host != Some(started.to.id) {
            failure = Some(format!("the migration of {vm} did not complete"));
        }
    }
    let planned = plan.moves.get(plan.started);
    let is_feasible = |planned: &PlannedMove| {
        let pair = state.vm(planned.vm.id).zip(state.host(planned.to.id));
        pair.is_some_and(|(vm, host)| reasons_against_named_move(state, vm, host).is_empty())
    };
    let can_overlap = |planned: &PlannedMove| {
        busy_hosts.len() < state.rebalancer.settings.parallel as usize
            && !busy_hosts.iter().flatten().any(|it| [planned.from.id, planned.to.id].contains(it))
            && is_feasible(planned)
    };
    match (failure.or_else(|| obstacle(state, plan, planned?, at)), planned) {
        (None, Some(planned)) if busy_hosts.is_empty() || can_overlap(planned) => {
            PlanStep::Migrate(Box::new(planned.clone()))
        }
        _ if !busy_hosts.is_empty() => PlanStep::Wait,
        (Some(reason), _) => PlanStep::Stop(reason),
        (None, _) => PlanStep::Done,
    }
}

/// Why the rebalancer must not start `planned` at `at`. The migration checks its own constraints.
pub(crate) fn obstacle(
    state: &State,
    plan: &ActivePlan,
    planned: &PlannedMove,
    at: Timestamp,
) -> Option<String> {
    let settings = &state.rebalancer.settings;
    let vm = state.vm(planned.vm.id).filter(|vm| vm.status.host == Some(planned.from.id));
    let reason = if settings.mode == RebalanceMode::Off {
        "the rebalancer is off"
    } else if plan.is_automatic && !settings.is_automatic_at(at) {
        "automatic migrations are not allowed at this time"
    } else if plan.is_automatic && at > plan.accepted_at + PLAN_AGE_MAX {
        "the plan is over an hour old"
    } else if state.rebalancer.budget(at).after(planned.cost.bytes).is_none() {
        "the hourly budget is used up"
    } else if vm.is_some_and(|vm| is_movable(state, vm, at)) {
        return None;
    } else {
        return Some(format!("VM {} has changed since the plan was made", planned.vm.name));
    };
    Some(reason.to_owned())
}

/// Whether the rebalancer may move `vm` at `at`, given a suitable destination.
pub(crate) fn is_movable(state: &State, vm: &Vm, at: Timestamp) -> bool {
    let cooldown = state.rebalancer.settings.cooldown;
    vm.spec.placement.rebalance
        && vm.spec.dedicated.is_empty()
        && vm.status.migrated_at.is_none_or(|last| at >= last + cooldown)
        && state.host_of(vm).is_some_and(Host::is_schedulable)
        && state.refusal(vm, VmRequest::Rebalance).is_none()
        && matches!(
            vm.readiness(&state.observed(vm)),
            MigrationReadiness::Running | MigrationReadiness::Off
        )
}
