//! Decides when replication, backups and a paused guest may use a VM's disks.

use novacron_protocol::VmId;
use novacron_protocol::vm::{DiskOrigin, DiskRetention, TargetState};
use novacron_protocol::wire::desired::DesiredVm;

use super::{HostReconciler, ManagedVm};
use crate::vm::transition::VmPhase;

impl HostReconciler {
    /// Whether the disks of `vm` may be sent to its replica. The replica's host has the previous image
    /// until the control plane has heard of the end of a rebuild.
    pub fn may_replicate(&self, vm: VmId) -> bool {
        self.has_steady_disks(vm) && self.vm(vm).is_some_and(|(vm, _)| vm.rebuild.is_none())
    }

    /// Whether the disks of `vm` are complete, and are to stay on this host.
    fn has_steady_disks(&self, vm: VmId) -> bool {
        use VmPhase::{Absent, Prepared, Preparing, Removed};
        self.vm(vm).is_some_and(|(vm, phase)| {
            !matches!(phase, Absent | Preparing | Prepared | Removed)
                && vm.origin == DiskOrigin::Image
                && !vm.is_rebuilding()
                && !self.is_restoring_locally(vm.id)
                && vm.migration_role.is_resident()
                && vm.target != TargetState::Absent
        })
    }

    /// Whether a revert or a live update of `vm` has yet to finish. A replica that was taken now
    /// would pass for a copy of the disks after that change.
    pub fn awaits_disk_change(&self, vm: VmId) -> bool {
        self.vms.get(&vm).is_some_and(|entry| entry.reconciler.awaits_disk_change())
    }

    /// Whether the disks of `vm` are complete, and known to be current. No receiver
    /// would refuse a backup of stale disks, and it would count as the VM's latest.
    pub fn may_back_up(&self, vm: VmId) -> bool {
        self.has_steady_disks(vm)
            && self.vm(vm).is_some_and(|(vm, _)| vm.disk_move.is_none())
            && !self.may_have_failed_over(vm)
    }

    /// Lists the guests that the hypervisor has paused, and that should run and are certain to belong here.
    pub fn blocked_guests(&self) -> Vec<VmId> {
        let is_wanted =
            |vm: &DesiredVm| vm.target == TargetState::Running && self.may_back_up(vm.id);
        let blocked = self.vms().filter(|(vm, phase)| *phase == VmPhase::Blocked && is_wanted(vm));
        blocked.map(|(vm, _)| vm.id).collect()
    }

    /// Whether the VM may have failed over, which would make its disks on this host stale.
    pub fn may_have_failed_over(&self, vm: VmId) -> bool {
        self.vms.get(&vm).is_some_and(|ManagedVm { reconciler, .. }| {
            let DesiredVm { spec, target, retention, .. } = &**reconciler.desired();
            // The control plane asks a host to keep all disks of a VM that it has taken away.
            *retention == DiskRetention::All
                || (reconciler.is_past_deadline()
                    && spec.ha.fails_over()
                    && *target == TargetState::Running)
        })
    }
}
