//! Simulates the fencer, a watchdog process that kills HA VMs when the host's lease runs out. The
//! fencer and its lease file survive agent restarts.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_agent_core::HostReconciler;
use novacron_agent_core::site::HeldLease;
use novacron_protocol::VmId;
use novacron_protocol::vm::TargetState;
use novacron_protocol::wire::desired::DesiredVm;

#[derive(Debug, Default)]
pub(super) struct Fencer {
    pub(super) held: HeldLease,
    protected: BTreeMap<VmId, ProtectedVm>,
}

#[derive(Debug)]
struct ProtectedVm {
    /// Whether the VM is being removed from this host, for example because it has failed over to
    /// another.
    is_leaving: bool,
    is_migrating: bool,
}

impl Fencer {
    /// Stores the agent's lease, and the VMs that depend on it.
    pub(super) fn update(&mut self, core: &HostReconciler) {
        let protected = |vm: &DesiredVm| {
            let is_leaving = vm.target == TargetState::Absent;
            let is_migrating = !vm.migration_role.is_resident();
            (vm.id, ProtectedVm { is_leaving, is_migrating })
        };
        (self.held, self.protected) = (core.lease(), core.protected().map(protected).collect());
    }

    /// Returns each VM that the host may start, with the lease's expiry time. Skips VMs that are being
    /// removed, and migrating VMs, for which both hosts hold a lease.
    pub(super) fn leases(&self) -> impl Iterator<Item = (VmId, Duration)> {
        let held = self
            .protected
            .iter()
            .filter(|(_, vm)| self.held.is_confirmed && !vm.is_leaving && !vm.is_migrating);
        held.map(|(id, _)| (*id, self.held.lease.expires_at))
    }

    /// Returns the VMs to kill now.
    pub(super) fn overdue(&self, now: Duration) -> impl Iterator<Item = VmId> {
        let is_over = now >= self.held.lease.kill_at();
        self.protected.keys().copied().filter(move |_| is_over)
    }

    /// Returns whether the agent may stop the high-availability VM `vm` without a client request.
    /// This is allowed if the host's lease is about to expire, or if the VM is being removed from
    /// this host.
    pub(super) fn may_halt(&self, now: Duration, vm: VmId) -> bool {
        self.protected.get(&vm).is_some_and(|vm| vm.is_leaving || now >= self.held.lease.stop_at())
    }
}
