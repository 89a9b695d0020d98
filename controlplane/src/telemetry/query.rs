//! Runs queries on all members that store history, and merges their results.

mod forecasts;
mod slots;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bincode::{Decode, Encode};
use futures_util::future::join_all;
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::ResourceId;
use novacron_protocol::encoding::codec;
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::metrics::query::{
    MetricInfo, QueryRange, QueryResult, SeriesLabels, SeriesQuery,
};
use novacron_protocol::wire::call::CallRejection;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{
    MetricKind, SeriesKey, TelemetryRequest, catalog, owners,
};
use novacron_protocol::{MemberId, Name, Timestamp, VmId};
use novacron_tsdb::query::{PartialResult, QueryError, QueryLimit, QueryPlan};
use tokio::time::{sleep, timeout};

use self::slots::QuerySlots;
use super::labels::{series_labels, source_labels};
use super::sync::Telemetry;
use super::usage::UsageRequest;

pub(crate) use self::slots::QueryOrigin;

const SCAN_TIMEOUT: Duration = Duration::from_secs(QueryLimit::Seconds.maximum());
/// Time for another member to queue a scan, run it and send the result.
const CALL_TIMEOUT: Duration = Duration::from_secs(25);
const REACHABILITY_INTERVAL: Duration = Duration::from_millis(250);

/// The series that a query may read.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum QueryScope {
    /// Everything, including the series of deleted VMs.
    All,
    /// The VMs of `projects`, and optionally the hosts' and members' own series.
    Limited { projects: Vec<Name>, hosts: bool, members: bool, sites: SiteScope },
}

/// The further series that roles in sites let a query read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct SiteScope {
    /// The sites whose hosts' own series are included.
    pub(crate) hosts: Vec<Name>,
    /// The sites whose VMs are included.
    pub(crate) vms: Vec<Name>,
    /// Limits those VMs to one project.
    pub(crate) project: Option<Name>,
}

impl SiteScope {
    fn includes(&self, state: &State, source: Peer, key: &SeriesKey) -> bool {
        let Peer::Host(host) = source else { return false };
        let is_in = |sites: &[Name], object: ResourceId| {
            sites.iter().any(|site| state.site_of_object(object) == Some(site.as_str()))
        };
        let Some(vm) = key.vm else { return is_in(&self.hosts, ResourceId::Host(host)) };
        // A series names its host, so a VM's history in another site stays hidden.
        is_in(&self.vms, ResourceId::Host(host))
            && is_in(&self.vms, ResourceId::Vm(vm))
            && self
                .project
                .as_ref()
                .is_none_or(|it| state.project_of(ResourceId::Vm(vm)) == Some(it))
    }
}

impl QueryScope {
    /// Returns the visible labels of a series, or `None` if it is outside the scope.
    fn labels(&self, state: &State, source: Peer, key: &SeriesKey) -> Option<SeriesLabels> {
        let Self::Limited { projects, hosts, members, sites } = self else {
            return Some(series_labels(state, source, key));
        };
        if sites.includes(state, source, key) {
            return Some(series_labels(state, source, key));
        }
        let is_visible = match (key.vm, source) {
            (Some(vm), _) => projects.contains(&state.vm(vm)?.meta.project),
            (None, Peer::Host(_)) => *hosts,
            (None, Peer::Member(_)) => *members,
        };
        let mut labels = is_visible.then(|| series_labels(state, source, key))?;
        if !*hosts {
            // The site is one of the host's labels.
            labels.remove("site");
        }
        Some(labels)
    }
}

/// The body of [`TelemetryRequest::Query`].
#[derive(Debug, Encode, Decode)]
enum ReaderRequest {
    /// Answered with a `Result<PartialResult, QueryError>`.
    Scan(Box<ScanRequest>),
    /// Answered with a `Vec<MetricInfo>`.
    Names,
    /// Answered with a `UsageResponse`.
    Usage(UsageRequest),
    /// Answered with an `Option<Forecasts>`, which is `None` if they were made at `known`.
    Forecasts { known: Timestamp },
}

#[derive(Debug, Clone, Encode, Decode)]
struct ScanRequest {
    query: SeriesQuery,
    range: QueryRange,
    scope: QueryScope,
    /// The members that divide the sources among themselves.
    readers: Vec<MemberId>,
    origin: QueryOrigin,
}

/// Stops a blocking scan when the future that waits for it is dropped.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Handle for querying the history of the whole cluster. Cheap to clone.
#[derive(Debug, Clone)]
pub struct QueryService {
    telemetry: Telemetry,
    /// Queries that started on this member.
    queries: QuerySlots,
    /// Scans of this member's store. Sharing slots with `queries` would let members deadlock.
    scans: QuerySlots,
    /// Held while the leader's forecasts are fetched.
    forecast_fetch: Arc<tokio::sync::Mutex<()>>,
}

impl QueryService {
    pub fn new(telemetry: Telemetry) -> Self {
        let (queries, scans) = (QuerySlots::new(), QuerySlots::new());
        Self { telemetry, queries, scans, forecast_fetch: Arc::default() }
    }

