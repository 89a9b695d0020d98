//! Counts restarts and one-time actions. Each is journaled before it runs, so that it runs only once.

use novacron_protocol::vm::{OneShotAction, OneShotKind, TargetState};

use super::retry::truncate_reason;
use super::transition::VmPhase;
use super::{DOMAIN_MISSING, INTERRUPTED, TaskOutcome, VmReconciler};
use crate::desired::VmProgress;

impl VmReconciler {
    /// Records that the VM's restart and action counters, as returned by [`Self::poll_progress`],
    /// are now in the journal.
    pub fn handle_progress_journaled(&mut self, counts: VmProgress) {
        self.journaled = counts;
    }

    /// Returns the VM's [`VmProgress`] if it has changed and must be written to the journal.
    pub fn poll_progress(&mut self) -> Option<VmProgress> {
        if self.unlisted {
            return None;
        }
        if self.state.is_halted() || self.desired.target == TargetState::Paused {
            self.counts.restarts = self.counts.restarts.max(self.desired.restarts);
            self.scheduled_restart = None;
        }
        // An action runs only once, and would time out while the hypervisor is busy with the start.
        if let Some(action) = self.next_action().filter(|_| !self.is_starting_up) {
            self.counts.actions_started = action.number;
            let is_revert = matches!(action.kind, OneShotKind::Revert(_));
            self.reverting_at = self.reverting_at.or(is_revert.then_some(self.desired.revision));
            self.action = Some(action);
        }
        let mut counts = self.counts;
        if matches!(self.state, VmPhase::Defined | VmPhase::Starting) {
            // Wait until the VM has started before journaling which spec revision its domain uses.
            // Otherwise a journal write would delay the start.
            counts.defined = self.submitted.defined;
        }
        if !self.action_failure.is_empty() {
            // The journal has no errors, so a restarted agent would report a finished action as done.
            counts.actions_finished = self.submitted.actions_finished;
        }
        let has_changed = counts != self.submitted;
        self.submitted = counts;
        has_changed.then_some(counts)
    }

    /// Returns whether a restart or one-time action must still be recorded in the journal before
    /// the VM's next task may start.
    pub(super) fn is_journaling(&self) -> bool {
        let (on_disk, wanted) = (&self.journaled, &self.counts);
        (on_disk.restarts, on_disk.actions_started) != (wanted.restarts, wanted.actions_started)
    }

    /// Returns the next one-time action to start, such as a reset or snapshot. Returns `None` while
    /// the VM is still changing to its target state.
    pub(super) fn next_action(&self) -> Option<OneShotAction> {
        // Both hosts of a migration receive the action, so it waits until one owns the VM.
        let action = self.desired.action.as_ref().filter(|_| self.role().is_resident())?;
        let is_new = action.number > self.counts.actions_started;
        let at_rest = self.has_domain() && self.state.towards(self.goal()).1.is_none();
        // One-time actions must wait while the VM is kept stopped because the control plane is
        // unreachable. Reverting to a live snapshot, for example, would start the guest.
        let may_run =
            self.hold.is_none() && self.host_shutdown.is_none() && !self.defers_live_update();
        (is_new && at_rest && may_run && self.owns_disks()).then(|| action.clone())
    }

    /// Whether the desired state describes disks that an unfinished action has yet to bring about.
    pub(crate) fn awaits_disk_change(&self) -> bool {
        self.desired.action.as_ref().is_some_and(|action| {
            action.number > self.counts.actions_finished
                && matches!(action.kind, OneShotKind::Revert(_) | OneShotKind::LiveUpdate { .. })
        })
    }

    /// Returns the number of the last finished action. A new or deleted snapshot counts only after
    /// a poll, because the same report tells a queued restore whether the VM has snapshots to lose.
    /// So does a revert, which may have started the guest of a stopped VM.
    pub(super) fn reported_actions(&self) -> u32 {
        use OneShotKind::{DeleteSnapshot, Revert, TakeSnapshot};
        let finished = self.counts.actions_finished;
        let needs_confirming = self.desired.action.as_ref().is_some_and(|action| {
            action.number == finished
                && matches!(action.kind, TakeSnapshot(_) | DeleteSnapshot(_) | Revert(_))
        });
        let is_unconfirmed =
            needs_confirming && self.action_failure.is_empty() && self.needs_poll();
        finished.saturating_sub(is_unconfirmed.into())
    }

    pub(super) fn handle_action_ended(&mut self, outcome: TaskOutcome) {
        self.state = VmPhase::Unknown;
        if std::mem::take(&mut self.is_action_local) {
            return;
        }
        self.counts.actions_finished = self.counts.actions_started;
        match outcome {
            TaskOutcome::Done => self.counts.defined = self.defining,
            TaskOutcome::Reverted(revision) => self.counts.defined = revision,
            _ => {}
        }
        self.action_failure = match outcome {
            TaskOutcome::Done | TaskOutcome::Skipped | TaskOutcome::Reverted(_) => String::new(),
            TaskOutcome::Rejected(reason)
            | TaskOutcome::DisksMissing { reason, .. }
            | TaskOutcome::Unavailable(reason) => truncate_reason(reason),
            TaskOutcome::NotFound => DOMAIN_MISSING.to_owned(),
            TaskOutcome::Unreachable | TaskOutcome::Abandoned => INTERRUPTED.to_owned(),
        };
    }
}
