//! Adopts power state changes made outside NovaCron ([`OnDrift::Adopt`]).
//!
//! The observed state becomes a local override, as with `novacron --local`. It is journaled, and
//! the control plane takes it over when reachable. The reconciler takes no step while an adoption
//! is pending.

use std::time::Duration;

use novacron_protocol::migration::MigrationRole;
use novacron_protocol::vm::{DesiredVm, OnDrift, TargetState};

use super::ShutoffReason;
use super::transition::VmPhase;

/// Debounce time for drift, so that `virsh destroy` followed by `virsh start` is not adopted as a
/// stop.
const SETTLED_AFTER: Duration = Duration::from_secs(2);

/// Tracks an external power state change until it is adopted.
#[derive(Debug, Default)]
pub(super) struct DriftTracker {
    /// The power state that was set outside NovaCron, and the time at which to record it as a local
    /// override.
    found: Option<(TargetState, Duration)>,
    /// Target power state of the last local override that this tracker issued. The override may not
    /// be journaled yet, and the VM's next revision from the control plane may only confirm it.
    submitted: Option<TargetState>,
}

impl DriftTracker {
    /// Records that a VM with no task in flight changed to `state` outside NovaCron.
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
            // libvirt reports a starting domain as paused.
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

    /// Forgets an external power state change that is not adopted yet if the VM's new desired state
    /// supersedes it.
    pub(super) fn handle_desired(&mut self, before: &DesiredVm, next: &DesiredVm) {
        if before.revision == next.revision {
            // The desired state changed but its revision did not, which means that a local override
            // took effect.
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

    /// Returns the power state to record as a local override once the debounce time has passed. The
    /// state is returned periodically until the override takes effect, because a new VM revision
    /// can cancel the override.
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

/// Returns whether drift is adopted for this VM. It never is during migration or deletion.
fn is_adopted(desired: &DesiredVm) -> bool {
    desired.spec.on_drift == OnDrift::Adopt
        && desired.migration_role == MigrationRole::Resident
        && desired.target != TargetState::Absent
}
