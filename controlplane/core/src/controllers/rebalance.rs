//! Applies the rebalancer's plans. All its state is replicated, so it needs none of its own.

use novacron_protocol::Timestamp;

use crate::command::{Command, RebalanceCommand};
use crate::constraints::rebalance::{self, PlanStep};
use crate::scheduler::rebalance::{PlanInputs, plan};
use crate::state::State;

/// Returns the command that starts a plan, if the mode and time allow it and a move is worthwhile.
/// Planning reads every VM.
pub fn propose(state: &State, inputs: &PlanInputs<'_>) -> Option<Command> {
    if !state.rebalancer().settings.is_automatic_at(inputs.at) {
        return None;
    }
    let mut moves = plan(state, inputs).moves;
    moves.retain(|planned| {
        let site = state.vm(planned.vm.id).and_then(|vm| state.site(state.site_of(vm)?));
        site.is_none_or(|site| site.spec.allows_maintenance(inputs.at))
    });
    (!moves.is_empty()).then(|| RebalanceCommand::Start { moves, is_automatic: true }.into())
}

/// Returns the command that starts the next migration of the plan in progress, or ends that plan.
pub fn advance(state: &State, at: Timestamp) -> Option<Command> {
    let step = rebalance::next(state, at.max(state.clock()));
    (step != PlanStep::Wait).then(|| RebalanceCommand::Advance.into())
}
