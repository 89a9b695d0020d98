//! Feeds the forecaster from the metric history while this member is the leader.
//!
//! Each VM's history is read once per term; after that, only its newest step is.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use novacron_controlplane_core::State;
use novacron_controlplane_core::forecast::{Forecaster, HISTORY_STEPS, active_vms};
use novacron_controlplane_core::resources::vm::Vm;
use novacron_protocol::wire::telemetry::TimeSpan;
use novacron_protocol::{Millis, Timestamp, VmId};
use novacron_tsdb::query::QueryError;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{LeaderTask, TaskRuns};
use crate::cluster::ClusterHandle;
use crate::telemetry::Telemetry;
use crate::telemetry::query::QueryService;
use crate::telemetry::usage::{UsageRequest, UsageResponse};
use crate::threads::run_blocking;

/// The longest wait after the end of a step for its samples to arrive.
const DELAY_MS_MAX: u64 = 20_000;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Bounds the work of one request, as VMs times steps.
const REQUEST_STEPS_MAX: u64 = 50_000;
/// Maximum number of VMs, or else hosts, in one request.
const REQUEST_OBJECTS_MAX: usize = 1_000;

/// The background task for forecasts.
#[derive(Debug)]
pub struct ForecastService {
    pub telemetry: Telemetry,
    pub queries: QueryService,
    /// The length of one sample. Must not be zero.
    pub step: Millis,
}

/// The models of one term, and how far each VM's history has been read.
struct TermModels {
    step: Millis,
    forecaster: Forecaster,
    read_through: BTreeMap<VmId, Timestamp>,
}

impl LeaderTask for ForecastService {
    const NAME: &str = "forecasts";

    fn cluster(&self) -> &ClusterHandle {
        &self.telemetry.cluster
    }

    /// Publishes forecasts after each step. Returns if the clock goes back, to start over.
    async fn lead(&self, runs: &TaskRuns) {
        let step = self.step;
        let models =
            TermModels { step, forecaster: Forecaster::new(step), read_through: BTreeMap::new() };
        let models = Arc::new(Mutex::new(models));
        let delayed_ms = || self.telemetry.now().0.saturating_sub(DELAY_MS_MAX.min(step.0 / 2));
        let mut previous = Timestamp(0);
        loop {
            let through = Timestamp(delayed_ms() / step.0 * step.0);
            if through < previous {
                return;
            }
            previous = through;
            let result = self.update(&models, through).await;
            let (models, telemetry) = (Arc::clone(&models), self.telemetry.clone());
            run_blocking(move || {
                telemetry.set_forecasts(models.lock().forecaster.forecasts(telemetry.now()));
            })
            .await;
            let pause_ms = (through.0 + step.0).saturating_sub(delayed_ms()).min(step.0);
            let mut pause = Duration::from_millis(pause_ms + 1);
            if let Err(error) = &result {
                tracing::debug!(%error, "cannot update forecasts");
                pause = pause.min(RETRY_INTERVAL);
            }
            runs.record(result);
            sleep(pause).await;
        }
    }
}

impl ForecastService {
    /// Learns the history up to `through`. What takes longer than a step is left for the next call.
    async fn update(
        &self,
        models: &Arc<Mutex<TermModels>>,
        through: Timestamp,
    ) -> Result<(), QueryError> {
        let deadline = Instant::now() + Duration::from_millis(self.step.0);
        let handles = || (Arc::clone(models), self.telemetry.cluster.state());
        let (models, state) = handles();
        for request in run_blocking(move || models.lock().requests(&state, through)).await {
            let started = Instant::now();
            if started > deadline {
                break;
            }
            let response = self.queries.usage(&request).await?;
            let (models, state) = handles();
            run_blocking(move || models.lock().learn(&state, &request, &response)).await;
            // Leave at least half of a CPU to other work while a large history is read.
            sleep(started.elapsed()).await;
        }
        Ok(())
    }
}

impl TermModels {
    /// Forgets deleted VMs and lists the unread history, shortest first. The VMs of disconnected
    /// hosts wait until their samples can arrive.
    fn requests(&mut self, state: &State, through: Timestamp) -> Vec<UsageRequest> {
        self.forecaster.prune(state);
        self.read_through.retain(|vm, _| state.vm(*vm).is_some());
        let step = self.step;
        let before = |steps: u32| Timestamp(through.0.saturating_sub(u64::from(steps) * step.0));
        let request = |after| UsageRequest {
            span: TimeSpan { after, through },
            step,
            hosts: BTreeSet::new(),
            vms: BTreeSet::new(),
        };
        let hosts = state.hosts().filter(|host| host.is_connected());
        let hosts: Vec<_> = hosts.map(|host| host.meta.id).collect();
        let mut requests = Vec::new();
        for hosts in hosts.chunks(REQUEST_OBJECTS_MAX) {
            let hosts = hosts.iter().copied().collect();
            requests.push(UsageRequest { hosts, ..request(before(1)) });
        }
        let mut unread = BTreeMap::<Timestamp, Vec<&Vm>>::new();
        for vm in hosts.iter().flat_map(|host| active_vms(state, *host)) {
            let read = self.read_through.get(&vm.meta.id).copied().unwrap_or_default();
            unread.entry(read.max(before(HISTORY_STEPS))).or_default().push(vm);
        }
        for (&after, vms) in unread.range(..through).rev() {
            let steps = (through.0 - after.0).div_ceil(step.0);
            for vms in vms.chunks(REQUEST_OBJECTS_MAX.min((REQUEST_STEPS_MAX / steps) as usize)) {
                let mut request = request(after);
                for Vm { meta, status, .. } in vms.iter().copied() {
                    request.vms.insert(meta.id);
                    request.hosts.extend(status.host);
                    request.hosts.extend(status.migration.as_ref().map(|it| it.peer));
                    // A VM rarely moves more than once per step.
                    request.hosts.extend(status.former_hosts.iter().rev().take(steps as usize));
                }
                requests.push(request);
            }
        }
        requests
    }

    fn learn(&mut self, state: &State, request: &UsageRequest, response: &UsageResponse) {
        for &(host, sample) in &response.hosts {
            self.forecaster.observe_host(host, sample);
        }
        for vm in request.vms.iter().filter_map(|id| state.vm(*id)) {
            for sample in response.samples(vm.meta.id, self.step) {
                self.forecaster.observe(vm, sample);
            }
            self.read_through.insert(vm.meta.id, request.span.through);
        }
    }
}
