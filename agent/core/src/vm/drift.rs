//! Accepts power state changes made outside NovaCron instead of reverting them
//! ([`OnDrift::Adopt`]).
//!
//! The new power state is journaled as a local override, as if the user had requested it with
//! `novacron --local`. The reconciler leaves the VM alone until the override takes effect. The
//! control plane later copies the override into the VM's desired state.

use std::time::Duration;

use novacron_protocol::migration::MigrationRole;
use novacron_protocol::vm::{OnDrift, TargetState};
use novacron_protocol::wire::desired::DesiredVm;

use super::ShutoffReason;
use super::transition::VmPhase;

/// How long a power state set outside NovaCron must last before the agent accepts it as the desired
/// state. With this delay, `virsh destroy` followed by `virsh start` is not mistaken for a request
/// to keep the VM stopped.
const SETTLED_AFTER: Duration = Duration::from_secs(2);

/// Tracks a power state change made outside NovaCron (for example with `virsh`) until it becomes
/// the VM's desired state.
#[derive(Debug, Default)]
pub(super) struct DriftTracker {
    /// The power state that was set outside NovaCron, and the time at which the agent will accept
    /// it as the VM's desired state.
    found: Option<(TargetState, Duration)>,
    /// The last power state that was set outside NovaCron and accepted by [`Self::poll_override`].
    ///
    /// Later outside changes are compared with this state, because the VM's desired state is
    /// updated only after a journal write. While this field is set, a control-plane update that
    /// changes only the revision number counts as a confirmation, not as a new request.
    submitted: Option<TargetState>,
}

impl DriftTracker {
    /// Records that something outside NovaCron, such as `virsh`, put the VM into `state`. Called
    /// only while the agent runs no task for the VM.
    pub(super) fn handle_change(
        &mut self,
        now: Duration,
        desired: &DesiredVm,
        state: VmPhase,
        shutoff_reason: ShutoffReason,
    ) {
        let wanted = self.submitted.unwrap_or(desired.target);
        let found = match (state, shutoff_reason) {
            _ if !is_adopted(desired) => None,
            (VmPhase::On, _) => Some(TargetState::Running),
            // The VM is being started outside NovaCron: libvirt reports a domain as paused during
            // startup.
            (VmPhase::Blocked, _) if wanted == TargetState::Stopped => Some(TargetState::Running),
            (VmPhase::Paused, _) => Some(TargetState::Paused),
            (
                VmPhase::Off,
                ShutoffReason::PoweredOff | ShutoffReason::ForcedOff | ShutoffReason::Saved,
            ) => Some(TargetState::Stopped),
            _ => None,
        };
        let found = found.filter(|found| *found != wanted);
        self.found = found.map(|found| (found, now + SETTLED_AFTER));
    }

    /// Handles a new desired state of the VM, which may supersede a power state change made outside
    /// NovaCron.
    pub(super) fn handle_desired(&mut self, before: &DesiredVm, next: &DesiredVm) {
        if before.revision == next.revision {
            // This update was made locally, because the control plane would have changed the
            // revision. Stop tracking a power state that was set outside NovaCron once it has
            // become the VM's target state.
            self.found.take_if(|(found, _)| *found == next.target);
            return;
        }
        let is_echo = self.submitted.take().is_some()
            && *next == DesiredVm { revision: next.revision, ..before.clone() };
        if !is_echo {
            self.forget();
        }
    }

    pub(super) fn forget(&mut self) {
        *self = Self::default();
    }

    pub(super) fn is_pending(&self) -> bool {
        self.found.is_some()
    }

    /// Returns a power state that was set outside NovaCron, once it has lasted for
    /// [`SETTLED_AFTER`]. The caller saves it as an override of the control plane's requested
    /// state.
    ///
    /// An update from the control plane can cancel the override before it takes effect. This method
    /// therefore returns the state again periodically, until it is the VM's desired state.
    pub(super) fn poll_override(&mut self, now: Duration) -> Option<TargetState> {
        let (target, due) = self.found.as_mut().filter(|(_, due)| *due <= now)?;
        *due = now + SETTLED_AFTER;
        self.submitted = Some(*target);
        self.submitted
    }

    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        self.found.map(|(_, due)| due)
    }
}

/// Returns whether power state changes made outside NovaCron become the VM's desired state. Always
/// `false` during migration or deletion.
fn is_adopted(desired: &DesiredVm) -> bool {
    desired.spec.on_drift == OnDrift::Adopt
        && desired.migration_role == MigrationRole::Resident
        && desired.target != TargetState::Absent
}
