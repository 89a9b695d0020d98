//! Adds measured CPU and memory use to the overview.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use novacron_api::cluster::overview::{BusyVm, Overview, OverviewUsage};
use novacron_controlplane_core::State;
use novacron_protocol::metrics::query::WindowFunction::{Last, Rate};
use novacron_protocol::metrics::query::{
    Aggregation, LabelMatcher, QueryRange, QueryResult, ResultSeries, SeriesQuery,
};
use novacron_protocol::{Timestamp, UtcTime};
use tokio::time::{Instant, timeout_at};

use crate::api::request::RequestContext;
use crate::api::v1::{metrics, view};
use crate::telemetry::query::{QueryOrigin, QueryScope, QueryService};

/// Time for all queries together, so that slow metrics cannot hold back the list of problems.
const TIMEOUT: Duration = Duration::from_secs(2);
const WINDOW_MS: u64 = 60_000;
const STEP_MS: u64 = 30_000;
const HISTORY_MS: u64 = 15 * 60_000;
const BUSIEST_MAX: u32 = 8;

/// Fills in the hosts' load, the busiest VMs and the history. The cheapest queries run first.
pub(super) async fn add(
    ctx: &RequestContext,
    state: &State,
    all_projects: bool,
    overview: &mut Overview,
) {
    let mut reader = UsageReader {
        queries: &ctx.api.queries,
        origin: metrics::origin_of(ctx, state),
        scope: metrics::scope_with_sites(ctx, state, all_projects),
        now: ctx.api.telemetry.now(),
        deadline: Instant::now() + TIMEOUT,
        warnings: BTreeSet::new(),
    };
    if !overview.hosts.is_empty() {
        let mut busy = SeriesQuery::new("novacron_host_cpu_seconds_total", Rate);
        let values = vec!["idle".to_owned(), "iowait".to_owned()];
        busy.matchers.push(LabelMatcher { label: "mode".to_owned(), values, negate: true });
        let cpu = reader.by_host(busy).await;
        let memory =
            reader.by_host(SeriesQuery::new("novacron_host_memory_used_bytes", Last)).await;
        for host in &mut overview.hosts {
            host.cpu_cores = cpu.get(host.name.as_str()).copied();
            host.memory_used_bytes = memory.get(host.name.as_str()).copied();
        }
    }
    if overview.vms.total > 0 {
        let cpu = SeriesQuery::new("novacron_vm_cpu_seconds_total", Rate);
        // A VM that has just migrated has one series on each host.
        let top = SeriesQuery {
            group_by: vec!["vm_id".to_owned()],
            aggregate: Some(Aggregation::Max),
            top: Some(BUSIEST_MAX),
            ..cpu.clone()
        };
        let top = reader.run(top, WINDOW_MS, None).await;
        overview.busiest = top.series.iter().filter_map(|it| busy_vm(state, it)).collect();
        let (times_ms, mut cpu_cores) = reader.history(cpu).await;
        let memory = SeriesQuery::new("novacron_vm_memory_rss_bytes", Last);
        let (_, mut memory_bytes) = reader.history(memory).await;
        cpu_cores.resize(times_ms.len(), None);
        memory_bytes.resize(times_ms.len(), None);
        overview.usage = OverviewUsage { times_ms, cpu_cores, memory_bytes };
    }
    overview.warnings = reader.warnings.into_iter().collect();
}

fn busy_vm(state: &State, series: &ResultSeries) -> Option<BusyVm> {
    let vm = state.vm(series.labels.get("vm_id")?.parse().ok()?)?;
    let (project, cpu_cores) = (vm.meta.project.clone(), (*series.values.last()?)?);
    Some(BusyVm { vm: view::vm_ref(vm), project, cpus: vm.spec.cpus, cpu_cores })
}

/// Runs queries until a deadline. A failed query gives an empty result and a warning.
struct UsageReader<'a> {
    queries: &'a QueryService,
    origin: QueryOrigin,
    scope: QueryScope,
    now: Timestamp,
    deadline: Instant,
    warnings: BTreeSet<String>,
}

impl UsageReader<'_> {
    /// Returns the current sum for each host name.
    async fn by_host(&mut self, query: SeriesQuery) -> BTreeMap<String, f64> {
        let query = SeriesQuery { group_by: vec!["host".to_owned()], ..query };
        let series = self.run(query, WINDOW_MS, None).await.series.into_iter();
        series.filter_map(|mut it| it.labels.remove("host").zip(it.values.pop()?)).collect()
    }

    /// Returns the times and values of the sum of all series.
    async fn history(&mut self, query: SeriesQuery) -> (Vec<u64>, Vec<Option<f64>>) {
        let query = SeriesQuery { aggregate: Some(Aggregation::Sum), ..query };
        let mut result = self.run(query, HISTORY_MS, Some(STEP_MS)).await;
        (result.times_ms, result.series.pop().unwrap_or_default().values)
    }

    async fn run(
        &mut self,
        query: SeriesQuery,
        since_ms: u64,
        step_ms: Option<u64>,
    ) -> QueryResult {
        let query = SeriesQuery { window_ms: Some(WINDOW_MS), ..query };
        let start = UtcTime(Timestamp(self.now.0.saturating_sub(since_ms)));
        let range = QueryRange { start, end: UtcTime(self.now), step_ms };
        let running = self.queries.run_from(self.origin.clone(), &query, &range, &self.scope);
        let cause = match timeout_at(self.deadline, running).await {
            Ok(Ok(result)) => {
                self.warnings.extend(result.warnings.iter().cloned());
                return result;
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the query timed out".to_owned(),
        };
        self.warnings.insert(format!("cannot read CPU and memory use: {cause}"));
        QueryResult::default()
    }
}
