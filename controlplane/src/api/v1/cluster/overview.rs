//! Handler for `/overview`: the fleet's problems, capacity, use and activity in one response.

pub(super) mod problems;
mod usage;

use std::collections::BTreeMap;

use novacron_api::cluster::overview::{
    Overview, OverviewCapacity, OverviewHost, OverviewLink, OverviewMigration, OverviewVms,
};
use novacron_api::event::EventView;
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::event::{Event, EventScope};
use novacron_controlplane_core::resources::host::Host;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_protocol::VcpuCount;
use novacron_protocol::host::ResourceAmounts;
use novacron_protocol::vm::VmStatus;
use novacron_protocol::wire::hello::Peer;

use super::dwcp::{loss_ppm, micros};
use crate::api::http::{ApiResponse, ApiResult};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::api::v1::view;

/// Maximum number of problems, and of migrations, in a response.
const LISTED_MAX: usize = 50;
const EVENTS_MAX: usize = 20;

pub(crate) fn group() -> RouteGroup {
    RouteGroup::authenticated("overview").with(routes![show])
}

/// Summarise the fleet.
///
/// Each part holds only what the caller may read. If metrics are slow or unavailable, the other
/// parts are returned with a warning.
#[utoipa::path(get, path = "/api/v1/overview",
    params(
        ("project" = Option<String>, Query,
            description = "The project whose VMs to include; `default` if omitted"),
        ("all_projects" = Option<bool>, Query,
            description = "Include the VMs of every project that the caller may read")),
    responses((status = 200, description = "The summary", body = Overview)))]
async fn show(mut ctx: RequestContext) -> ApiResult {
    let all_projects = ctx.params.flag("all_projects")?;
    let read = ctx.read().await?;
    let mut overview = summarise(&ctx, &read.state, all_projects);
    Box::pin(usage::add(&ctx, &read.state, all_projects, &mut overview)).await;
    Ok(ApiResponse::ok(&overview).read_from(&read))
}

/// Builds the parts that need no metrics.
fn summarise(ctx: &RequestContext, state: &State, all_projects: bool) -> Overview {
    let is_readable = ctx.vm_filter(state, all_projects);
    let vms: Vec<&Vm> = state.vms().filter(|vm| is_readable(vm)).collect();
    let mut projects = ctx.vm_projects(state, all_projects);
    // A role in a site reaches VMs of further projects.
    projects.extend(vms.iter().map(|vm| &vm.meta.project));
    let mut problems = problems::list(ctx, state, &projects, &vms);
    let problems_total = problems.len();
    problems.truncate(LISTED_MAX);
    let sees_hosts = ctx.sees_hosts(state);
    let mut hosts: Vec<_> =
        state.hosts().filter(|_| sees_hosts).map(|it| describe_host(ctx, it)).collect();
    hosts.sort_by(|a, b| (&a.site, &a.name).cmp(&(&b.site, &b.name)));
    let migrations = vms.iter().filter_map(|vm| {
        let migration = view::migration(state, vm)?;
        Some(OverviewMigration {
            vm: view::vm_ref(vm),
            project: vm.meta.project.clone(),
            migration,
        })
    });
    Overview {
        cluster: state.cluster().map(|it| it.name.to_string()).unwrap_or_default(),
        problems,
        problems_total,
        vms: count_vms(state, &vms),
        capacity: sees_hosts.then(|| capacity(state)),
        hosts,
        migrations: migrations.take(LISTED_MAX).collect(),
        events: latest_events(ctx, state, all_projects),
        ..Overview::default()
    }
}

fn count_vms(state: &State, vms: &[&Vm]) -> OverviewVms {
    let mut states = BTreeMap::<VmStatus, usize>::new();
    for vm in vms {
        *states.entry(vm.display_status(&state.observed(vm))).or_default() += 1;
    }
    let placed = vms.iter().filter(|vm| vm.status.host.is_some());
    OverviewVms {
        total: vms.len(),
        states: states.into_iter().map(|(status, count)| (status.to_string(), count)).collect(),
        allocated: sum(placed.map(|vm| view::allocated(&vm.usage()))),
    }
}

fn capacity(state: &State) -> OverviewCapacity {
    let connected = || state.hosts().filter(|host| host.is_connected());
    OverviewCapacity {
        total: sum(connected().map(|host| view::resources(host.capacity()))),
        allocated: sum(connected().map(|host| view::allocated(&host.status.allocated))),
    }
}

fn sum(amounts: impl Iterator<Item = ResourceAmounts>) -> ResourceAmounts {
    amounts.fold(ResourceAmounts::default(), |a, b| ResourceAmounts {
        cpus: VcpuCount(a.cpus.0.saturating_add(b.cpus.0)),
        memory: a.memory + b.memory,
        disk: a.disk + b.disk,
    })
}

fn describe_host(ctx: &RequestContext, host: &Host) -> OverviewHost {
    let stats = ctx.api.peers.session(Peer::Host(host.meta.id)).map(|session| session.stats());
    OverviewHost {
        id: host.meta.id,
        name: host.meta.name.clone(),
        site: host.site().map(str::to_owned),
        connectivity: host.status.connectivity,
        cordoned: host.spec.cordon.is_some(),
        draining: host.status.drain.is_some(),
        vms: host.status.allocated.vms,
        capacity: host.status.inventory.as_ref().map(|it| view::resources(it.capacity)),
        allocated: view::allocated(&host.status.allocated),
        cpu_cores: None,
        memory_used_bytes: None,
        link: stats.map(|stats| OverviewLink {
            rtt_us: micros(stats.rtt),
            loss_ppm: loss_ppm(&stats),
            bandwidth_bps: stats.bandwidth.0,
        }),
    }
}

fn latest_events(ctx: &RequestContext, state: &State, all_projects: bool) -> Vec<EventView> {
    let is_shown = |event: &Event| {
        (all_projects || event.project.as_ref().is_none_or(|it| it == ctx.project()))
            && state.shows_event(&ctx.caller.principal, event)
    };
    let (log, scope) = (state.events(), EventScope::Everything);
    let start = log.before_newest_matching(scope, EVENTS_MAX, is_shown);
    let mut events: Vec<&Event> = log.after(scope, start).into_iter().flatten().collect();
    events.retain(|event| is_shown(event));
    events.into_iter().rev().take(EVENTS_MAX).map(|event| view::event(state, event)).collect()
}
