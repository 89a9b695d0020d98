//! Stores the member's own health as series, for queries and alert rules.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use novacron_controlplane_core::forecast::trend::cluster_usage;
use novacron_protocol::metrics::alert::ReceiverSpec;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::MetricKind::{Counter, Gauge};
use novacron_protocol::wire::telemetry::{
    Batch, BatchBuilder, MISSING, Metric, SeriesKey, Tier, TimeSpan,
};
use novacron_protocol::{ClusterId, Name, Timestamp};

use super::requests::RequestCounts;
use super::sender::ReceiverStats;
use crate::telemetry::Telemetry;
use crate::threads::run_blocking;

const INTERVAL_MS: u64 = 10_000;
/// Time for another member to send its digests.
const DIGESTS_TIMEOUT: Duration = Duration::from_secs(2);

/// Produces the `novacron_member_*` series.
#[derive(Clone)]
pub(super) struct MemberSampler {
    pub(super) telemetry: Telemetry,
    pub(super) receivers: Vec<Arc<ReceiverStats>>,
    pub(super) requests: Arc<RequestCounts>,
    /// A directory on the file system whose free space is reported.
    pub(super) data_dir: PathBuf,
    pub(super) reaches_cluster: Arc<dyn Fn(ClusterId) -> bool + Send + Sync>,
}

impl MemberSampler {
    /// Stores one row every 10 seconds.
    pub(super) async fn run(self) {
        let own = self.telemetry.own();
        loop {
            let now = self.telemetry.now();
            let wait_ms = INTERVAL_MS - now.0 % INTERVAL_MS;
            tokio::time::sleep(Duration::from_millis(wait_ms)).await;
            let diverged = self.compare_states().await;
            // A row covers the time since the newest stored row. Before this member has fetched
            // what it lacks, that would hide the rows that only the other owner has.
            if !self.telemetry.is_ready() {
                continue;
            }
            let (this, source) = (self.clone(), Peer::Member(own));
            let through = Timestamp(now.0 + wait_ms);
            let row = run_blocking(move || this.sample(source, through, &diverged)).await;
            if let Some(row) = row
                && let Err(error) = self.telemetry.ingest(source, row).await
            {
                tracing::warn!(%error, "cannot store this member's metrics");
            }
        }
    }

    /// Lists the members with which this one can compare its state, and whether theirs differs.
    async fn compare_states(&self) -> Vec<(Name, bool)> {
        let cluster = self.telemetry.cluster.clone();
        run_blocking(move || cluster.raft_metrics().digests.update()).await;
        let state = self.telemetry.cluster.state();
        let comparisons = Vec::from_iter(state.members().map(|member| async move {
            let session = self.telemetry.peers.session(Peer::Member(member.meta.id))?;
            let request = CallRequest::StateDigests;
            let call = session.call_within(TrafficClass::Command, &request, DIGESTS_TIMEOUT);
            let Ok((CallResponse::StateDigests(theirs), _)) = call.await else { return None };
            let own = &self.telemetry.cluster.raft_metrics().digests;
            Some((member.meta.name.clone(), own.differ_from(&theirs)?))
        }));
        join_all(comparisons).await.into_iter().flatten().collect()
    }

    /// Builds the row for time `through`. Returns `None` if the clock is behind the stored rows.
    fn sample(&self, source: Peer, through: Timestamp, diverged: &[(Name, bool)]) -> Option<Batch> {
        let mut row = BatchBuilder::default();
        let mut push = |name: &str, labels: &[(&str, &str)], value: u64| {
            let kind = if name.ends_with("_total") { Counter } else { Gauge };
            let metric = Metric::new(&format!("novacron_member_{name}"), labels, kind, 0);
            let key = SeriesKey { metric: metric.expect("member metrics are valid"), vm: None };
            row.push(key, i64::try_from(value).unwrap_or(MISSING));
        };
        for (class, count) in self.requests.iter() {
            push("requests_total", &[("status", format!("{class}xx").as_str())], count);
        }
        push("slow_requests_total", &[], self.requests.slow());
        push(
            "leader_changes_total",
            &[],
            self.telemetry.cluster.raft_metrics().leader_changes.get(),
        );
        if let Some(bytes) = avail_bytes(&self.data_dir) {
            push("disk_avail_bytes", &[], bytes);
        }
        for receiver in &self.receivers {
            let lag_s = receiver.lag_s.get().unsigned_abs();
            push("export_lag_seconds", &[("receiver", receiver.name.as_str())], lag_s);
        }
        for (reason, count) in error_counts(&self.telemetry, &self.receivers) {
            push("telemetry_errors_total", &[("reason", reason)], count);
        }
        let state = self.telemetry.cluster.state();
        for peer in state.members().filter(|it| it.meta.id != self.telemetry.own()) {
            let is_up = self.telemetry.peers.session(Peer::Member(peer.meta.id)).is_some();
            push("peer_up", &[("peer", peer.meta.name.as_str())], u64::from(is_up));
        }
        for (peer, differs) in diverged {
            push("state_diverged", &[("peer", peer.as_str())], u64::from(*differs));
        }
        for receiver in state.store::<ReceiverSpec>().iter() {
            let is_up = state.alert_outbox(receiver.meta.id).is_none_or(|it| it.error.is_none());
            push("receiver_up", &[("receiver", receiver.meta.name.as_str())], u64::from(is_up));
        }
        for peer in state.peer_clusters() {
            let is_up = (self.reaches_cluster)(peer.meta.id);
            push("peer_cluster_up", &[("peer_cluster", peer.meta.name.as_str())], u64::from(is_up));
        }
        for plan in state.recovery_plans() {
            // The label `project` is reserved for the series of VMs.
            let name = format!("{}/{}", plan.meta.project, plan.meta.name);
            let is_healthy = state.is_plan_healthy(plan, through);
            push("recovery_plan_healthy", &[("plan", &name)], u64::from(is_healthy));
        }
        for vm in state.moves_in_doubt().into_iter().filter_map(|vm| state.vm(vm)) {
            let name = format!("{}/{}", vm.meta.project, vm.meta.name);
            push("migration_in_doubt", &[("migration", &name)], 1);
        }
        if self.telemetry.cluster.status().ready {
            for usage in cluster_usage(&state, &self.telemetry.forecasts()) {
                let resource = usage.resource.to_string();
                push("cluster_used", &[("resource", &resource)], usage.used.round() as u64);
            }
        }
        let stored = self.telemetry.store.coverage(source, Tier::Raw);
        // Later spans come from a clock that was ahead.
        let previous = stored.spans().iter().rfind(|it| it.after < through).map(|it| it.through);
        row.finish(TimeSpan::of_row(previous, through, INTERVAL_MS)).ok()
    }
}

/// Returns how often this member has lost or refused samples, by reason.
pub(crate) fn error_counts(
    telemetry: &Telemetry,
    receivers: &[Arc<ReceiverStats>],
) -> Vec<(&'static str, u64)> {
    let stats = telemetry.store.stats();
    let mut counts = telemetry.errors();
    counts.extend([
        ("rejected-samples", stats.rejected_samples),
        ("corrupt-blocks", stats.corrupt_blocks),
        ("evicted-blocks", stats.evicted_blocks),
        ("export-dropped", receivers.iter().map(|it| it.dropped_samples.get()).sum()),
    ]);
    counts
}

pub(super) fn avail_bytes(dir: &Path) -> Option<u64> {
    rustix::fs::statvfs(dir).ok().map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}
