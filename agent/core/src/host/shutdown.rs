//! Orders the stop of VMs when the host shuts down.
//!
//! VMs stop in the reverse of their `start_order`. Those with the same number stop together, and those
//! without one stop at once. Migrations do not wait, because their guests stay available.

use std::collections::BTreeSet;
use std::time::Duration;

use novacron_protocol::VmId;
use novacron_protocol::vm::OnHostShutdown;

use super::HostReconciler;

/// Time for the control plane to start a requested migration.
const EVACUATION_START_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which transfers are cancelled and the order is given up. systemd cuts a shutdown short
/// after 30 minutes, and the remaining guests must still get their `stop_timeout` of up to 10.
const ORDERLY_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// A shutdown of the host that is in progress.
#[derive(Debug)]
pub(super) struct HostShutdown {
    began_at: Duration,
    /// The VMs that wait for the control plane to start their migration.
    evacuating: BTreeSet<VmId>,
}

impl HostReconciler {
    /// Stops starting VMs. Returns those whose migration the caller must request. The caller then calls
    /// [`Self::advance_shutdown`] repeatedly.
    pub fn begin_shutdown(&mut self, now: Duration) -> Vec<VmId> {
        let mut evacuating = BTreeSet::new();
        for (id, entry) in &mut self.vms {
            let vm = &mut entry.reconciler;
            vm.handle_host_shutdown();
            if vm.desired().spec.on_host_shutdown == OnHostShutdown::Migrate
                && vm.delays_host_shutdown()
            {
                evacuating.insert(*id);
            }
        }
        let requests = evacuating.iter().copied().collect();
        self.shutdown = Some(HostShutdown { began_at: now, evacuating });
        requests
    }

    /// Lets `vm` stop, because the control plane will not migrate it.
    pub fn handle_evacuation_refused(&mut self, vm: VmId) {
        if let Some(shutdown) = &mut self.shutdown {
            shutdown.evacuating.remove(&vm);
        }
    }

    /// Stops the VMs whose turn it is. Returns the number of VMs for which the host must still wait.
    pub fn advance_shutdown(&mut self, now: Duration) -> usize {
        let Some(HostShutdown { began_at, evacuating }) = &mut self.shutdown else { return 0 };
        let elapsed = now.saturating_sub(*began_at);
        let vms = self.vms.values_mut().map(|entry| &mut entry.reconciler);
        let mut remaining: Vec<_> = vms.filter(|vm| vm.delays_host_shutdown()).collect();
        let turn = remaining.iter().filter_map(|vm| vm.desired().spec.start_order).max();
        for vm in &mut remaining {
            let (id, order) = (vm.desired().id, vm.desired().spec.start_order);
            // A migration takes precedence over the stop, which then follows only if it fails.
            if !vm.desired().migration_role.is_resident() || elapsed >= EVACUATION_START_TIMEOUT {
                evacuating.remove(&id);
            }
            if elapsed >= ORDERLY_TIMEOUT {
                vm.abandon_transfer();
                vm.stop_for_host_shutdown();
            } else if (order.is_none() || order == turn) && !evacuating.contains(&id) {
                vm.stop_for_host_shutdown();
            }
        }
        self.version += 1;
        remaining.len()
    }

    /// Whether [`Self::begin_shutdown`] was called.
    pub fn is_shutting_down(&self) -> bool {
        self.shutdown.is_some()
    }
}
