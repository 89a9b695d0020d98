//! Decides when a [rebuild](novacron_protocol::vm::rebuild) enters its next phase.
//!
//! The journaled phase is part of the VM's desired state. No task starts while another phase is on
//! its way to the journal, so after a crash the files are at most one phase behind it.

use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::vm::rebuild::{RebuildPhase, RebuildProgress};
use novacron_protocol::vm::{GuestHealth, HealthCheck, TargetState};
use novacron_protocol::wire::desired::DesiredVm;

use super::retry::{RetryKind, shorten_reason};
use super::transition::VmPhase;
use super::{VmReconciler, VmTask};

const CANCELLED: &str = "it was cancelled";
const STOPPED: &str = "the VM was stopped before it had passed its health check";

/// What has happened in the current phase.
#[derive(Debug, Default)]
pub(super) struct RebuildTracker {
    is_journaling: bool,
    /// Whether the task of the phase has ended: the exchange of the root disk, or the commit.
    is_task_done: bool,
    /// When the phase fails. `None` while the VM may not run.
    deadline: Option<Duration>,
}

impl VmReconciler {
    fn rebuild_phase(&self) -> Option<&RebuildPhase> {
        self.desired.rebuild.as_ref().map(|rebuild| &rebuild.phase)
    }

    /// Starts afresh if `next` is in another phase.
    pub(super) fn follow_rebuild(&mut self, next: &DesiredVm) {
        let progress = |vm: &DesiredVm| vm.rebuild.as_ref().map(|it| (it.id, it.phase.clone()));
        if progress(next) != progress(&self.desired) {
            self.rebuild = RebuildTracker::default();
            (self.retry, self.attempts, self.crashes) = (None, 0, 0);
        }
    }

    /// Whether the guest must be off, so that its root disk can be exchanged.
    pub(super) fn exchanges_root(&self) -> bool {
        matches!(
            self.rebuild_phase(),
            Some(RebuildPhase::Installing | RebuildPhase::RollingBack(_))
        ) && self.desired.target != TargetState::Absent
    }

    /// Whether the guest is off, and the task that exchanges its root disk is due.
    pub(super) fn must_exchange_root(&self) -> bool {
        self.exchanges_root()
            && !self.rebuild.is_task_done
            && self.state.is_halted()
            && self.may_run_here()
    }

    /// Whether no task may start, because the rebuild's next phase is not in the journal yet.
    pub(super) fn awaits_rebuild_phase(&self) -> bool {
        self.rebuild.is_journaling || (self.exchanges_root() && self.rebuild.is_task_done)
    }

    /// Notes the end of a `Prepare` task. Missing disks are found only after a rollback's exchange.
    pub(super) fn handle_root_prepared(&mut self, lacks_disks: bool) {
        let is_rolling_back = matches!(self.rebuild_phase(), Some(RebuildPhase::RollingBack(_)));
        self.rebuild.is_task_done |= self.exchanges_root() && (is_rolling_back || !lacks_disks);
    }

    /// Starts the task that gives up the previous root disk, if it is due.
    pub(super) fn begin_commit(&mut self) -> Option<VmTask> {
        let is_due = self.rebuild_phase() == Some(&RebuildPhase::Committing)
            && !self.rebuild.is_task_done
            && self.state != VmPhase::Unknown
            && self.may_run_here();
        is_due.then(|| {
            self.enter(VmPhase::InAction);
            // No phase ends during a task, and the rebuild is done whatever the task's result.
            (self.is_action_local, self.rebuild.is_task_done) = (true, true);
            VmTask::CommitRebuild(Arc::clone(&self.desired))
        })
    }

