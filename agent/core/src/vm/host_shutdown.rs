//! The behaviour of one VM while its host shuts down. None of it is journaled, so the VM returns to
//! its target state after the next boot.

use novacron_protocol::vm::{OnHostShutdown, StopMode};

use super::transition::{VmGoal, VmPhase, VmStep};
use super::{AbandonState, VmReconciler, VmTask};

/// The progress of a VM through its host's shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HostShutdownStep {
    /// The guest runs on until it is its turn. If it is off, it stays off.
    Wait,
    Save,
    Stop,
}

impl VmReconciler {
    /// Keeps the VM from starting, because the host is shutting down.
    pub(crate) fn handle_host_shutdown(&mut self) {
        self.host_shutdown.get_or_insert(HostShutdownStep::Wait);
        self.drift.forget();
    }

    /// Saves or shuts down the guest, as soon as it is not migrating. Idempotent.
    pub(crate) fn stop_for_host_shutdown(&mut self) {
        if self.host_shutdown == Some(HostShutdownStep::Wait) {
            self.retry = None;
            self.host_shutdown = Some(match self.desired.spec.on_host_shutdown {
                OnHostShutdown::Save => HostShutdownStep::Save,
                OnHostShutdown::Stop | OnHostShutdown::Migrate => HostShutdownStep::Stop,
            });
        }
    }

    /// Cancels the migration or disk move in flight, which would keep the guest from stopping.
    pub(crate) fn abandon_transfer(&mut self) {
        let is_transferring = self.state == VmPhase::Migrating || self.storage.moving.is_some();
        if is_transferring && self.abandon == AbandonState::No {
            self.abandon = AbandonState::Wanted;
        }
    }

    /// Whether the guest may be running, or its migration still needs this host.
    pub(crate) fn delays_host_shutdown(&self) -> bool {
        use VmPhase::{Defining, Migrated, Preparing, Removing};
        let is_off = self.state.is_halted()
            || matches!(self.state, Preparing | Defining | Removing | Migrated);
        let is_handing_over = self.handover.is_waiting() || self.goal() == VmGoal::Confirm;
        !self.unlisted && (!is_off || is_handing_over)
    }

    /// Replaces a `goal` that would leave the guest up, once it is the VM's turn to stop.
    pub(super) fn host_shutdown_goal(&self, goal: VmGoal) -> VmGoal {
        let stays_up = matches!(goal, VmGoal::Run | VmGoal::Resume | VmGoal::Pause);
        match self.host_shutdown {
            Some(HostShutdownStep::Save | HostShutdownStep::Stop) if stays_up => {
                VmGoal::Stop(StopMode::Graceful)
            }
            _ => goal,
        }
    }

    /// Whether the guest is to stop for no other reason than the host's shutdown.
    pub(super) fn stops_with_host(&self) -> bool {
        self.goal() != self.requested_goal()
    }

    pub(super) fn host_shutdown_forbids(&self, step: VmStep) -> bool {
        self.host_shutdown.is_some()
            && matches!(step, VmStep::Prepare | VmStep::Define | VmStep::Start)
    }

    /// Returns the task that saves the guest, at most once. If it fails, the next poll finds the guest
    /// running, and it is shut down.
    pub(super) fn begin_save(&mut self) -> Option<VmTask> {
        let is_due = self.host_shutdown == Some(HostShutdownStep::Save)
            && self.state == VmPhase::On
            && self.requested_goal() == VmGoal::Run;
        is_due.then(|| {
            self.host_shutdown = Some(HostShutdownStep::Stop);
            self.enter(VmPhase::InAction);
            self.is_action_local = true;
            VmTask::Save(self.desired.revision)
        })
    }
}
