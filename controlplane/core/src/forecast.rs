//! Forecasts of the CPU and memory demand of VMs and hosts.
//!
//! The leader feeds one [`UsageSample`] per VM and step to a [`Forecaster`], and publishes
//! [`Forecasts`] after each step. Models are keyed by VM, so they follow a migration. They are not
//! part of the replicated state: a new leader rebuilds them from the metric history.

pub mod advice;
mod model;
mod profile;
mod sketch;
pub mod trend;

use std::collections::BTreeMap;
use std::sync::Arc;

use bincode::{Decode, Encode};
use novacron_protocol::vm::TargetState;
use novacron_protocol::{HostId, Millis, Timestamp, VmId};

pub use self::model::{Load, UsageModel, UsageSample, VmForecast};
pub use self::profile::DailyProfile;
pub use self::sketch::HISTORY_STEPS;
use crate::resources::vm::Vm;
use crate::state::State;

/// The default length of a sample.
pub const STEP_DEFAULT: Millis = Millis(300_000);

/// Returns the most that `vm` can use: all its vCPUs and memory.
pub fn reservation(vm: &Vm) -> Load {
    let memory = vm.spec.memory.max(vm.status.held_memory);
    Load {
        cpu_milli: vm.spec.cpus.0.max(vm.status.held_vcpus).saturating_mul(1_000),
        memory_mib: u32::try_from(memory.0 >> 20).unwrap_or(u32::MAX),
    }
}

/// The CPU use of a whole host in one step, including processes other than VMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct HostSample {
    /// The end of the step.
    pub at: Timestamp,
    /// Online logical CPUs, without overcommit.
    pub cpus: u32,
    /// Mean busy time, in thousandths of a CPU.
    pub cpu_milli: u32,
}

/// The summed forecasts of the VMs that should run on a host. A VM without a forecast counts with
/// its reservation in every sum.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostForecast {
    /// The sum of [`Forecasts::demand`].
    pub demand: Load,
    pub recent: Load,
    pub mean: Load,
    pub peak: Load,
    pub vms: u32,
    /// How many of `vms` have a forecast.
    pub forecast_vms: u32,
    /// The mean confidence of the VMs, weighted by their vCPUs.
    pub confidence_permille: u32,
}

/// The forecasts of one step. Cloning is O(1). The default value has no forecasts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Forecasts {
    at: Timestamp,
    step: Millis,
    vms: Arc<BTreeMap<VmId, VmForecast>>,
    hosts: Arc<BTreeMap<HostId, HostSample>>,
}

impl Forecasts {
    /// When the forecasts were made. It changes whenever they do.
    pub fn at(&self) -> Timestamp {
        self.at
    }

    /// The length of one sample.
    pub fn step(&self) -> Millis {
        self.step
    }

    /// Whether the forecasts are recent enough to be used at `now`.
    pub fn is_current(&self, now: Timestamp) -> bool {
        model::is_fresh(self.at, now, self.step)
    }

    /// The number of VMs that have a forecast.
    pub fn len(&self) -> usize {
        self.vms.len()
    }

    pub fn is_empty(&self) -> bool {
        self.vms.is_empty()
    }

    /// Returns `None` if the VM's latest metrics are missing, stale or implausible.
    pub fn vm(&self, id: VmId) -> Option<&VmForecast> {
        self.vms.get(&id)
    }

    /// Returns `None` if the host's latest metrics are missing, stale or implausible.
    pub fn host_sample(&self, id: HostId) -> Option<&HostSample> {
        self.hosts.get(&id)
    }

    /// Returns the load to plan for: the VM's peak at full confidence, its reservation without a
    /// forecast, and a linear interpolation in between.
    pub fn demand(&self, vm: &Vm) -> Load {
        let reserved = reservation(vm);
        self.vm(vm.meta.id).map_or(reserved, |forecast| forecast.demand(reserved))
    }

    /// Sums the forecasts of [`active_vms`], in time proportional to their number.
    pub fn host(&self, state: &State, host: HostId) -> HostForecast {
        self.sum(active_vms(state, host))
    }

    /// Returns the forecast of a host that runs `vms`.
    pub fn sum<'a>(&self, vms: impl Iterator<Item = &'a Vm>) -> HostForecast {
        let mut sum = HostForecast::default();
        let (mut weights, mut confidence) = (0_u64, 0_u64);
        for vm in vms {
            let (reserved, forecast) = (reservation(vm), self.vm(vm.meta.id));
            sum.demand += forecast.map_or(reserved, |it| it.demand(reserved));
            sum.recent += forecast.map_or(reserved, |it| it.recent);
            sum.mean += forecast.map_or(reserved, |it| it.mean);
            sum.peak += forecast.map_or(reserved, |it| it.peak);
            sum.vms += 1;
            sum.forecast_vms += u32::from(forecast.is_some());
            let weight = u64::from(reserved.cpu_milli);
            weights += weight;
            confidence += weight * u64::from(forecast.map_or(0, |it| it.confidence_permille));
        }
        HostForecast { confidence_permille: (confidence / weights.max(1)) as u32, ..sum }
    }
}

/// The VMs that should run on `host`. A migrating VM counts at its destination.
pub fn active_vms(state: &State, host: HostId) -> impl Iterator<Item = &Vm> {
    let vms = state.vms_on(host);
    vms.filter(move |vm| vm.status.target == TargetState::Running && vm.destination() == Some(host))
}

/// Learns a [`UsageModel`] for each VM.
#[derive(Debug, Clone)]
pub struct Forecaster {
    step: Millis,
    vms: BTreeMap<VmId, Box<UsageModel>>,
    hosts: BTreeMap<HostId, HostSample>,
}

impl Forecaster {
    /// Creates a forecaster for samples that are `step` apart.
    pub fn new(step: Millis) -> Self {
        Self { step, vms: BTreeMap::new(), hosts: BTreeMap::new() }
    }

    /// Learns from the next sample of `vm`. See [`UsageModel::observe`].
    pub fn observe(&mut self, vm: &Vm, sample: UsageSample) {
        let model =
            self.vms.entry(vm.meta.id).or_insert_with(|| Box::new(UsageModel::new(self.step)));
        model.observe(reservation(vm), sample);
    }

    /// Records the latest sample of a host.
    pub fn observe_host(&mut self, host: HostId, sample: HostSample) {
        self.hosts.insert(host, sample);
    }

    /// Forgets the VMs and hosts that are no longer in `state`.
    pub fn prune(&mut self, state: &State) {
        self.vms.retain(|id, _| state.vm(*id).is_some());
        self.hosts.retain(|id, _| state.host(*id).is_some());
    }

    /// Computes the forecasts of all VMs whose metrics are usable at `now`.
    pub fn forecasts(&self, now: Timestamp) -> Forecasts {
        let vms = self.vms.iter().filter_map(|(id, model)| Some((*id, model.forecast(now)?)));
        let hosts = self.hosts.iter().map(|(id, sample)| (*id, *sample)).filter(|(_, sample)| {
            model::is_fresh(sample.at, now, self.step)
                && model::is_plausible(sample.cpu_milli, sample.cpus.saturating_mul(1_000))
        });
        let (vms, hosts) = (Arc::new(vms.collect()), Arc::new(hosts.collect()));
        Forecasts { at: now, step: self.step, vms, hosts }
    }
}
