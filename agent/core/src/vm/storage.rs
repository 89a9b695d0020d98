//! Rules for times when the VM's spec may not describe its disks.
//!
//! - A disk move precedes every other task, so after a crash the guest neither resumes nor starts
//!   before the agent knows which copy is current. Once the VM has switched to the copy, tasks that
//!   look up disks wait for the new spec.
//! - A VM whose storage fences keeps running without a lease. It may have failed over, though, so
//!   nothing else opens its disks.
//! - A VM neither leaves the host nor gets other disks while its standby host could claim it.
//!   It gives up a disk only once no claim can use the spec that has the disk.

use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::storage::disk_move::{DiskMove, DiskMoveOutcome, DiskMovePhase};
use novacron_protocol::vm::{DiskOrigin, OneShotKind, StopMode, TargetState};
use novacron_protocol::wire::desired::DesiredVm;

use super::retry::{RetryKind, truncate_reason};
use super::transition::{VmPhase, VmStep};
use super::{AbandonState, TaskOutcome, UNREACHABLE, VmReconciler, VmTask};

/// Whether the standby host may still make a claim that the VM's desired state forbids.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Retraction {
    /// It may not.
    #[default]
    Done,
    /// The offer is being withdrawn, which takes a round trip and is not worth a report.
    Pending,
    /// The standby host does not answer.
    Stalled,
}

#[derive(Debug, Default)]
pub(super) struct StorageState {
    /// The move that the task in flight carries out.
    pub(super) moving: Option<Box<DiskMove>>,
    /// Not journaled, because a repeated task arrives at the same outcome.
    outcome: Option<DiskMoveOutcome>,
    /// Whether the lease has expired for a VM whose storage fences.
    lacks_lease: bool,
    /// Whether the standby host may have taken the VM over by hand while this host was off.
    awaits_standby: bool,
    retraction: Retraction,
    /// The origin with which the disks were last prepared.
    pub(super) prepared_from: DiskOrigin,
    /// The VM's number of rollbacks at that time.
    pub(super) prepared_rollbacks: u32,
}

impl StorageState {
    pub(super) fn is_copy_obsolete(&self, desired: &DesiredVm) -> bool {
        self.moving.is_some() && self.moving != desired.disk_move
    }
}

impl VmReconciler {
    /// Applies the VM's deadline for running without a lease or the control plane. `expired` says how to stop
    /// the VM if the deadline has passed. Returns whether anything changed.
    pub(crate) fn handle_deadline(
        &mut self,
        expired: Option<StopMode>,
        is_fenced_by_storage: bool,
    ) -> bool {
        // A start that outlasts the lease may open the disks after another host has fenced them.
        let must_stop = !is_fenced_by_storage || self.is_held() || self.state == VmPhase::Starting;
        let hold = expired.filter(|_| must_stop);
        if hold.is_some() && self.storage.moving.is_some() && self.abandon == AbandonState::No {
            self.abandon = AbandonState::Wanted;
        }
        let lacks_lease = is_fenced_by_storage && expired.is_some();
        let lacked_lease = std::mem::replace(&mut self.storage.lacks_lease, lacks_lease);
        self.handle_hold(hold) || lacks_lease != lacked_lease
    }

    /// Sets what the VM must wait for from its site. Returns whether that changed.
    pub(crate) fn handle_site(&mut self, awaits_standby: bool, retraction: Retraction) -> bool {
        let before = (self.storage.awaits_standby, self.storage.retraction);
        (self.storage.awaits_standby, self.storage.retraction) = (awaits_standby, retraction);
        before != (awaits_standby, retraction)
    }

    pub(super) fn awaits_retraction(&self) -> bool {
        self.storage.retraction != Retraction::Done
    }

    /// Whether an edit must wait, because it may detach a disk that the standby host would use. A
    /// revert cuts a synchronous replica off, and waits too.
    pub(super) fn defers_live_update(&self) -> bool {
        let action = self.desired.action.as_ref();
        let due = action.filter(|it| it.number > self.counts.actions_started);
        self.awaits_retraction()
            && due.is_some_and(|it| {
                matches!(it.kind, OneShotKind::LiveUpdate { .. } | OneShotKind::Revert(_))
            })
    }

    /// Whether a request waits for a standby host that does not answer.
    pub(super) fn is_stalled_by_standby(&self) -> bool {
        let is_forbidden = |step| self.storage_forbids(step);
        self.storage.retraction == Retraction::Stalled
            && (self.must_move_first()
                || self.defers_live_update()
                || self.state.towards(self.goal()).1.is_some_and(is_forbidden))
    }

