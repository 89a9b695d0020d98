//! Orders the stop of VMs when the host shuts down.
//!
//! VMs stop in the reverse of their `start_order`. Those with the same number stop together, and those
//! without one stop at once. Migrations do not wait, because their guests stay available.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_protocol::VmId;
use novacron_protocol::vm::OnHostShutdown;

use super::HostReconciler;

/// Time for the control plane to start a requested migration.
const EVACUATION_START_TIMEOUT: Duration = Duration::from_secs(30);
/// More migrations would share a slow link, and might all be unfinished when the time is up.
const PARALLEL_MIGRATIONS_MAX: usize = 2;
/// Time after which transfers are cancelled and the order is given up. systemd cuts a shutdown short
/// after 30 minutes, and the remaining guests must still get their `stop_timeout` of up to 10.
const ORDERLY_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// A shutdown of the host that is in progress.
#[derive(Debug)]
pub(super) struct HostShutdown {
    began_at: Duration,
    /// The VMs that wait for the control plane to start their migration, and when it was requested.
    evacuating: BTreeMap<VmId, Option<Duration>>,
    /// Whether the whole site is losing its power.
    is_power_loss: bool,
}

impl HostReconciler {
    /// Stops starting VMs. The caller then calls [`Self::poll_evacuation`] and
    /// [`Self::advance_shutdown`] repeatedly.
    pub fn begin_shutdown(&mut self, now: Duration) {
        let mut evacuating = BTreeMap::new();
        for (id, entry) in &mut self.vms {
            let vm = &mut entry.reconciler;
            vm.handle_host_shutdown();
            if vm.desired().spec.on_host_shutdown == OnHostShutdown::Migrate
                && vm.delays_host_shutdown()
            {
                evacuating.insert(*id, None);
            }
        }
        self.shutdown = Some(HostShutdown { began_at: now, evacuating, is_power_loss: false });
    }

    /// Like [`Self::begin_shutdown`], for a site whose hosts all go down. No VM migrates or fails over.
    pub(super) fn begin_power_loss(&mut self, now: Duration) {
        self.begin_shutdown(now);
        let evacuating = BTreeMap::new();
        self.shutdown = Some(HostShutdown { began_at: now, evacuating, is_power_loss: true });
        self.version += 1;
    }

    pub(super) fn is_losing_power(&self) -> bool {
        self.shutdown.as_ref().is_some_and(|shutdown| shutdown.is_power_loss)
    }

    /// Returns the next VM whose migration the caller must request, unless enough are under way.
    pub fn poll_evacuation(&mut self, now: Duration) -> Option<VmId> {
        let evacuating = &mut self.shutdown.as_mut()?.evacuating;
        let up =
            self.vms.values().map(|entry| &entry.reconciler).filter(|vm| vm.delays_host_shutdown());
        let under_way = up.map(crate::vm::VmReconciler::desired).filter(|vm| {
            !vm.migration_role.is_resident() || matches!(evacuating.get(&vm.id), Some(Some(_)))
        });
        if under_way.count() >= PARALLEL_MIGRATIONS_MAX {
            return None;
        }
        let (vm, requested_at) = evacuating.iter_mut().find(|(_, at)| at.is_none())?;
        *requested_at = Some(now);
        Some(*vm)
    }

    /// Lets `vm` stop, because the control plane will not migrate it.
    pub fn handle_evacuation_refused(&mut self, vm: VmId) {
        if let Some(shutdown) = &mut self.shutdown {
            shutdown.evacuating.remove(&vm);
        }
    }

    /// Stops the VMs whose turn it is. Returns the number of VMs for which the host must still wait.
    pub fn advance_shutdown(&mut self, now: Duration) -> usize {
        let Some(HostShutdown { began_at, evacuating, .. }) = &mut self.shutdown else { return 0 };
        let elapsed = now.saturating_sub(*began_at);
        evacuating.retain(|_, requested_at| {
            elapsed < ORDERLY_TIMEOUT
                && requested_at.is_none_or(|at| now < at + EVACUATION_START_TIMEOUT)
        });
        let vms = self.vms.values_mut().map(|entry| &mut entry.reconciler);
        let mut remaining: Vec<_> = vms.filter(|vm| vm.delays_host_shutdown()).collect();
        let turn = remaining.iter().filter_map(|vm| vm.desired().spec.start_order).max();
        for vm in &mut remaining {
            let (id, order) = (vm.desired().id, vm.desired().spec.start_order);
            // A migration takes precedence over the stop, which then follows only if it fails.
            if !vm.desired().migration_role.is_resident() {
                evacuating.remove(&id);
            }
            if elapsed >= ORDERLY_TIMEOUT {
                vm.abandon_transfer();
                vm.stop_for_host_shutdown();
            } else if (order.is_none() || order == turn) && !evacuating.contains_key(&id) {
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