    /// Returns the current time on the clock with which samples are stamped.
    pub(crate) fn now(&self) -> Timestamp {
        self.telemetry.now()
    }

    /// Runs a query in the slot that is reserved for alerts.
    ///
    /// # Errors
    /// If the query is invalid, exceeds a limit or waits too long for its turn. Failed members
    /// cause no error, at worst a partial result.
    pub async fn run(
        &self,
        query: &SeriesQuery,
        range: &QueryRange,
        scope: &QueryScope,
    ) -> Result<QueryResult, QueryError> {
        self.run_from(QueryOrigin::Alerts, query, range, scope).await
    }

    /// Lists the metrics that the reachable members store, by name.
    ///
    /// # Errors
    /// [`QueryError::Busy`] if the request waits too long for its turn.
    pub(crate) async fn names(&self, origin: QueryOrigin) -> Result<Vec<MetricInfo>, QueryError> {
        let _permit = self.queries.acquire(&origin).await?;
        let mut others = self.telemetry.readers();
        others.retain(|member| *member != self.telemetry.own());
        let calls = join_all(
            others.into_iter().map(|it| self.call::<Vec<MetricInfo>>(it, ReaderRequest::Names)),
        );
        let mut all = self.local_names().await?;
        let responses = calls.await;
        all.extend(responses.into_iter().filter_map(Result::ok).flatten());
        all.sort_unstable();
        all.dedup_by(|a, b| a.name == b.name);
        Ok(all)
    }

    /// Answers another member's [`TelemetryRequest::Query`].
    ///
    /// # Errors
    /// If the request is malformed. An error of the query itself is part of the response.
    pub async fn serve(&self, request: Vec<u8>) -> Result<Vec<u8>, CallRejection> {
        self.respond(&request).await.map_err(|error| CallRejection::Rejected(error.to_string()))
    }

    async fn respond(&self, request: &[u8]) -> Result<Vec<u8>, QueryError> {
        let request: ReaderRequest =
            codec::decode(request, FRAME_BYTES_MAX).map_err(unavailable)?;
        let request = match request {
            ReaderRequest::Scan(request) => request,
            ReaderRequest::Names => return encode(self.local_names().await?).await,
            ReaderRequest::Usage(request) => {
                let store = Arc::clone(&self.telemetry.store);
                return encode(blocking(move || Ok(request.read(&store))).await?).await;
            }
            ReaderRequest::Forecasts { known } => {
                return encode(Some(self.forecasts()).filter(|it| it.at() != known)).await;
            }
        };
        let result = self.scan_locally(*request).await;
        blocking(move || {
            let bytes = codec::encode(&result).map_err(unavailable)?;
            match QueryLimit::ResponseBytes.check(bytes.len() as u64) {
                Ok(()) => Ok(bytes),
                Err(error) => codec::encode(&Err::<PartialResult, _>(error)).map_err(unavailable),
            }
        })
        .await
    }

    /// Like [`Self::run`], but in a slot that `origin` may use.
    pub(crate) async fn run_from(
        &self,
        origin: QueryOrigin,
        query: &SeriesQuery,
        range: &QueryRange,
        scope: &QueryScope,
    ) -> Result<QueryResult, QueryError> {
        let plan = QueryPlan::new(query.clone(), *range)?;
        let permit = self.queries.acquire(&origin).await?;
        let ready = self.telemetry.readers();
        let readers = if ready.is_empty() { vec![self.telemetry.own()] } else { ready.clone() };
        let mut request = ScanRequest {
            query: query.clone(),
            range: *range,
            scope: scope.clone(),
            readers,
            origin,
        };
        let mut parts = self.gather(&request).await?;

        // Retry once without the readers that failed. A reader with a damaged file is only dropped
        // if the others hold all sources.
        let intact = parts.iter().filter(|(_, part)| part.read_error().is_none());
        let mut working: Vec<MemberId> = intact.map(|(member, _)| *member).collect();
        if !self.covers_all_sources(&working) {
            working = parts.iter().map(|(member, _)| *member).collect();
        }
        if working != request.readers {
            request.readers = working;
            parts.clear();
            parts = self.gather(&request).await?;
        }
        let is_complete = !ready.is_empty()
            && parts.len() == request.readers.len()
            && self.covers_all_sources(&request.readers);

        let mut result = blocking(move || {
            let _permit = permit;
            plan.merge(parts.into_iter().map(|(_, part)| part).collect())
        })
        .await?;
        if !is_complete {
            result.partial = true;
            result
                .warnings
                .push("some history is on members that are unreachable or starting".to_owned());
        }
        Ok(result)
    }

    /// Whether every host and member has an owner among `readers`.
    fn covers_all_sources(&self, readers: &[MemberId]) -> bool {
        let state = self.telemetry.cluster.state();
        let members = self.telemetry.candidates();
        if members.iter().all(|member| readers.contains(member)) {
            return true;
        }
        let hosts = state.hosts().map(|host| Peer::Host(host.meta.id));
        let mut sources = hosts.chain(members.iter().copied().map(Peer::Member));
        sources.all(|source| owners(source, &members).iter().any(|it| readers.contains(it)))
    }

