//! Restarts and one-time actions that a schedule on this host requests. They need no counters in
//! the journal, because the schedule records each run before it starts.

use std::sync::Arc;

use novacron_protocol::vm::{OneShotKind, StopMode};

use super::transition::VmPhase;
use super::{VmReconciler, VmTask};

impl VmReconciler {
    /// Whether no other host can own the VM, as it could after a migration or a lost lease.
    pub(crate) fn is_sole_owner(&self) -> bool {
        !self.unlisted && self.hold.is_none() && self.role().is_resident() && self.owns_disks()
    }

    /// Starts an action, unless the VM is busy. The caller runs the task and reports its outcome.
    pub(crate) fn begin_scheduled_action(&mut self, kind: OneShotKind) -> Option<VmTask> {
        self.is_idle().then(|| {
            self.enter(VmPhase::InAction);
            self.is_action_local = true;
            VmTask::Action(kind, Arc::clone(&self.desired))
        })
    }

    /// Requests a shutdown and start. Returns `false` if the VM is busy or not running.
    pub(crate) fn begin_scheduled_restart(&mut self) -> bool {
        let is_ready = self.is_idle() && self.state == VmPhase::On;
        if is_ready {
            self.scheduled_restart = Some(StopMode::Graceful);
        }
        is_ready
    }

    pub(super) fn is_idle(&self) -> bool {
        let has_action = self.action.is_some() || self.next_action().is_some();
        self.host_shutdown.is_none()
            && self.is_sole_owner()
            && self.is_settled()
            && self.has_domain()
            && !has_action
            && !self.desired.is_rebuilding()
    }
}
