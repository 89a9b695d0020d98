//! Handlers of the combined view: this cluster's state, and the last known summary of each peer.

use std::cmp::Reverse;
use std::fmt::{self, Display};
use std::str::FromStr;
use std::sync::Arc;

use novacron_api::Page;
use novacron_api::federation::view::{
    FederatedAlert, FederatedCluster, FederatedHost, FederatedVm, HostTotals, ViewSource,
};
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::federation::peer::PeerCluster;
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_controlplane_core::state::selection::VmFilter;
use novacron_protocol::federation::summary::{AlertSummary, ClusterSummary, ProjectSummary};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::scheduling::cost::Money;
use novacron_protocol::vm::VmStatus;
use novacron_protocol::{ClusterId, HostId, Labels, Name, VmId};

use crate::api::crud::handlers::ListQuery;
use crate::api::http::page::PageRequest;
use crate::api::http::{ApiResponse, ApiResult};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::federation::summary;

pub(super) fn group() -> RouteGroup {
    RouteGroup::authenticated("federation")
        .with(routes![clusters, alerts])
        .with(routes![vms].map(|route| route.needs(Verb::Read, AccessKind::Vms)))
        .with(routes![hosts].map(|route| route.needs(Verb::Read, AccessKind::Hosts)))
}

/// What this member knows about a peer.
pub(super) struct PeerKnowledge<'a> {
    pub(super) peer: &'a PeerCluster,
    pub(super) source: ViewSource,
    /// Empty until the first read.
    pub(super) summary: Arc<ClusterSummary>,
    pub(super) rtt_ms: Option<u64>,
}

/// Lists the peers in id order, without waiting for any.
pub(super) fn peers<'a>(
    ctx: &'a RequestContext,
    state: &'a State,
) -> impl Iterator<Item = PeerKnowledge<'a>> {
    let federation = &ctx.api.federation;
    state.peer_clusters().map(move |peer| {
        let link = federation.links.status(peer.meta.id);
        let known = federation.summaries.get(peer.meta.id);
        let source = ViewSource {
            cluster: peer.meta.name.clone(),
            local: false,
            reachable: link.reachable && known.as_ref().is_none_or(|it| !it.is_stale),
            age_ms: known.as_ref().map(|it| it.at.elapsed().as_millis() as u64),
        };
        let summary = known.map(|it| it.summary).unwrap_or_default();
        PeerKnowledge { peer, source, summary, rtt_ms: link.rtt.map(|it| it.as_millis() as u64) }
    })
}

pub(super) fn local_source(state: &State) -> ViewSource {
    let cluster = state.cluster().expect("users exist only in a cluster").name.clone();
    ViewSource { cluster, local: true, reachable: true, age_ms: Some(0) }
}

/// The position of an entry in a list: this cluster's come first, then those of each peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ListPosition<Id> {
    peer: Option<ClusterId>,
    id: Id,
}

impl<Id: Display> Display for ListPosition<Id> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.peer.map(|id| id.to_string()).unwrap_or_default(), self.id)
    }
}

impl<Id: FromStr> FromStr for ListPosition<Id> {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (peer, id) = text.split_once('/').ok_or(())?;
        let peer = (!peer.is_empty()).then(|| peer.parse()).transpose().map_err(drop)?;
        Ok(Self { peer, id: id.parse().map_err(drop)? })
    }
}

impl PeerKnowledge<'_> {
    fn position<Id>(&self, id: Id) -> ListPosition<Id> {
        ListPosition { peer: Some(self.peer.meta.id), id }
    }
}

/// List the VMs of this cluster and its peers.
///
/// The VMs of a peer are as last read; the request never waits for a peer.
#[utoipa::path(get, path = "/api/v1/federation/vms",
    params(
        ("all_projects" = Option<bool>, Query,
            description = "Include every project that the caller may read"),
        ("state" = Option<VmStatus>, Query, description = "Only VMs in this state"),
        ("label" = Option<Vec<String>>, Query,
            description = "Only VMs with all these labels, each as `key=value`"),
        ("name_prefix" = Option<String>, Query,
            description = "Only VMs whose name starts with this prefix"),
        ("limit" = Option<u32>, Query, description = "Maximum number of items per page"),
        ("page_token" = Option<String>, Query,
            description = "The `next_page_token` of the previous page"),
    ),
    responses((status = 200, description = "A page of VMs", body = Page<FederatedVm>)))]
