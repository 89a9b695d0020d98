//! Derives a VM's goal from its desired state, its migration role and the state of the host.

use novacron_protocol::migration::MigrationOutcome;
use novacron_protocol::vm::{StopMode, TargetState};

use super::VmReconciler;
use super::transition::{VmGoal, VmPhase};

impl VmReconciler {
    pub(super) fn goal(&self) -> VmGoal {
        self.host_shutdown_goal(self.requested_goal())
    }

    /// Returns the goal that applies while the host stays up.
    pub(super) fn requested_goal(&self) -> VmGoal {
        let mode = match (self.desired.stop_mode, self.hold) {
            (StopMode::Force, _) | (_, Some(StopMode::Force)) => StopMode::Force,
            // All graceful stop modes lead to the same reconciliation steps, whatever their
            // timeout.
            _ => StopMode::Graceful,
        };
        let goal = match (self.desired.target, self.hold) {
            (TargetState::Absent, _) => VmGoal::Remove(mode),
            (TargetState::Stopped, _) => VmGoal::Stop(mode),
            // Stop a paused guest too: it has its disks open and could be resumed outside NovaCron.
            (TargetState::Running | TargetState::Paused, Some(held)) => VmGoal::Stop(held),
            _ if self.exchanges_root() => VmGoal::Stop(mode),
            (TargetState::Paused, None) => VmGoal::Pause,
            (TargetState::Running, None) if self.desired.restarts > self.journaled.restarts => {
                VmGoal::Restart(mode)
            }
            (TargetState::Running, None) => {
                self.scheduled_restart.map_or(VmGoal::Run, VmGoal::Restart)
            }
        };
        let is_up = self.state.is_up();
        let is_missing = self.state == VmPhase::Absent && self.handover.was_received(self.role());
        let is_aborted =
            matches!(self.handover.outcome(self.role()), Some(MigrationOutcome::Aborted { .. }));
        match self.handover.goal(self.role(), goal) {
            VmGoal::Remove(mode) => VmGoal::Remove(mode),
            // A source without the domain has been reinstalled, and may have handed the VM over before.
            // Only the control plane can rule that out, by ending the migration.
            _ if is_aborted && self.state == VmPhase::Absent => VmGoal::Idle,
            // The VM migrated to this host, but its domain has disappeared. The domain must not be
            // recreated: the migration would then look successful, and the source host would delete
            // the only valid copy of the disks. Return `Resume`, because that goal never creates a
            // domain.
            VmGoal::Stop(_) | VmGoal::Restart(_) | VmGoal::Pause if is_missing => VmGoal::Resume,
            // The host's lease ran out during an outgoing migration. Force the VM off before
            // checking whether the migration completed.
            VmGoal::Migrate if is_up && self.hold == Some(StopMode::Force) => goal,
            // This host may have been the VM's standby host, and its claim may still win. The
            // takeover would then find empty disks in place of the replica, backup or image. The
            // source asks only after it has withdrawn its offer, when no claim can win any more.
            VmGoal::Receive
                if self.desired.spec.ha.fails_over() && !self.handover.has_source_asked() =>
            {
                VmGoal::Idle
            }
            goal => goal,
        }
    }

    /// Returns whether the VM is being kept off only because the control plane is unreachable.
    pub(super) fn is_held_off(&self) -> bool {
        self.hold.is_some()
            && matches!(self.desired.target, TargetState::Running | TargetState::Paused)
    }
}