    /// Returns the next phase of the VM's rebuild, if the current one has ended. The caller journals
    /// it, and then passes it back as part of the desired state.
    pub(crate) fn poll_rebuild(&mut self, now: Duration) -> Option<RebuildProgress> {
        let is_active = self.desired.is_rebuilding() && self.desired.target != TargetState::Absent;
        if !is_active || self.unlisted || self.rebuild.is_journaling {
            return None;
        }
        let is_timed = self.may_run_here()
            && match self.rebuild_phase()? {
                RebuildPhase::Installing => {
                    self.state.is_halted() || self.rebuild.deadline.is_some()
                }
                phase => *phase == RebuildPhase::Checking,
            };
        let deadline = self.rebuild.deadline.unwrap_or(now + self.startup_timeout());
        self.rebuild.deadline = is_timed.then_some(deadline);
        if self.state.is_busy() {
            return None;
        }
        let phase = self.next_rebuild_phase(is_timed && now >= deadline)?;
        self.rebuild.is_journaling = true;
        Some(RebuildProgress { id: self.desired.rebuild.as_ref()?.id, phase })
    }

    /// The time at which [`Self::poll_rebuild`] must be called.
    pub(super) fn rebuild_timeout(&self) -> Option<Duration> {
        self.rebuild.deadline.filter(|_| !self.rebuild.is_journaling && !self.state.is_busy())
    }

    fn next_rebuild_phase(&self, is_overdue: bool) -> Option<RebuildPhase> {
        use RebuildPhase as Phase;
        let (rebuild, target) = (self.desired.rebuild.as_ref()?, self.desired.target);
        let failure = self.retry.as_ref().filter(|it| it.kind == RetryKind::Failed);
        let roll_back = |reason: &str| Phase::RollingBack(shorten_reason(reason.to_owned()));
        let has_passed = self.state == VmPhase::On
            && (self.desired.spec.health.is_none()
                || *self.health.health() == GuestHealth::Healthy);
        Some(match &rebuild.phase {
            Phase::Pending if rebuild.is_cancelled => Phase::Withdrawn(CANCELLED.to_owned()),
            Phase::Pending if !self.may_begin_rebuild() => return None,
            // They are stored in all disks at once, and would be incomplete without the root disk.
            Phase::Pending if self.snapshots > 0 => {
                Phase::Withdrawn("the VM has snapshots".to_owned())
            }
            Phase::Pending => Phase::Installing,
            Phase::Checking if has_passed => Phase::Committing,
            Phase::Installing | Phase::Checking if rebuild.is_cancelled => roll_back(CANCELLED),
            Phase::Installing if self.rebuild.is_task_done => match target {
                TargetState::Running => Phase::Checking,
                _ if rebuild.needs_check => roll_back(STOPPED),
                _ => Phase::Committing,
            },
            Phase::Checking if target != TargetState::Running => roll_back(STOPPED),
            Phase::Installing | Phase::Checking if failure.is_some() => roll_back(&failure?.reason),
            Phase::Installing | Phase::Checking if is_overdue => {
                let retry = self.retry.as_ref().map(|retry| retry.reason.as_str());
                let cause = self.health.failure().or(retry).unwrap_or("it started too late");
                let timeout_s = self.startup_timeout().as_secs();
                roll_back(&format!("the guest was not healthy within {timeout_s} s: {cause}"))
            }
            Phase::Committing if self.rebuild.is_task_done => Phase::Done,
            Phase::RollingBack(reason) if self.rebuild.is_task_done => {
                Phase::RolledBack(reason.clone())
            }
            _ => return None,
        })
    }

    /// The guest must not be stopped while the standby host could still claim the VM.
    fn may_begin_rebuild(&self) -> bool {
        self.state != VmPhase::Unknown
            && self.may_run_here()
            && !self.awaits_retraction()
            && self.action.is_none()
            && self.next_action().is_none()
    }

    fn may_run_here(&self) -> bool {
        self.is_sole_owner() && self.host_shutdown.is_none()
    }

    /// A guest must also stay healthy for a while, which does not count against its timeout.
    fn startup_timeout(&self) -> Duration {
        let seconds = |check: &HealthCheck| check.startup_timeout_s + check.ready_after_s;
        let check = self.desired.spec.health.as_deref();
        Duration::from_secs(check.map_or(HealthCheck::default().startup_timeout_s, seconds).into())
    }
}
