//! Configures the rebalancer, and starts, advances and ends its plans.

use std::sync::Arc;

use novacron_protocol::Bounded as _;
use novacron_protocol::scheduling::rebalance::{PLAN_MOVES_MAX, PlannedMove, RebalancerSettings};

use crate::apply::transaction::Transaction;
use crate::command::RebalanceCommand;
use crate::constraints::drain;
use crate::constraints::rebalance::{self, PlanStep};
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::operation::{OperationKind, OperationStatus, OperationSubject};
use crate::resources::scheduling::rebalance::ActivePlan;

impl Transaction<'_> {
    pub(crate) fn execute_rebalance(&mut self, command: &RebalanceCommand) -> ApplyResult {
        match command {
            RebalanceCommand::Configure(settings) => self.configure_rebalancer(settings)?,
            RebalanceCommand::Start { moves, is_automatic } => {
                self.start_rebalance(moves, *is_automatic)?;
            }
            RebalanceCommand::Advance => match rebalance::next(self, self.clock) {
                PlanStep::Wait => {}
                PlanStep::Migrate(planned) => self.start_planned_move(&planned),
                PlanStep::Done => self.end_rebalance(None),
                PlanStep::Stop(reason) => self.end_rebalance(Some(reason)),
            },
            RebalanceCommand::Cancel => {
                self.end_operation_on(OperationSubject::Rebalancer, self.cancelled());
                self.end_rebalance(Some("it was cancelled".to_owned()));
            }
        }
        Ok(Outcome::Done)
    }

    fn configure_rebalancer(&mut self, settings: &RebalancerSettings) -> Result<(), Rejection> {
        if let Some((field, message)) = settings.first_breach() {
            return Err(Rejection::invalid(&field, message));
        }
        if self.rebalancer.settings != *settings {
            Arc::make_mut(&mut self.rebalancer).settings = settings.clone();
            let RebalancerSettings { mode, goal, .. } = settings;
            let message = format!("rebalancer configured: mode {mode}, goal {goal}");
            self.emit(EventKind::RebalanceConfigured, None, message);
            self.end_rebalance(Some("the settings changed".to_owned()));
        }
        Ok(())
    }

    fn start_rebalance(
        &mut self,
        moves: &[PlannedMove],
        is_automatic: bool,
    ) -> Result<(), Rejection> {
        if self.rebalancer.plan.is_some() {
            return Err(conflict!("cannot rebalance: a plan is in progress; wait or cancel it"));
        }
        let Some(first) = moves.first().filter(|_| moves.len() <= PLAN_MOVES_MAX) else {
            return Err(conflict!("cannot rebalance: a plan needs 1 to {PLAN_MOVES_MAX} moves"));
        };
        let plan =
            ActivePlan { moves: moves.to_vec(), started: 0, accepted_at: self.clock, is_automatic };
        if let Some(reason) = rebalance::obstacle(self, &plan, first, self.clock) {
            return Err(conflict!("cannot rebalance: {reason}"));
        }
        let rebalancer = Arc::make_mut(&mut self.rebalancer);
        (rebalancer.plan, rebalancer.stopped_because) = (Some(plan), None);
        let message = format!("rebalancing started with {} move(s)", moves.len());
        self.emit(EventKind::RebalanceStarted, None, message);
        self.begin_procedure(OperationKind::Rebalance, OperationSubject::Rebalancer);
        Ok(())
    }

    fn start_planned_move(&mut self, planned: &PlannedMove) {
        let (id, to, at) = (planned.vm.id, planned.to.id, self.clock);
        let Some(vm) = self.vm(id) else { return };
        let operation = drain::operation_id(to, vm, at);
        // The VM's project sees this event, so it leaves out the load of the hosts.
        let message = format!("the rebalancer moves {vm}: {}", planned.reason);
        match self.migrate_vm(id, Some(to), true, operation, None) {
            Ok(_) => {
                Arc::make_mut(&mut self.rebalancer).record_start(at, planned.cost.bytes);
                self.emit(EventKind::VmRebalancing, ResourceId::Vm(id), message);
            }
            Err(rejection) => self.end_rebalance(Some(rejection.message)),
        }
    }

    /// Ends the plan in progress, if there is one.
    pub(crate) fn end_rebalance(&mut self, failure: Option<String>) {
        let rebalancer = Arc::make_mut(&mut self.rebalancer);
        let Some(ActivePlan { moves, started, .. }) = rebalancer.plan.take() else { return };
        let total = moves.len();
        // The cause can name a VM of any project, so the event only refers to it.
        let (kind, message) = match failure {
            Some(_) => (
                EventKind::RebalanceStopped,
                format!(
                    "rebalancing stopped early: {started} of {total} move(s) attempted; \
                     `novacron rebalance status` gives the cause"
                ),
            ),
            None => (EventKind::RebalanceFinished, format!("rebalancing finished {total} move(s)")),
        };
        let status = OperationStatus::of(failure.is_some().then(|| message.clone()));
        rebalancer.stopped_because = failure;
        self.emit(kind, None, message);
        self.end_operation_on(OperationSubject::Rebalancer, status);
    }
}
