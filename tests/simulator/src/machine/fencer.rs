//! Simulates the fencer, a watchdog process that kills HA VMs when the host's lease runs out. The
//! fencer and its lease file survive agent restarts.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_agent_core::HostReconciler;
use novacron_protocol::VmId;
use novacron_protocol::vm::TargetState;
use novacron_protocol::vm::lease::{self, FENCE_MARGIN, KILL_MARGIN};
use novacron_protocol::wire::desired::DesiredVm;

#[derive(Debug, Default)]
pub(super) struct Fencer {
    /// Start of the host's lease, which is the time at which the last acknowledged heartbeat was
    /// sent. `None` if no heartbeat has been acknowledged since the host booted.
    lease_start: Option<Duration>,
    protected: BTreeMap<VmId, ProtectedVm>,
}

#[derive(Debug)]
struct ProtectedVm {
    /// Time at which the VM began to depend on the host's lease, if it was already running then.
    since: Option<Duration>,
    /// Whether the VM is being removed from this host, for example because it has failed over to
    /// another.
    is_leaving: bool,
    is_migrating: bool,
}

impl Fencer {
    pub(super) fn lease_start(&self) -> Option<Duration> {
        self.lease_start
    }

    pub(super) fn renew(&mut self, sent: Duration) {
        self.lease_start = self.lease_start.max(Some(sent));
    }

    /// Asks the agent's reconciler which VMs need a lease, and stores that list.
    pub(super) fn update(&mut self, core: &HostReconciler) {
        let protected = |(vm, since): (&DesiredVm, _)| {
            let is_leaving = vm.target == TargetState::Absent;
            let is_migrating = !vm.migration_role.is_resident();
            (vm.id, ProtectedVm { since, is_leaving, is_migrating })
        };
        self.protected = core.protected().map(protected).collect();
    }

    /// Discards the host's lease to run high-availability VMs, because a reboot invalidates it.
    pub(super) fn handle_power_lost(&mut self) {
        self.lease_start = None;
        self.protected.values_mut().for_each(|vm| vm.since = None);
    }

    /// Returns each VM that needs a lease, with the lease's expiry time. Skips VMs that are being
    /// removed, and migrating VMs, for which both hosts hold a lease.
    pub(super) fn leases(&self) -> impl Iterator<Item = (VmId, Duration)> {
        let held = self.protected.iter().filter(|(_, vm)| !vm.is_leaving && !vm.is_migrating);
        held.map(|(id, vm)| (*id, self.end_of(vm)))
    }

    /// Returns the VMs to kill now: those whose lease has at most `KILL_MARGIN` left.
    pub(super) fn overdue(&self, now: Duration) -> impl Iterator<Item = VmId> {
        let is_over = move |vm: &ProtectedVm| now + KILL_MARGIN >= self.end_of(vm);
        self.protected.iter().filter(move |(_, vm)| is_over(vm)).map(|(id, _)| *id)
    }

    /// Returns whether the agent may stop the high-availability VM `vm` without a client request.
    /// This is allowed if the host's lease is about to expire, or if the VM is being removed from
    /// this host.
    pub(super) fn may_halt(&self, now: Duration, vm: VmId) -> bool {
        let vm = self.protected.get(&vm);
        vm.is_some_and(|vm| vm.is_leaving || now + FENCE_MARGIN >= self.end_of(vm))
    }

    fn end_of(&self, vm: &ProtectedVm) -> Duration {
        lease::expiry(self.lease_start, vm.since)
    }
}
