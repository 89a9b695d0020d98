//! Runs the instance group controller, with its metric queries and health probes, on the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use novacron_controlplane_core::controllers::group::{GroupController, HealthProbe, ProbeResult};
use novacron_controlplane_core::{Command, Envelope};
use novacron_daemon::Clock;
use novacron_protocol::group::{GROUP_LABEL, InstanceGroupSpec, ScalingMetric};
use novacron_protocol::metrics::query::{LabelMatcher, QueryRange, SeriesQuery, WindowFunction};
use novacron_protocol::vm::guest_access::{GuestBytes, GuestCommand, GuestRequest, GuestResponse};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{HostId, Name, UtcTime, VmId};
use tokio::sync::{Mutex, MutexGuard};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::{LeaderTask, TaskRuns};
use crate::cluster::{ClusterError, ClusterHandle};
use crate::peers::PeerSessions;
use crate::telemetry::query::{QueryScope, QueryService};

const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);
const AUTOSCALE_INTERVAL: Duration = Duration::from_secs(10);
/// The load of an instance is its mean over this time.
const LOAD_WINDOW_MS: u64 = 60_000;
/// Time that a health check command may run.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time after which a probe has no result, because the host has not responded.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const PROPOSALS_MAX: usize = 64;

/// The background task for instance groups.
#[derive(Debug, Clone)]
pub struct GroupService {
    pub cluster: ClusterHandle,
    pub peers: PeerSessions,
    pub queries: QueryService,
    pub clock: Clock,
}

impl LeaderTask for GroupService {
    const NAME: &str = "instance-groups";

    fn cluster(&self) -> &ClusterHandle {
        &self.cluster
    }

    async fn lead(&self, runs: &TaskRuns) {
        let mut controller = GroupController::default();
        let (mut probes, mut queries) = (JoinSet::new(), JoinSet::new());
        let mut hosts: BTreeMap<HostId, Arc<Mutex<()>>> = BTreeMap::new();
        let mut projects: BTreeMap<(HostId, Name), Arc<Mutex<()>>> = BTreeMap::new();
        loop {
            if queries.is_empty() {
                queries.spawn(self.clone().next_load());
            }
            hosts.retain(|_, lock| Arc::strong_count(lock) > 1);
            projects.retain(|_, lock| Arc::strong_count(lock) > 1);
            for probe in controller.take_probes() {
                let peers = self.peers.clone();
                let key = (probe.host, probe.project.clone());
                let queue = ProbeQueue {
                    project: Arc::clone(projects.entry(key).or_default()),
                    host: Arc::clone(hosts.entry(probe.host).or_default()),
                };
                probes.spawn(async move {
                    let result = run_probe(&peers, &queue, &probe).await;
                    (probe, result)
                });
            }
            sleep(RECONCILE_INTERVAL).await;
            let (now, state) = (self.clock.now(), self.cluster.state());
            while let Some(Ok((probe, result))) = probes.try_join_next() {
                controller.handle_probe(now, &probe, result);
            }
            let mut commands = Vec::new();
            if let Some(load) = queries.try_join_next() {
                let load = load.unwrap_or_default();
                commands = controller
                    .autoscale(now, &state, |metric, vm| load.get(&(metric, vm.meta.id)).copied());
            }
            commands.extend(controller.reconcile(now, &state));
            let proposals =
                futures_util::stream::iter(commands).map(|command| self.propose(command));
            let results: Vec<_> = proposals.buffer_unordered(PROPOSALS_MAX).collect().await;
            runs.record(results.into_iter().collect::<Result<(), _>>());
        }
    }
}

impl GroupService {
    /// Proposes a command. After a failure, the controller returns it again if it is still needed.
    async fn propose(&self, command: Command) -> Result<(), ClusterError> {
        self.cluster.propose(Envelope::system(self.clock.timestamp(), command)).await.map(drop)
    }

