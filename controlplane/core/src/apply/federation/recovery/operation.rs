//! Keeps the operation of a recovery plan in step with the plan. A failover has one in each cluster.

use novacron_protocol::federation::recovery::{OwnerReport, RecoveryState};
use novacron_protocol::vm::{TargetState, VmStatus};
use novacron_protocol::{ObjectId, VmId};

use crate::apply::transaction::Transaction;
use crate::resources::federation::recovery::{RecoveryPlan, one_line};
use crate::resources::operation::{OperationKind, OperationStatus, OperationSubject};

impl Transaction<'_> {
    /// Starts the operation that leads a plan into `epoch`, unless it is running.
    pub(super) fn begin_owner_change(&mut self, plan: ObjectId, epoch: u32) {
        let kind = if epoch % 2 == 1 { OperationKind::FailOver } else { OperationKind::FailBack };
        let subject = OperationSubject::RecoveryPlan(plan);
        if self.open_operation_on(subject).is_none_or(|open| open.spec.kind != kind) {
            self.begin_procedure(kind, subject);
        }
    }

    /// Fails the old owner's operation if the new owner reports that its own has.
    pub(super) fn accept_start_failure(&mut self, plan: ObjectId, report: &OwnerReport) {
        let subject = OperationSubject::RecoveryPlan(plan);
        let has_handed_over = self
            .recovery_plan(plan)
            .is_some_and(|plan| plan.status.progress.phase == Some(RecoveryState::Starting));
        if let Some(reason) = report.start_failure.as_deref().filter(|_| has_handed_over) {
            self.end_operation_on(
                subject,
                OperationStatus::of(Some(format!("in the peer, {}", one_line(reason)))),
            );
        }
    }

    pub(super) fn settle_plan_operation(&mut self, id: ObjectId) {
        let Some(plan) = self.recovery_plan(id) else { return };
        if plan.is_changing_owner() {
            return self.begin_owner_change(id, plan.status.epoch + 1);
        }
        let subject = OperationSubject::RecoveryPlan(id);
        let kind = self.open_operation_on(subject).map(|open| open.spec.kind);
        if let Some(status) = kind.and_then(|kind| self.plan_result(plan, kind)) {
            self.end_operation_on(subject, status);
        }
    }

    /// Returns how an operation of `kind` on `plan` has ended, or `None` if it has not.
    fn plan_result(&self, plan: &RecoveryPlan, kind: OperationKind) -> Option<OperationStatus> {
        let (status, state) = (&plan.status, self.recovery_state(plan));
        let cancelled = |reason: &str| OperationStatus::Cancelled { reason: reason.to_owned() };
        match kind {
            OperationKind::SyncReplicas if !status.is_owner() => {
                Some(cancelled("the peer has taken the VMs over"))
            }
            OperationKind::SyncReplicas => {
                (state == RecoveryState::Ready).then_some(OperationStatus::Done)
            }
            OperationKind::TestFailover => status
                .startup
                .is_empty()
                .then(|| self.startup_result(plan, |vm| status.test_vms.get(&vm).copied())),
            _ if status.is_failed_over() != (kind == OperationKind::FailOver) => {
                Some(cancelled("the owner has cancelled it"))
            }
            _ if state == RecoveryState::Starting => None,
            _ if status.is_owner() => Some(self.startup_result(plan, Some)),
            _ => Some(OperationStatus::Done),
        }
    }

    /// Fails if the VM that `started` gives for a member of `plan` is missing, or not as it should be.
    fn startup_result(
        &self,
        plan: &RecoveryPlan,
        started: impl Fn(VmId) -> Option<VmId>,
    ) -> OperationStatus {
        let down = plan.status.members.iter().find(|member| {
            let vm = started(member.vm.id).and_then(|id| self.vm(id));
            let vm = vm.filter(|vm| vm.meta.project == plan.meta.project);
            vm.is_none_or(|vm| match vm.display_status(&self.observed(vm)) {
                VmStatus::Running => false,
                VmStatus::Pending | VmStatus::Failed => true,
                _ => vm.status.target == TargetState::Running,
            })
        });
        OperationStatus::of(down.map(|member| {
            let cause = self.recovery_problem(plan);
            let cause = cause.as_deref().unwrap_or("`novacron event list` shows the cause");
            format!("VM {} did not start: {cause}", member.vm.name)
        }))
    }
}