    /// Whether the VM must not start, because another host may be running it.
    pub(crate) fn is_past_deadline(&self) -> bool {
        self.is_held() || self.may_not_start()
    }

    /// How the VM is held off, if it is. Only the lack of a lease gives [`StopMode::Force`].
    pub(crate) fn start_obstacle(&self) -> Option<StopMode> {
        self.hold.or((self.may_not_start() && !self.state.is_up()).then_some(StopMode::Force))
    }

    /// Like [`Self::start_obstacle`], for the time after the VM has stopped.
    pub(crate) fn restart_obstacle(&self) -> Option<StopMode> {
        self.hold.or(self.may_not_start().then_some(StopMode::Force))
    }

    fn may_not_start(&self) -> bool {
        self.storage.lacks_lease || self.storage.awaits_standby
    }

    /// The status message for a VM that may not run for lack of a lease.
    pub(super) fn lease_reason(&self) -> &'static str {
        if self.storage.awaits_standby { super::AWAITS_PEERS } else { super::NO_LEASE }
    }

    /// Whether the VM is off only because a start needs the lease.
    pub(super) fn awaits_lease(&self) -> bool {
        let should_run = self.desired.target == TargetState::Running;
        self.may_not_start() && self.state.is_halted() && should_run
    }

    /// Whether the disks are certainly where the spec says, and used by no other host.
    pub(super) fn owns_disks(&self) -> bool {
        !self.may_not_start() && self.desired.disk_move.is_none()
    }

    pub(super) fn storage_forbids(&self, step: VmStep) -> bool {
        let has_switched =
            |it: &DiskMoveOutcome| it.phase != DiskMovePhase::Cleanup && it.error.is_none();
        let awaits_spec = self.move_outcome().is_some_and(has_switched);
        match step {
            VmStep::Prepare | VmStep::Define | VmStep::Start => {
                awaits_spec || self.may_not_start() || self.awaits_retraction()
            }
            VmStep::Remove => awaits_spec || self.awaits_retraction(),
            VmStep::Migrate => self.awaits_retraction(),
            _ => false,
        }
    }

    pub(super) fn move_outcome(&self) -> Option<&DiskMoveOutcome> {
        let requested = self.desired.disk_move.as_ref()?;
        self.storage.outcome.as_ref().filter(|outcome| requested.is_answered_by(outcome))
    }

    /// Whether the VM must be prepared and defined again, even if it is to stay off. The control
    /// plane takes a current definition as proof that the disks have left the trash.
    pub(super) fn must_take_from_trash(&self) -> bool {
        let DesiredVm { origin, target, revision, .. } = *self.desired;
        let is_due = match self.state {
            VmPhase::Off => target == TargetState::Stopped && self.counts.defined < revision,
            VmPhase::Prepared | VmPhase::Defined => self.storage.prepared_from != origin,
            _ => false,
        };
        is_due && target != TargetState::Absent && matches!(origin, DiskOrigin::Trash(..))
    }

    /// Whether the guest is about to start on disks that a later restore is to replace.
    pub(super) fn has_newer_restore(&self) -> bool {
        matches!(self.state, VmPhase::Prepared | VmPhase::Defined)
            && self.desired.origin == DiskOrigin::Backup
            && self.desired.rollbacks != self.storage.prepared_rollbacks
    }

    pub(super) fn must_move_first(&self) -> bool {
        let must_fence = self.hold == Some(StopMode::Force) && self.state.is_up();
        self.desired.disk_move.is_some() && self.move_outcome().is_none() && !must_fence
    }

    pub(super) fn begin_move(&mut self) -> Option<VmTask> {
        (self.state != VmPhase::Unknown && !self.awaits_retraction()).then(|| {
            self.enter(VmPhase::InAction);
            self.storage.moving.clone_from(&self.desired.disk_move);
            VmTask::MoveDisk(Arc::clone(&self.desired))
        })
    }

    pub(super) fn handle_move_ended(&mut self, now: Duration, of: &DiskMove, outcome: TaskOutcome) {
        (self.state, self.abandon, self.retry) = (VmPhase::Unknown, AbandonState::No, None);
        let error = match outcome {
            TaskOutcome::Done => None,
            TaskOutcome::Rejected(reason) => Some(truncate_reason(reason)),
            TaskOutcome::Unavailable(reason) => {
                return self.back_off(now, RetryKind::Waiting, None, reason);
            }
            _ => return self.back_off(now, RetryKind::Waiting, None, UNREACHABLE.to_owned()),
        };
        self.storage.outcome =
            Some(DiskMoveOutcome { attempt: of.attempt, phase: of.phase, error });
    }
}
