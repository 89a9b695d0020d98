//! Accepts power state changes made outside NovaCron instead of reverting them
//! ([`OnDrift::Adopt`]).
//!
//! The new power state is journaled as a local override, as if the user had requested it with
//! `novacron --local`. The reconciler leaves the VM alone until the override takes effect. The
//! control plane later copies the override into the VM's desired state.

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
    /// The power state that `poll_override` last returned. It is remembered because the VM's
    /// desired state reflects it only after a journal write. It also helps to recognize the control
    /// plane's confirmation of the override.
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
            // Only a local override (a power state requested on this host) changes the desired
            // state without a new revision. Stop tracking the external change if the override
            // matches it.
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

    /// Returns a power state that was set outside NovaCron, once the debounce time has passed. The
    /// caller records it as a local override. An update from the control plane can cancel that
    /// override, so the state is returned periodically until it takes effect.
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
