//! Runs the rebalancer and the instance group controller on synthetic metrics.

use std::time::Duration;

use novacron_controlplane_core::controllers::group::GroupController;
use novacron_controlplane_core::controllers::rebalance;
use novacron_controlplane_core::forecast::{Forecaster, HostSample, UsageSample, active_vms};
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::scheduler::rebalance::PlanInputs;
use novacron_controlplane_core::{Command, State};
use novacron_protocol::{Bitrate, Millis, Timestamp};

use crate::checks::recorder::hash;
use crate::env::rng::SimRng;

/// Interval between metric samples.
const STEP: Duration = Duration::from_secs(2);
/// Time for which a VM stays busy or idle.
const LOAD_PERIOD_MS: u64 = 90_000;

#[derive(Debug)]
pub(super) struct SchedulingControllers {
    groups: GroupController,
    forecaster: Forecaster,
    sample_at: Duration,
}

impl SchedulingControllers {
    pub(super) fn new(now: Duration) -> Self {
        let forecaster = Forecaster::new(Millis::from(STEP));
        Self { groups: GroupController::default(), forecaster, sample_at: now }
    }

    /// Returns the commands to propose. They may conflict with those of the other controllers,
    /// which run as separate tasks in a real member too.
    pub(super) fn reconcile(
        &mut self,
        now: Duration,
        at: Timestamp,
        state: &State,
    ) -> Vec<Command> {
        if now < self.sample_at {
            return Vec::new();
        }
        self.sample_at = now + STEP;
        self.sample(at, state);
        let forecasts = self.forecaster.forecasts(at);
        let bandwidth = |_| Some(Bitrate(10_000_000_000));
        let inputs = PlanInputs { at, forecasts: &forecasts, bandwidth: &bandwidth };
        let cores = |_, vm: &Vm| reported_milli(vm, at).map(|milli| f64::from(milli) / 1e3);
        let mut commands = self.groups.reconcile(now, state);
        commands.extend(self.groups.autoscale(now, state, cores));
        commands.extend(rebalance::advance(state, at));
        commands.extend(rebalance::propose(state, &inputs));
        commands
    }

    fn sample(&mut self, at: Timestamp, state: &State) {
        for host in state.hosts().filter(|host| host.is_connected()) {
            let mut demand = 0;
            for vm in active_vms(state, host.meta.id) {
                demand += demand_milli(vm, at);
                if let Some(cpu_milli) = reported_milli(vm, at) {
                    self.forecaster.observe(vm, UsageSample { at, cpu_milli, memory_mib: None });
                }
            }
            let cpus = host.status.inventory.as_ref().map_or(0, |it| it.cpu.threads);
            let sample = HostSample { at, cpus, cpu_milli: demand.min(cpus * 1_000) };
            self.forecaster.observe_host(host.meta.id, sample);
        }
    }
}

/// Returns the CPU demand of `vm` in thousandths of a CPU. It is the same for every leader.
fn demand_milli(vm: &Vm, at: Timestamp) -> u32 {
    let is_busy = rng_of(vm, at.0 / LOAD_PERIOD_MS).chance(500);
    vm.spec.cpus.0 * if is_busy { 950 } else { 50 }
}

/// Returns the demand as metrics report it: 1 % of the samples are missing and 1 % are wrong.
fn reported_milli(vm: &Vm, at: Timestamp) -> Option<u32> {
    match rng_of(vm, at.0).below(100) {
        0 => None,
        1 => Some(1_000_000),
        _ => Some(demand_milli(vm, at)),
    }
}

fn rng_of(vm: &Vm, time: u64) -> SimRng {
    SimRng::new(hash(vm.meta.name.as_str().as_bytes()) ^ time)
}
