//! The requests that a restore by a person on site makes of the host reconciler.

use std::time::Duration;

use novacron_protocol::backup::restore::ObservedRestore;
use novacron_protocol::{OperationId, VmId};

use super::HostReconciler;
use crate::vm::{RestoreRejection, TaskOutcome};

impl HostReconciler {
    /// Reserves `vm` for restore `id`, until [`Self::handle_local_restore`] reports its end.
    ///
    /// # Errors
    /// Unless the VM is stopped, idle and certain to belong to this host.
    pub fn begin_local_restore(
        &mut self,
        vm: VmId,
        id: OperationId,
    ) -> Result<(), RestoreRejection> {
        if self.hold_until.is_some() || self.incoming.is_some() {
            return Err(RestoreRejection::Busy);
        }
        let entry = self.vms.get_mut(&vm).ok_or(RestoreRejection::NotOwned)?;
        entry.reconciler.begin_local_restore(id)?;
        entry.last_task_poll = self.poller.newest();
        self.changed();
        Ok(())
    }

    /// Handles the progress or the end of the restore that [`Self::begin_local_restore`] began.
    pub fn handle_local_restore(&mut self, now: Duration, vm: VmId, seen: ObservedRestore) {
        let entry = self.vms.get_mut(&vm).filter(|it| it.reconciler.is_restoring_locally());
        let Some(entry) = entry else { return };
        let has_ended = seen.has_ended;
        entry.reconciler.handle_local_restore(seen);
        if has_ended {
            self.handle_task_done(now, vm, TaskOutcome::Done);
        }
    }

    /// Returns the latest restore of `vm` that was requested on this host.
    pub fn local_restore(&self, vm: VmId) -> Option<&ObservedRestore> {
        self.vms.get(&vm)?.reconciler.local_restore()
    }

    /// Whether a restore that was requested on this host is writing the files of `vm`.
    pub fn is_restoring_locally(&self, vm: VmId) -> bool {
        self.vms.get(&vm).is_some_and(|entry| entry.reconciler.is_restoring_locally())
    }
}
