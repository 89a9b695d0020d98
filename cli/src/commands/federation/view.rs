//! The combined view: `--all-clusters` and `novacron peer overview`.

use novacron_api::Page;
use novacron_api::federation::view::{
    FederatedAlert, FederatedCluster, FederatedHost, FederatedVm, ViewSource,
};
use novacron_client::JsonResponse;
use novacron_protocol::Millis;
use novacron_protocol::host::Connectivity;

use crate::commands::resource::ProjectScope;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{self, age};

// Extends a list to the peers.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ClusterScope {
    /// Include all peers, as last read
    #[arg(long)]
    pub(crate) all_clusters: bool,
}

/// Lists the VMs of all clusters. `query` is empty or starts with `?`.
pub(crate) fn vms(invocation: &Invocation, scope: ProjectScope, query: &str) -> CliResult {
    let target = scope.apply_to(&format!("/federation/vms{query}"));
    warn_of_gaps(invocation, scope)?;
    let JsonResponse { value, mut view } = invocation.client()?.list::<FederatedVm>(&target)?;
    view.sort_by_cached_key(|it| (order(&it.source), it.vm.project.clone(), it.vm.name.clone()));
    let mut table =
        Table::new(&["CLUSTER", "PROJECT", "NAME", "STATE", "HOST", ">CPUS", ">MEMORY", "AS OF"]);
    for FederatedVm { source, vm } in &view {
        table.row(vec![
            Cell::new(&source.cluster),
            Cell::new(&vm.project),
            Cell::new(&vm.name),
            Cell::new(vm.state),
            Cell::or_dash(vm.host.as_ref()),
            Cell::new(vm.cpus),
            Cell::new(vm.memory),
            as_of(source),
        ]);
    }
    invocation.output.show(&value, || Ok(invocation.output.table_or(&table, "no VMs")))
}

pub(crate) fn hosts(invocation: &Invocation) -> CliResult {
    warn_of_gaps(invocation, ProjectScope { all_projects: true })?;
    let JsonResponse { value, mut view } =
        invocation.client()?.list::<FederatedHost>("/federation/hosts")?;
    view.sort_by_cached_key(|it| (order(&it.source), it.host.name.clone()));
    let mut table =
        Table::new(&["CLUSTER", "NAME", "STATE", ">VMS", ">CPUS", ">MEMORY", ">DISK", "AS OF"]);
    for FederatedHost { source, host } in &view {
        let (all, used) = (host.capacity, host.allocated);
        table.row(vec![
            Cell::new(&source.cluster),
            Cell::new(&host.name),
            match (host.connectivity, host.cordoned) {
                (Connectivity::Connected, false) => Cell::new(host.connectivity),
                (Connectivity::Connected, true) => Cell::toned("cordoned", Tone::Warn),
                (other, _) => Cell::toned(other, Tone::Warn),
            },
            Cell::new(host.vms),
            Cell::new(format!("{}/{}", used.cpus, all.cpus)),
            Cell::new(format!("{}/{}", used.memory, all.memory)),
            Cell::new(format!("{}/{}", used.disk, all.disk)),
            as_of(source),
        ]);
    }
    invocation.output.show(&value, || Ok(invocation.output.table_or(&table, "no hosts")))
}

pub(crate) fn alerts(invocation: &Invocation) -> CliResult {
    warn_of_gaps(invocation, ProjectScope { all_projects: true })?;
    let page = invocation.client()?.get::<Page<FederatedAlert>>("/federation/alerts")?;
    let mut table = Table::new(&[
        "CLUSTER", "RULE", "SEVERITY", "STATE", ">AGE", "SUBJECT", "SUMMARY", "AS OF",
    ]);
    for FederatedAlert { source, alert: view } in &page.view.items {
        table.row(vec![
            Cell::new(&source.cluster),
            Cell::new(&view.alert.rule),
            Cell::new(view.alert.severity),
            if view.silenced { Cell::dim("silenced") } else { Cell::new("firing") },
            Cell::new(age::since(view.alert.started_at, invocation.now)),
            Cell::new(view.alert.subject()),
            Cell::new(&view.alert.summary),
            as_of(source),
        ]);
    }
    let render = || Ok(invocation.output.table_or(&table, "no alerts"));
    invocation.output.show(&page.value["items"], render)
}

/// Prints the capacity and cost of each cluster.
pub(crate) fn overview(invocation: &Invocation, scope: ProjectScope) -> CliResult {
    let page = clusters(invocation, scope)?;
    let mut table = Table::new(&[
        "CLUSTER", ">RTT", ">HOSTS", ">CPUS", ">MEMORY", ">VMS", ">MONTHLY", ">30 DAYS", ">ALERTS",
        "AS OF",
    ]);
    for cluster in &page.view.items {
        let hosts = cluster.hosts;
        table.row(vec![
            Cell::new(&cluster.source.cluster),
            Cell::or_dash(cluster.rtt_ms.map(|rtt| format!("{rtt} ms"))),
            Cell::or_dash(hosts.map(|it| format!("{}/{}", it.connected, it.total))),
            Cell::or_dash(hosts.map(|it| format!("{}/{}", it.allocated.cpus, it.capacity.cpus))),
            Cell::or_dash(
                hosts.map(|it| format!("{}/{}", it.allocated.memory, it.capacity.memory)),
            ),
            Cell::new(cluster.vms),
            Cell::new(cluster.cost.monthly),
            Cell::new(cluster.cost_30_days),
            Cell::new(cluster.alerts),
            as_of(&cluster.source),
        ]);
    }
    invocation.output.print(&page.value["items"], table.render(invocation.output.colour))
}

fn clusters(
    invocation: &Invocation,
    scope: ProjectScope,
) -> CliResult<JsonResponse<Page<FederatedCluster>>> {
    if invocation.cluster().is_some() {
        return Err(CliError::new("a view of all clusters cannot be combined with --cluster"));
    }
    Ok(invocation.client()?.get(&scope.apply_to("/federation/clusters"))?)
}

/// Names the peers whose entries are missing or out of date, which an empty list would hide.
fn warn_of_gaps(invocation: &Invocation, scope: ProjectScope) -> CliResult {
    let clusters = clusters(invocation, scope)?.view.items;
    output::warn(clusters.iter().filter_map(|FederatedCluster { source, .. }| {
        let name = &source.cluster;
        match source.age_ms.map(|ms| age::span(Millis(ms))) {
            None => Some(format!("peer {name} has not been read yet, and is not listed")),
            Some(_) if source.reachable => None,
            Some(age) => Some(format!("peer {name} is unreachable; its state is from {age} ago")),
        }
    }));
    Ok(())
}

fn order(source: &ViewSource) -> (bool, String) {
    (!source.local, source.cluster.to_string())
}

fn as_of(source: &ViewSource) -> Cell {
    match source.age_ms.map(|ms| age::span(Millis(ms))) {
        _ if source.local => Cell::dim("now"),
        None => Cell::toned("never", Tone::Warn),
        Some(age) if source.reachable => Cell::dim(format!("{age} ago")),
        Some(age) => Cell::toned(format!("{age} ago, unreachable"), Tone::Warn),
    }
}
