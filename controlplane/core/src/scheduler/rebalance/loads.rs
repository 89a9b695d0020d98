//! Checks the metrics of hosts and VMs against each other, and builds the search's model from them.

use std::array::from_fn;
use std::collections::BTreeMap;

use novacron_protocol::scheduling::rebalance::RebalanceGoal;
use novacron_protocol::vm::TargetState;
use novacron_protocol::{ByteCount, HostId, Millis, VmId};

use super::draft::{DraftPlan, PlanInputs, transfer_sizes};
use super::search::{CPU_PEAK, CPU_RECENT, HostLoad, LoadModel, LoadVector, VmLoad};
use crate::constraints::rebalance::is_movable;
use crate::forecast::{Forecasts, VmForecast, active_vms};
use crate::resources::host::Host;
use crate::resources::vm::Vm;
use crate::state::State;

/// With less history, the peak of a VM is mostly its boot.
const PEAK_HISTORY_MIN: Millis = Millis(24 * 3_600_000);
/// A host below this CPU utilization is idle, and a forecast alone does not move its VMs.
const IDLE_UTILIZATION: f64 = 0.1;

/// A host whose VMs' metrics agree with its own.
#[derive(Debug, Clone, Copy)]
pub(super) struct MeasuredHost {
    id: HostId,
    /// Physical CPUs that the VMs share.
    cores: f64,
    /// Whether the metrics of the VMs account for the host's load. If not, it receives no VMs.
    pub is_complete: bool,
}

/// Why the rebalancer does not use the metrics of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum UnusableMetrics {
    #[error("it has no recent metrics")]
    Missing,
    #[error("its VMs report much more CPU time than the host")]
    Inconsistent,
}

impl MeasuredHost {
    pub(super) fn new(
        state: &State,
        PlanInputs { at, forecasts, .. }: PlanInputs<'_>,
        host: &Host,
    ) -> Result<Self, UnusableMetrics> {
        let id = host.meta.id;
        let sample = forecasts.host_sample(id).filter(|_| forecasts.is_current(at));
        let (sample, inventory) =
            sample.zip(host.status.inventory.as_ref()).ok_or(UnusableMetrics::Missing)?;
        let threads = sample.cpus.max(inventory.cpu.threads);
        let vms: Vec<_> = active_vms(state, id).map(|vm| forecasts.vm(vm.meta.id)).collect();
        let demand: f64 = vms.iter().flatten().map(|it| cores(it.recent.cpu_milli)).sum();
        let (busy, all) = (cores(sample.cpu_milli), f64::from(threads));
        // The demand includes steal time, so it can exceed the CPUs of the host.
        if demand.min(all) > 1.5 * busy + 0.1 * all {
            return Err(UnusableMetrics::Inconsistent);
        }
        let is_understated = !vms.is_empty() && busy > demand + 0.5 * all;
        Ok(Self {
            id,
            cores: f64::from(threads.saturating_sub(inventory.dedicated.cpu_count()).max(1)),
            is_complete: vms.iter().all(Option::is_some) && !is_understated,
        })
    }
}

/// A [`LoadModel`], and the ids that its indexes stand for.
#[derive(Debug, Default)]
pub(super) struct ClusterLoads {
    pub model: LoadModel,
    pub hosts: Vec<HostId>,
    pub vms: Vec<VmId>,
}

impl ClusterLoads {
    /// Models the `measured` hosts after the moves of `draft`.
    pub(super) fn new(
        draft: &DraftPlan<'_>,
        measured: &[MeasuredHost],
        goal: RebalanceGoal,
    ) -> Self {
        let (mut loads, mut sites) = (Self::default(), BTreeMap::new());
        for measured in measured {
            let Some(host) = draft.state.host(measured.id) else { continue };
            let site = host.site().filter(|_| !draft.state.rebalancer.settings.across_sites);
            let site = *sites.entry(site).or_insert(loads.hosts.len());
            let mut load = empty_host(host, measured, site);
            loads.add_vms(draft, measured.id, &mut load, goal);
            loads.model.hosts.push(load);
            loads.hosts.push(measured.id);
        }
        loads
    }

