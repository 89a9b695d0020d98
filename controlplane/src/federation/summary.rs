//! Builds this cluster's summary for its peers, and keeps the latest summary of each peer.
//!
//! Every member reads its peers in the background, so no API request waits for one. Summaries are
//! kept in memory only.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::federation::peer::PeerCluster;
use novacron_controlplane_core::resources::host::Host;
use novacron_controlplane_core::resources::identity::project::Project;
use novacron_controlplane_core::resources::scheduling::usage::DAY_S;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::state::selection::VmFilter;
use novacron_protocol::encoding::tagged;
use novacron_protocol::federation::summary::{
    AlertSummary, ClusterSummary, HostOutline, ProjectSummary, SummaryRequest, SummaryResponse,
    VmOutline,
};
use novacron_protocol::host::ResourceAmounts;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::limits::{SUMMARY_LIST_BYTES_MAX, SUMMARY_PAGES_MAX};
use novacron_protocol::metrics::alert::AlertView;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::CallRejection;
use novacron_protocol::wire::federation::{FederationRequest, FederationResponse};
use novacron_protocol::{ClusterId, LogIndex, Name, Timestamp};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{Federation, PeerLinkError};
use crate::cluster::Consistency;
use crate::threads::run_blocking;

/// The pause between two reads of a peer, in multiples of the time that the last one took.
const PAUSE_FACTOR: u32 = 20;
/// Bounds of that pause.
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(60);
const PAGE_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The latest summary of each peer.
#[derive(Debug, Clone, Default)]
pub(crate) struct PeerSummaries(Arc<Mutex<BTreeMap<ClusterId, KnownSummary>>>);

/// A peer's summary, as last read.
#[derive(Debug, Clone)]
pub(crate) struct KnownSummary {
    pub(crate) summary: Arc<ClusterSummary>,
    /// When the peer last confirmed the summary.
    pub(crate) at: Instant,
    /// Whether a later read has failed.
    pub(crate) is_stale: bool,
}

impl PeerSummaries {
    pub(crate) fn get(&self, peer: ClusterId) -> Option<KnownSummary> {
        self.0.lock().get(&peer).cloned()
    }
}

impl Federation {
    /// Keeps the summaries current, with one task per peer. Runs until Raft stops.
    pub(super) async fn follow_summaries(self) {
        let mut states = self.cluster.watch_throttled();
        // Dropping a set ends its task.
        let mut tasks = BTreeMap::<ClusterId, JoinSet<()>>::new();
        loop {
            let state = states.current().clone();
            tasks.retain(|peer, _| state.peer_cluster(*peer).is_some());
            self.summaries.0.lock().retain(|peer, _| tasks.contains_key(peer));
            for peer in state.peer_clusters().map(|peer| peer.meta.id) {
                let follow = || JoinSet::from_iter([self.clone().follow_summary(peer)]);
                tasks.entry(peer).or_insert_with(follow);
            }
            drop(state);
            states.finish_pass();
            if !states.changed().await {
                return;
            }
        }
    }

