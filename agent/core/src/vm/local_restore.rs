//! A restore in place that a person on site requests.
//!
//! It counts as the VM's task in flight, so a start, migration or removal waits for it. It is not
//! journaled: the VM's files record whether the new disks have been committed.

use novacron_protocol::OperationId;
use novacron_protocol::backup::restore::ObservedRestore;
use novacron_protocol::vm::{DiskOrigin, TargetState, VmState};

use super::VmReconciler;
use super::transition::VmPhase;

/// Why a restore that was requested on this host cannot begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RestoreRejection {
    #[error("it is not stopped; stop it first")]
    NotStopped,
    #[error("it is still stopping; retry when it has stopped")]
    Stopping,
    #[error("it is migrating, or another host may be running it")]
    NotOwned,
    #[error("its disks have not been created yet; retry later")]
    NoDisks,
    #[error("it is busy with another task; retry later")]
    Busy,
}

impl VmReconciler {
    /// Begins restore `id`. The caller carries it out, and reports its end as that of a task.
    pub(crate) fn begin_local_restore(&mut self, id: OperationId) -> Result<(), RestoreRejection> {
        if self.desired.target != TargetState::Stopped {
            return Err(RestoreRejection::NotStopped);
        }
        if self.state.is_up() || self.reported_state == VmState::Stopping {
            return Err(RestoreRejection::Stopping);
        }
        if !self.is_sole_owner() {
            return Err(RestoreRejection::NotOwned);
        }
        if self.desired.origin != DiskOrigin::Image {
            return Err(RestoreRejection::NoDisks);
        }
        if !self.is_idle() {
            return Err(RestoreRejection::Busy);
        }
        self.enter(VmPhase::InAction);
        self.is_action_local = true;
        self.local_restore =
            Some(ObservedRestore { id, percent: 0, has_ended: false, error: None });
        Ok(())
    }

    pub(crate) fn handle_local_restore(&mut self, seen: ObservedRestore) {
        self.local_restore = Some(seen);
    }

    pub(crate) fn local_restore(&self) -> Option<&ObservedRestore> {
        self.local_restore.as_ref()
    }

    pub(crate) fn is_restoring_locally(&self) -> bool {
        self.local_restore.as_ref().is_some_and(|restore| !restore.has_ended)
    }
}