    fn add_vms(
        &mut self,
        draft: &DraftPlan<'_>,
        id: HostId,
        host: &mut HostLoad,
        goal: RebalanceGoal,
    ) {
        let PlanInputs { at, forecasts, .. } = draft.inputs;
        let (mut hourly_peaks, mut has_memory_use, mut total_gib) = ([0.0; 24], true, 0.0);
        for vm in draft.state.vms_on(id).filter(|vm| vm.destination() == Some(id)) {
            let is_active = vm.status.target == TargetState::Running;
            let forecast = forecasts.vm(vm.meta.id).filter(|_| is_active);
            let demand = demand(vm, forecast, forecasts, goal);
            let (memory, disk) = transfer_sizes(&draft.state, vm);
            let transfer_gib = gib(memory + disk);
            host.load = from_fn(|at| host.load[at] + demand[at]);
            host.vms += 1;
            total_gib += transfer_gib;
            if let Some(forecast) = forecast {
                has_memory_use &= forecast.memory_max_mib.is_some();
                for (sum, hour) in hourly_peaks.iter_mut().zip(0..) {
                    *sum += cores(forecast.daily.peak_milli(hour));
                }
            }
            if (forecast.is_some() || !is_active) && is_movable(&draft.state, vm, at) {
                let usage = vm.usage();
                let reserved = [f64::from(usage.cpus.0), gib(usage.memory)];
                host.movable.push(self.vms.len());
                self.vms.push(vm.meta.id);
                self.model.vms.push(VmLoad {
                    host: self.hosts.len(),
                    demand,
                    reserved,
                    transfer_gib,
                });
            }
        }
        let peak = |vm: &usize| self.model.vms[*vm].demand[CPU_PEAK];
        host.movable.sort_by(|a, b| peak(b).total_cmp(&peak(a)));
        host.mean_transfer_gib = (total_gib / host.vms.max(1) as f64).max(f64::EPSILON);
        // Peaks at different times of the day do not add up.
        let peaks_coincide = hourly_peaks.iter().any(|sum| *sum > host.capacity[CPU_PEAK]);
        let is_idle = host.load[CPU_RECENT] < IDLE_UTILIZATION * host.capacity[CPU_RECENT];
        host.may_trigger = [true, peaks_coincide && !is_idle, has_memory_use];
    }
}

fn empty_host(host: &Host, measured: &MeasuredHost, site: usize) -> HostLoad {
    let (capacity, allocated) = (host.capacity(), &host.status.allocated);
    let physical = host.status.inventory.as_ref().map_or(capacity.memory, |it| it.capacity.memory);
    // Without overcommit, VMs cannot contend for memory.
    let memory = if capacity.memory > physical { gib(physical) } else { f64::INFINITY };
    HostLoad {
        capacity: [measured.cores, measured.cores, memory.max(f64::EPSILON)],
        free: [
            f64::from(capacity.cpus.0.saturating_sub(allocated.cpus.0)),
            gib(capacity.memory.saturating_sub(allocated.memory)),
        ],
        reservable_gib: gib(capacity.memory).max(f64::EPSILON),
        site,
        accepts_vms: measured.is_complete,
        ..HostLoad::default()
    }
}

/// The load that `vm` adds to its host. Without a `forecast`, it is off or has no metrics.
fn demand(
    vm: &Vm,
    forecast: Option<&VmForecast>,
    all: &Forecasts,
    goal: RebalanceGoal,
) -> LoadVector {
    let recent = forecast.map(|it| it.recent).unwrap_or_default();
    let peak = match forecast {
        // Consolidation removes spare capacity, so an uncertain peak tends to the VM's size.
        Some(_) if goal == RebalanceGoal::Consolidate => all.demand(vm),
        Some(forecast) if forecast.history >= PEAK_HISTORY_MIN => forecast.peak,
        _ => recent,
    };
    let memory = if goal == RebalanceGoal::Consolidate { peak } else { recent }.memory_mib;
    let memory = ByteCount::mib(memory.into()).min(vm.usage().memory);
    let cpu = |milli| if vm.spec.dedicated.cpus { 0.0 } else { cores(milli) };
    [cpu(recent.cpu_milli), cpu(peak.cpu_milli.max(recent.cpu_milli)), gib(memory)]
}

fn cores(milli: u32) -> f64 {
    f64::from(milli) / 1_000.0
}

fn gib(bytes: ByteCount) -> f64 {
    bytes.0 as f64 / ByteCount::gib(1).0 as f64
}