    /// Waits for the next evaluation, then reads the metrics on which any group scales.
    async fn next_load(self) -> BTreeMap<(ScalingMetric, VmId), f64> {
        sleep(AUTOSCALE_INTERVAL).await;
        let (state, at) = (self.cluster.state(), UtcTime(self.queries.now()));
        let metrics: BTreeSet<_> = (state.store::<InstanceGroupSpec>().iter())
            .filter_map(|group| Some(group.spec.autoscale?.metric))
            .collect();
        let range = QueryRange { start: at, end: at, step_ms: None };
        let mut load = BTreeMap::new();
        for metric in metrics {
            match self.queries.run(&load_query(metric), &range, &QueryScope::All).await {
                Ok(result) => load.extend(result.series.iter().filter_map(|series| {
                    let vm = state.vm(series.labels.get("vm_id")?.parse().ok()?)?;
                    // After a migration, the window also holds samples from the source.
                    let host = state.host_of(vm)?.meta.name.as_str();
                    let value = (*series.values.last()?)?;
                    (series.labels.get("host")? == host).then_some(((metric, vm.meta.id), value))
                })),
                Err(error) => tracing::warn!(%metric, %error, "cannot read the load of groups"),
            }
        }
        load
    }
}

fn load_query(metric: ScalingMetric) -> SeriesQuery {
    use WindowFunction::{Mean, Rate};
    let (name, function) = match metric {
        ScalingMetric::Cpu => ("novacron_vm_cpu_seconds_total", Rate),
        ScalingMetric::Memory => ("novacron_vm_memory_used_bytes", Mean),
        ScalingMetric::NetworkReceive => ("novacron_vm_network_receive_bytes_total", Rate),
        ScalingMetric::NetworkTransmit => ("novacron_vm_network_transmit_bytes_total", Rate),
    };
    let in_no_group = LabelMatcher::is(&format!("label_{GROUP_LABEL}"), "");
    SeriesQuery {
        matchers: vec![LabelMatcher { negate: true, ..in_no_group }],
        window_ms: Some(LOAD_WINDOW_MS),
        group_by: vec!["vm_id".to_owned(), "host".to_owned()],
        ..SeriesQuery::new(name, function)
    }
}

/// Orders the calls of one project's probes on one host.
///
/// A host gets one call at a time, so that hung guests cannot occupy all of its agent's slots for
/// guest calls. Only one call per project waits for the host's FIFO lock, so projects are served
/// round-robin, however many of their guests hang.
struct ProbeQueue {
    project: Arc<Mutex<()>>,
    host: Arc<Mutex<()>>,
}

impl ProbeQueue {
    async fn lock(&self) -> (MutexGuard<'_, ()>, MutexGuard<'_, ()>) {
        let project = self.project.lock().await;
        (self.host.lock().await, project)
    }
}

/// Runs a health check command through the guest agent, and waits for its exit.
async fn run_probe(peers: &PeerSessions, queue: &ProbeQueue, probe: &HealthProbe) -> ProbeResult {
    let Some((program, args)) = probe.command.split_first() else { return ProbeResult::Unknown };
    let (program, args, stdin) = (program.clone(), args.to_vec(), GuestBytes::default());
    let mut request = GuestRequest::Exec(GuestCommand { program, args, stdin });
    let mut deadline = None;
    loop {
        // Only a poll that is sent after the deadline proves a timeout, however slow the link is.
        let is_last = deadline.is_some_and(|deadline| Instant::now() >= deadline);
        let call = CallRequest::GuestAccess { vm: probe.vm, request };
        let guard = queue.lock().await;
        let response = peers.call(Peer::Host(probe.host), TrafficClass::Console, &call);
        let Ok(response) = timeout(CALL_TIMEOUT, response).await else {
            return ProbeResult::Unknown;
        };
        drop(guard);
        let process = match response {
            Ok((CallResponse::GuestAccess(GuestResponse::Process(process)), _)) => process,
            Ok((CallResponse::Rejected(CallRejection::Rejected(_)), _)) => {
                return ProbeResult::NotRun;
            }
            _ => return ProbeResult::Unknown,
        };
        match process.exit_code {
            Some(code) => return ProbeResult::Exited(code),
            None if is_last => return ProbeResult::TimedOut,
            None => request = GuestRequest::Poll { pid: process.pid },
        }
        deadline.get_or_insert_with(|| Instant::now() + COMMAND_TIMEOUT);
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn probe_does_not_wait_for_the_backlog_of_another_project() {
        let busy = ProbeQueue { project: Arc::default(), host: Arc::default() };
        let other = ProbeQueue { project: Arc::default(), host: Arc::clone(&busy.host) };
        let running = busy.lock().now_or_never().unwrap();
        let (mut earlier, mut later) = (Box::pin(busy.lock()), Box::pin(other.lock()));
        assert!(earlier.as_mut().now_or_never().is_none());
        assert!(later.as_mut().now_or_never().is_none());
        drop(running);
        assert!(earlier.as_mut().now_or_never().is_none());
        assert!(later.as_mut().now_or_never().is_some());
    }
}