async fn vms(mut ctx: RequestContext) -> ApiResult {
    ctx.refuse_peers()?;
    let status = ctx.params.choice("state", &VmStatus::ALL)?;
    let list = format!("federated vms {status:?}");
    let query = ListQuery::<ListPosition<VmId>>::take(&mut ctx.params, &list)?;
    let read = ctx.read().await?;
    let (state, after) = (&*read.state, query.page.after);
    let is_wanted = |project: &Name, name: &Name, labels: &Labels, found: VmStatus| {
        status.is_none_or(|status| status == found)
            && query.matches(name, labels)
            && shows(&ctx, state, query.all_projects, project)
    };

    let keys = Vec::from_iter((!query.all_projects).then_some(VmFilter::Project(ctx.project())));
    let source = local_source(state);
    let local = after.is_none_or(|it| it.peer.is_none());
    let local = local.then(|| state.vms_like(&keys, after.map(|it| it.id))).into_iter().flatten();
    let local = local.filter(|vm| {
        let found = vm.display_status(&state.observed(vm));
        is_wanted(&vm.meta.project, &vm.meta.name, &vm.meta.labels, found)
    });
    let local = local.map(|vm| {
        let item = FederatedVm { source: source.clone(), vm: summary::describe_vm(state, vm) };
        (ListPosition { peer: None, id: vm.meta.id }, item)
    });
    let peers = Vec::from_iter(peers(&ctx, state));
    let remote = peers.iter().flat_map(|peer| {
        let vms = &peer.summary.vms;
        let rest = &vms[vms.partition_point(|vm| Some(peer.position(vm.id)) <= after)..];
        rest.iter().filter(|vm| is_wanted(&vm.project, &vm.name, &vm.labels, vm.state)).map(|vm| {
            (peer.position(vm.id), FederatedVm { source: peer.source.clone(), vm: vm.clone() })
        })
    });
    Ok(ApiResponse::ok(&query.page.collect_views(local.chain(remote))).read_from(&read))
}

/// List the hosts of this cluster, and of the peers that share theirs.
#[utoipa::path(get, path = "/api/v1/federation/hosts",
    params(
        ("limit" = Option<u32>, Query, description = "Maximum number of items per page"),
        ("page_token" = Option<String>, Query,
            description = "The `next_page_token` of the previous page"),
    ),
    responses((status = 200, description = "A page of hosts", body = Page<FederatedHost>)))]
async fn hosts(mut ctx: RequestContext) -> ApiResult {
    let list = "federated hosts".to_owned();
    let page = PageRequest::<ListPosition<HostId>>::take(&mut ctx.params, list)?;
    let read = ctx.read().await?;
    let (state, source) = (&*read.state, local_source(&read.state));
    let local = state.store::<HostSpec>().iter();
    let local = local.map(|host| (ListPosition { peer: None, id: host.meta.id }, host));
    let local = local.filter(|(at, _)| Some(*at) > page.after).map(|(at, host)| {
        (at, FederatedHost { source: source.clone(), host: summary::describe_host(host) })
    });
    let peers = Vec::from_iter(peers(&ctx, state));
    let remote = peers.iter().flat_map(|peer| {
        let hosts = peer.summary.hosts.iter().flatten();
        hosts.filter(|host| Some(peer.position(host.id)) > page.after).map(|host| {
            let item = FederatedHost { source: peer.source.clone(), host: host.clone() };
            (peer.position(host.id), item)
        })
    });
    Ok(ApiResponse::ok(&page.collect_views(local.chain(remote))).read_from(&read))
}

/// List the firing alerts of this cluster and its peers, most severe first.
///
/// Callers without the permission `read alerts` see only the alerts of VMs that they may read.
#[utoipa::path(get, path = "/api/v1/federation/alerts",
    responses((status = 200, description = "The alerts, in one page", body = Page<FederatedAlert>)))]
