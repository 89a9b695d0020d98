//! The status of a VM that the agent reports to the control plane.

use novacron_protocol::Name;
use novacron_protocol::backup::catalog::ROOT_DISK;
use novacron_protocol::vm::VmState;
use novacron_protocol::vm::rebuild::RebuildProgress;
use novacron_protocol::wire::desired::{DesiredVm, ObservedVm};

use super::retry::RetryKind;
use super::transition::{VmGoal, VmPhase};
use super::{HOST_SHUTDOWN, VmReconciler};

/// Reason reported for a guest that the hypervisor has paused.
const HELD: &str = "paused by the hypervisor, for example because a disk is full; it goes on once its storage works";
/// Reason reported during a restore that the control plane did not request.
const RESTORING: &str = "a person on site is restoring a backup";
/// Reason reported while the uplink may not carry the VM's image.
const DOWNLOAD_HELD: &str =
    "the image's download waits for the site's data budget or for an unmetered uplink";

impl VmReconciler {
    /// Returns whether the VM's report has changed.
    pub(crate) fn handle_held_download(&mut self, is_held: impl Fn(&DesiredVm) -> bool) -> bool {
        let is_held = self.state == VmPhase::Preparing && is_held(&self.desired);
        std::mem::replace(&mut self.is_download_held, is_held) != is_held
    }

    pub fn observed(&self) -> ObservedVm {
        let has_vanished = self.goal() == VmGoal::Resume && self.state == VmPhase::Absent;
        let mut missing_disks =
            Vec::from_iter(self.retry.iter().flat_map(|it| it.missing_disks.clone()));
        if has_vanished && missing_disks.is_empty() {
            missing_disks.extend(ROOT_DISK.parse::<Name>());
        }
        let (state, reason) = match &self.retry {
            _ if self.is_restoring_locally() => (self.reported_state, RESTORING),
            _ if self.is_download_held && self.state == VmPhase::Preparing => {
                (self.reported_state, DOWNLOAD_HELD)
            }
            Some(retry) if retry.kind == RetryKind::Failed => (VmState::Failed, &*retry.reason),
            _ if self.reported_state == VmState::Paused && self.is_starting_up => {
                (VmState::Preparing, "the hypervisor is starting the guest")
            }
            Some(retry) => (self.reported_state, &*retry.reason),
            _ if has_vanished => {
                (VmState::Failed, "the migrated domain no longer exists on the destination host")
            }
            _ if self.forced_off && self.state == VmPhase::Off && !self.is_held_off() => {
                (self.reported_state, ObservedVm::FORCED_OFF)
            }
            _ if self.stops_with_host() => (self.reported_state, HOST_SHUTDOWN),
            _ if self.is_held_off() => (self.reported_state, self.hold_reason()),
            _ if self.awaits_lease() => (self.reported_state, self.lease_reason()),
            _ if self.is_stalled_by_standby() => (self.reported_state, ObservedVm::AWAITS_STANDBY),
            _ if self.state == VmPhase::Blocked => (self.reported_state, HELD),
            _ => (self.reported_state, self.drift_message.as_str()),
        };
        // The control plane takes a running guest on the destination for a completed migration.
        let is_stray = state == VmState::Running && self.handover.is_guest_stray(self.role());
        let state = if is_stray { VmState::Preparing } else { state };
        ObservedVm {
            id: self.desired.id,
            revision: self.reverting_at.unwrap_or(self.desired.revision),
            state,
            restarts: self.journaled.restarts,
            reason: reason.to_owned(),
            migration_outcome: self.handover.outcome(self.role()).cloned(),
            actions: self.reported_actions(),
            action_failure: self.action_failure.clone(),
            defined: self.counts.defined,
            has_snapshots: self.snapshots > 0,
            snapshots: self.snapshots,
            forced_off: self.forced_off,
            addresses: self.addresses.known().to_vec(),
            restore: None,
            import: None,
            disk_move: self.move_outcome().cloned().map(Box::new),
            missing_disks,
            health: (self.desired.spec.health.is_some() && state == VmState::Running)
                .then(|| self.health.health().clone()),
            next_image: None,
            rebuild: (self.desired.rebuild.as_ref())
                .map(|it| Box::new(RebuildProgress { id: it.id, phase: it.phase.clone() })),
        }
    }
}