    /// Scans on all readers, and returns the results of those that responded.
    async fn gather(
        &self,
        request: &ScanRequest,
    ) -> Result<Vec<(MemberId, PartialResult)>, QueryError> {
        let scans =
            join_all(request.readers.iter().copied().map(|it| self.scan_on(it, request.clone())));
        let results = scans.await;
        let mut parts = Vec::new();
        for (&member, result) in request.readers.iter().zip(results) {
            match result {
                Ok(part) => parts.push((member, part)),
                Err(QueryError::Unavailable(error)) => {
                    tracing::warn!(%member, %error, "cannot query a member's metric history");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(parts)
    }

    async fn scan_on(
        &self,
        member: MemberId,
        request: ScanRequest,
    ) -> Result<PartialResult, QueryError> {
        if member == self.telemetry.own() {
            return self.scan_locally(request).await;
        }
        let request = ReaderRequest::Scan(Box::new(request));
        self.call::<Result<PartialResult, QueryError>>(member, request).await?
    }

    async fn call<T: Decode<()> + Send + 'static>(
        &self,
        member: MemberId,
        request: ReaderRequest,
    ) -> Result<T, QueryError> {
        let request = TelemetryRequest::Query(codec::encode(&request).map_err(unavailable)?);
        let lost = async {
            while self.telemetry.readers().contains(&member) {
                sleep(REACHABILITY_INTERVAL).await;
            }
        };
        let bytes = tokio::select! {
            response = self.telemetry.call(member, request) => response.map_err(unavailable)?,
            _ = timeout(CALL_TIMEOUT, lost) => return Err(unavailable("the member did not respond")),
        };
        let bytes_max = QueryLimit::ResponseBytes.maximum() as usize;
        blocking(move || codec::decode::<T>(&bytes, bytes_max).map_err(unavailable)).await
    }

    async fn scan_locally(&self, request: ScanRequest) -> Result<PartialResult, QueryError> {
        let plan = QueryPlan::new(request.query.clone(), request.range)?;
        let permit = self.scans.acquire(&request.origin).await?;
        let guard = CancelOnDrop(Arc::default());
        let (telemetry, cancelled) = (self.telemetry.clone(), Arc::clone(&guard.0));
        let scan = blocking(move || {
            let _permit = permit;
            let state = telemetry.cluster.state();
            let sources = candidate_sources(&telemetry, &state, &request);
            let labels = |source: Peer, key: &SeriesKey| request.scope.labels(&state, source, key);
            let part = plan.evaluate(&telemetry.store, &sources, &labels, &cancelled)?;
            if let Some(error) = part.read_error() {
                tracing::warn!(%error, "cannot read metric history");
            }
            Ok(part)
        });
        timeout(SCAN_TIMEOUT, scan).await.map_err(|_| QueryError::Limit(QueryLimit::Seconds))?
    }

    async fn local_names(&self) -> Result<Vec<MetricInfo>, QueryError> {
        let store = Arc::clone(&self.telemetry.store);
        let metrics = blocking(move || Ok(store.metrics())).await?;
        let infos = metrics.into_iter().map(|metric| MetricInfo {
            name: metric.name.clone(),
            kind: match metric.kind {
                MetricKind::Counter => "counter".to_owned(),
                MetricKind::Gauge => "gauge".to_owned(),
            },
            help: catalog::help(&metric.name).map(str::to_owned),
        });
        Ok(infos.collect())
    }
}

/// Returns this member's share of the sources, without those that `host` or `vm_id` rule out.
fn candidate_sources(telemetry: &Telemetry, state: &State, request: &ScanRequest) -> Vec<Peer> {
    let mut sources = telemetry.assigned(&request.readers);
    let matchers = &request.query.matchers;
    if let Some(matcher) = matchers.iter().find(|it| it.label == "host") {
        sources.retain(|source| matcher.matches(&source_labels(state, *source)));
    }
    if let Some(matcher) = matchers.iter().find(|it| it.label == "vm_id" && !it.negate)
        && let Ok(vms) =
            matcher.values.iter().map(|it| it.parse::<VmId>()).collect::<Result<Vec<_>, _>>()
    {
        let hosts: Vec<Peer> =
            vms.into_iter().flat_map(|vm| telemetry.store.sources_of(vm)).collect();
        sources.retain(|source| hosts.contains(source));
    }
    sources
}

async fn encode(response: impl Encode + Send + 'static) -> Result<Vec<u8>, QueryError> {
    blocking(move || codec::encode(&response).map_err(unavailable)).await
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, QueryError> + Send + 'static,
) -> Result<T, QueryError> {
    tokio::task::spawn_blocking(work).await.map_err(unavailable)?
}

fn unavailable(cause: impl std::fmt::Display) -> QueryError {
    QueryError::Unavailable(cause.to_string())
}
