//! The requests that schedules make of the host reconciler.

use novacron_protocol::VmId;
use novacron_protocol::vm::OneShotKind;
use novacron_protocol::wire::desired::ObservedVm;

use super::{HostAction, HostReconciler, ManagedVm};

impl HostReconciler {
    /// Whether schedules may act on `vm`: this host is certain to be its only owner.
    pub fn may_run_schedules(&self, vm: VmId) -> bool {
        self.hold_until.is_none()
            && self.vms.get(&vm).is_some_and(|entry| entry.reconciler.is_sole_owner())
    }

    pub fn observed_vm(&self, vm: VmId) -> Option<ObservedVm> {
        self.vms.get(&vm).map(|entry| entry.reconciler.observed())
    }

    /// Starts a one-time action that the caller must perform. Returns `None` if `vm` is busy.
    pub fn begin_scheduled_action(&mut self, vm: VmId, kind: OneShotKind) -> Option<HostAction> {
        let poll = self.poller.newest();
        let entry = self.schedulable(vm)?;
        let task = entry.reconciler.begin_scheduled_action(kind)?;
        entry.last_task_poll = poll;
        Some(HostAction::Perform { vm, task })
    }

    /// Restarts `vm`. Returns `false` if it is busy or not running.
    pub fn begin_scheduled_restart(&mut self, vm: VmId) -> bool {
        self.schedulable(vm).is_some_and(|entry| entry.reconciler.begin_scheduled_restart())
    }

    fn schedulable(&mut self, vm: VmId) -> Option<&mut ManagedVm> {
        self.vms.get_mut(&vm).filter(|_| self.hold_until.is_none())
    }
}