    async fn follow_summary(self, peer: ClusterId) {
        let mut latest: Option<(LogIndex, Instant)> = None;
        loop {
            // Costs grow and silences end without a log entry.
            let known = latest.filter(|(_, at)| at.elapsed() < PAUSE_MAX).map(|(index, _)| index);
            let at = Instant::now();
            let mut pause = RETRY_PAUSE;
            match Box::pin(self.read_summary(peer, known)).await {
                Ok(read) => {
                    pause = (at.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
                    latest = read.as_ref().map(|(index, _)| (*index, at)).or(latest);
                    let summary = read.map(|(_, summary)| Arc::new(summary));
                    if let Some(summary) =
                        summary.or_else(|| Some(self.summaries.get(peer)?.summary))
                    {
                        let known = KnownSummary { summary, at, is_stale: false };
                        // Free the old summary outside the lock.
                        let _old = self.summaries.0.lock().insert(peer, known);
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot read a peer's summary");
                    self.summaries.0.lock().entry(peer).and_modify(|known| known.is_stale = true);
                }
            }
            sleep(pause).await;
        }
    }

    /// Reads all pages of a peer's summary. Returns `None` if its state is still that of `known`.
    async fn read_summary(
        &self,
        peer: ClusterId,
        known: Option<LogIndex>,
    ) -> Result<Option<(LogIndex, ClusterSummary)>, PeerLinkError> {
        let ask = |request| {
            let request = FederationRequest::Summary(request);
            self.links.call_within(peer, TrafficClass::Bulk, request, PAGE_TIMEOUT)
        };
        let (index, mut all, mut has_more) = match ask(SummaryRequest::First { known }).await?.0 {
            FederationResponse::Summary(SummaryResponse::Unchanged) => return Ok(None),
            FederationResponse::Summary(SummaryResponse::Page { index, summary, has_more }) => {
                (index, summary, has_more)
            }
            _ => return Err(self.links.unexpected(peer)),
        };
        let mut pages = 1..SUMMARY_PAGES_MAX;
        while has_more && pages.next().is_some() {
            let vm = all.vms.last().map(|vm| vm.id);
            let host = all.hosts.iter().flatten().next_back().map(|host| host.id);
            let FederationResponse::Summary(SummaryResponse::Page {
                summary, has_more: more, ..
            }) = ask(SummaryRequest::After { vm, host }).await?.0
            else {
                return Err(self.links.unexpected(peer));
            };
            all.vms.extend(summary.vms);
            all.hosts = all.hosts.zip(summary.hosts).map(|(old, new)| [old, new].concat());
            has_more = more;
        }
        // Paging through the combined view relies on the order.
        let is_sorted = all.vms.is_sorted_by(|a, b| a.id < b.id)
            && all.hosts.iter().all(|hosts| hosts.is_sorted_by(|a, b| a.id < b.id));
        match is_sorted && !has_more {
            true => Ok(Some((index, all))),
            false => Err(self.links.unexpected(peer)),
        }
    }

    pub(super) async fn serve_summary(
        &self,
        peer: &PeerCluster,
        request: SummaryRequest,
    ) -> Result<FederationResponse, CallRejection> {
        // A member that is cut off from its quorum must not present its state as current.
        let read = self.cluster.read(Consistency::Linearizable).await;
        let state = read.map_err(|error| CallRejection::Unavailable(error.to_string()))?.state;
        let (peer, now) = (peer.meta.id, self.clock.timestamp());
        let page = run_blocking(move || page(&state, peer, request, now)).await;
        Ok(FederationResponse::Summary(page))
    }
}

/// Builds a page of what `peer` may read.
fn page(
    state: &State,
    peer: ClusterId,
    request: SummaryRequest,
    now: Timestamp,
) -> SummaryResponse {
    let (vm, host) = match request {
        SummaryRequest::First { known } if known == Some(state.applied()) => {
            return SummaryResponse::Unchanged;
        }
        SummaryRequest::First { .. } => (None, None),
        SummaryRequest::After { vm, host } => (vm, host),
    };
    let grant = state.peer_cluster(peer).map(|peer| &peer.spec);
    let grant = grant.filter(|grant| !grant.projects.is_empty());
    let granted = grant.into_iter().flat_map(|grant| &grant.projects);
    let shared: BTreeMap<&Name, &Project> = granted
        .filter(|name| state.peer_allows(peer, Verb::Read, AccessKind::Vms, name))
        .filter_map(|name| Some((name, state.project(name.as_str())?)))
        .collect();
    let role = grant.and_then(|grant| state.role_permissions(&grant.role)).unwrap_or_default();
    let reads = |kind| role.contains(Verb::Read, kind);

    let vms = state.vms_like(&[], vm).filter(|vm| shared.contains_key(&vm.meta.project));
    let (vms, has_more_vms) = take_bytes(vms.map(|vm| describe_vm(state, vm)));
    let hosts = state.hosts().filter(|it| reads(AccessKind::Hosts) && Some(it.meta.id) > host);
    let (hosts, has_more_hosts) = take_bytes(hosts.map(describe_host));
    let hosts = reads(AccessKind::Hosts).then_some(hosts);
    let mut summary = ClusterSummary { vms, hosts, ..ClusterSummary::default() };
    if matches!(request, SummaryRequest::First { .. }) {
        summary.projects = shared.values().map(|it| describe_project(state, it, now)).collect();
        let is_shared = |it: &AlertSummary| match &it.project {
            Some(project) => shared.contains_key(project),
            None => reads(AccessKind::Hosts) && reads(AccessKind::Alerts) && is_infrastructure(it),
        };
        summary.alerts = take_bytes(alerts(state, now).into_iter().filter(is_shared)).0;
    }
    let has_more = has_more_vms || has_more_hosts;
    SummaryResponse::Page { index: state.applied(), summary, has_more }
}

/// Whether an alert is about a host, member or pool. Any other may name another project's objects.
fn is_infrastructure(it: &AlertSummary) -> bool {
    let has = |key: &&str| it.alert.alert.labels.contains_key(*key);
    ["host", "member", "pool"].iter().any(has) && !["vm", "vm_id", "project"].iter().any(has)
}

/// Takes items until their encoding reaches the limit of a page. Also returns whether more follow.
fn take_bytes<T: Serialize>(mut items: impl Iterator<Item = T>) -> (Vec<T>, bool) {
    let (mut taken, mut bytes) = (Vec::new(), 0);
    while bytes < SUMMARY_LIST_BYTES_MAX {
        let Some(item) = items.next() else { return (taken, false) };
        bytes += tagged::encoded_len(&item);
        taken.push(item);
    }
    (taken, items.next().is_some())
}

pub(crate) fn describe_vm(state: &State, vm: &Vm) -> VmOutline {
    VmOutline {
        id: vm.meta.id,
        project: vm.meta.project.clone(),
        name: vm.meta.name.clone(),
        labels: vm.meta.labels.clone(),
        state: vm.display_status(&state.observed(vm)),
        host: state.host_of(vm).map(|host| host.meta.name.clone()),
        cpus: vm.spec.cpus,
        memory: vm.spec.memory,
    }
}

pub(crate) fn describe_host(host: &Host) -> HostOutline {
    let (all, used) = (host.capacity(), &host.status.allocated);
    HostOutline {
        id: host.meta.id,
        name: host.meta.name.clone(),
        connectivity: host.status.connectivity,
        cordoned: host.spec.cordon.is_some(),
        vms: used.vms,
        capacity: ResourceAmounts { cpus: all.cpus, memory: all.memory, disk: all.disk },
        allocated: ResourceAmounts { cpus: used.cpus, memory: used.memory, disk: used.disk },
    }
}

pub(crate) fn describe_project(state: &State, project: &Project, now: Timestamp) -> ProjectSummary {
    let (name, tomorrow) = (&project.meta.name, now.0 / (DAY_S * 1000) + 1);
    let usage = state.usage_ledger().totals(project, tomorrow.saturating_sub(30)..tomorrow, now);
    ProjectSummary {
        name: name.clone(),
        vms: state.vms_like(&[VmFilter::Project(name)], None).count() as u32,
        hourly: usage.current.hourly,
        cost_30_days: usage.cost,
    }
}

/// Lists all firing alerts, most severe first.
pub(crate) fn alerts(state: &State, now: Timestamp) -> Vec<AlertSummary> {
    let alerts = state.alerts().map(|firing| &firing.alert).map(|alert| AlertSummary {
        project: state.alert_vm(&alert.labels).map(|vm| vm.meta.project.clone()),
        alert: AlertView { alert: alert.clone(), silenced: state.is_silenced(alert, now) },
    });
    let mut alerts: Vec<AlertSummary> = alerts.collect();
    alerts.sort_by_key(|it| std::cmp::Reverse(it.alert.alert.severity));
    alerts
}