async fn alerts(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let state = &*read.state;
    let mut items = Vec::new();
    let mut add = |source: &ViewSource, alerts: &[AlertSummary]| {
        let shown = alerts.iter().filter(|it| shows_alert(&ctx, state, it));
        let item =
            |it: &AlertSummary| FederatedAlert { source: source.clone(), alert: it.alert.clone() };
        items.extend(shown.map(item));
    };
    add(&local_source(state), &summary::alerts(state, ctx.api.clock.timestamp()));
    peers(&ctx, state).for_each(|peer| add(&peer.source, &peer.summary.alerts));
    items.sort_by_key(|it| Reverse(it.alert.alert.severity));
    Ok(ApiResponse::ok(&Page::single(items)).read_from(&read))
}

/// Summarise the capacity, VMs, cost and alerts of this cluster and of each peer.
///
/// Callers without the permission `read peers` see only the peers that share a selected project.
#[utoipa::path(get, path = "/api/v1/federation/clusters",
    params(
        ("project" = Option<String>, Query,
            description = "The project whose VMs and cost to include; `default` if omitted"),
        ("all_projects" = Option<bool>, Query,
            description = "Include every project that the caller may read")),
    responses((status = 200, description = "The clusters in one page, this one first",
        body = Page<FederatedCluster>)))]
async fn clusters(mut ctx: RequestContext) -> ApiResult {
    let all_projects = ctx.params.flag("all_projects")?;
    let read = ctx.read().await?;
    let (state, now) = (&*read.state, ctx.api.clock.timestamp());
    let is_shown = |project: &Name| shows(&ctx, state, all_projects, project);
    let totals = |source: ViewSource, rtt_ms: Option<u64>, summary: &ClusterSummary| {
        let projects = Vec::from_iter(summary.projects.iter().filter(|it| is_shown(&it.name)));
        let sum = |of: fn(&ProjectSummary) -> Money| {
            Money::from_micros(projects.iter().map(|it| u128::from(of(it).micros())).sum())
        };
        FederatedCluster {
            source,
            rtt_ms,
            projects: projects.iter().map(|it| it.name.clone()).collect(),
            vms: projects.iter().fold(0, |sum, it| it.vms.saturating_add(sum)),
            cost: sum(|it| it.hourly).into(),
            cost_30_days: sum(|it| it.cost_30_days),
            hosts: summary.hosts.as_deref().filter(|_| ctx.sees_hosts(state)).map(HostTotals::of),
            alerts: summary.alerts.iter().filter(|it| shows_alert(&ctx, state, it)).count(),
        }
    };
    let projects = ctx.vm_projects(state, all_projects).into_iter();
    let projects = projects.filter_map(|name| state.project(name.as_str()));
    let own = ClusterSummary {
        projects: projects.map(|it| summary::describe_project(state, it, now)).collect(),
        vms: Vec::new(),
        hosts: Some(state.hosts().map(summary::describe_host).collect()),
        alerts: summary::alerts(state, now),
    };
    let mut items = vec![totals(local_source(state), Some(0), &own)];
    let sees_all = ctx.caller.may(state, Verb::Read, AccessKind::Peers, None);
    for PeerKnowledge { peer, source, summary, rtt_ms } in peers(&ctx, state) {
        let item = totals(source, rtt_ms, &summary);
        if sees_all || !item.projects.is_empty() || peer.spec.projects.iter().any(is_shown) {
            items.push(item);
        }
    }
    items[1..].sort_by(|a, b| a.source.cluster.cmp(&b.source.cluster));
    Ok(ApiResponse::ok(&Page::single(items)).read_from(&read))
}

/// Whether the request selects `project`, and the caller may read its VMs in this cluster.
fn shows(ctx: &RequestContext, state: &State, all_projects: bool, project: &Name) -> bool {
    (all_projects || project == ctx.project())
        && ctx.caller.may(state, Verb::Read, AccessKind::Vms, Some(project))
}

fn shows_alert(ctx: &RequestContext, state: &State, alert: &AlertSummary) -> bool {
    ctx.caller.may(state, Verb::Read, AccessKind::Alerts, None)
        || alert.project.as_ref().is_some_and(|project| shows(ctx, state, true, project))
}
