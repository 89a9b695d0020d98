//! The reconciler's inputs and outputs during a migration.

use novacron_protocol::HostId;
use novacron_protocol::migration::{MigrationOutcome, MigrationRole};
use novacron_protocol::vm::TargetState;

use super::retry::RetryState;
use super::transition::VmPhase;
use super::{DestinationReadiness, HOST_SHUTDOWN, VmReconciler};

impl VmReconciler {
    /// Forces a hypervisor poll when this host gains or loses the role of migration destination.
    /// The known state may be stale, because libvirt creates an incoming domain without involving
    /// the reconciler.
    pub(super) fn handle_migration_role(&mut self, next: &MigrationRole) {
        let is_destination =
            |role: &MigrationRole| matches!(role, MigrationRole::Destination { .. });
        if is_destination(self.role()) != is_destination(next) {
            self.handover.handle_role_changed();
            if self.state.is_busy() {
                self.role_changed = true;
            } else if self.state != VmPhase::On {
                self.state = VmPhase::Unknown;
            }
        }
    }

    /// Sets whether an earlier agent process may have accepted the VM from its migration source.
    /// Only then does a guest that is found running count as the migrated one.
    pub(crate) fn set_may_have_arrived(&mut self, may_have_arrived: bool) {
        self.handover.may_have_arrived = may_have_arrived;
    }

    /// Handles the source agent's request to start sending the VM to this host.
    pub fn handle_prepare_migration(&mut self, from: HostId, attempt: u32) -> DestinationReadiness {
        if self.unlisted || *self.role() != (MigrationRole::Destination { attempt, from }) {
            return DestinationReadiness::Unexpected;
        }
        if self.host_shutdown.is_some() {
            return DestinationReadiness::Failed(HOST_SHUTDOWN.to_owned());
        }
        if self.hold.is_some() {
            // This host has lost contact with the control plane and is not allowed to run the VM.
            // Make the migration source wait.
            return DestinationReadiness::Preparing;
        }
        let readiness = self.handover.handle_prepare(&mut self.state);
        match (readiness, &self.retry) {
            (DestinationReadiness::Preparing, Some(RetryState { reason, until: Some(_), .. })) => {
                DestinationReadiness::Failed(reason.clone())
            }
            (readiness, _) => readiness,
        }
    }

    /// Handles the handover of the complete, paused guest from host `from`. Returns whether this
    /// host now owns the VM.
    pub fn handle_handover(&mut self, from: HostId, attempt: u32) -> bool {
        if self.unlisted || self.role().is_resident() {
            return !self.unlisted && self.desired.target != TargetState::Absent;
        }
        if *self.role() != (MigrationRole::Destination { attempt, from }) || self.state.is_busy() {
            return false;
        }
        self.handover.handle_received();
        if self.state != VmPhase::On {
            self.enter(VmPhase::Paused);
        }
        true
    }

    /// Returns the outcome of an outgoing migration if the caller must write it to the journal. The
    /// VM's next task waits for that write.
    pub fn poll_migration_outcome(&mut self) -> Option<MigrationOutcome> {
        self.handover.poll_outcome(&self.desired.migration_role)
    }

    /// Records that the result of [`Self::poll_migration_outcome`] is now in the journal.
    pub fn handle_outcome_journaled(&mut self, outcome: MigrationOutcome) {
        self.handover.handle_journalled(outcome);
    }
}
