//! `novacron host drain` and `host maintenance`: migrate all VMs off a host.

use clap::Args;
use novacron_api::drain::{DrainAccepted, DrainAction, DrainHost, DrainPlan, PlannedVm};
use novacron_api::host::HostView;
use novacron_client::{Client, JsonResponse};
use novacron_protocol::Name;
use novacron_protocol::limits::DRAIN_PARALLEL_MAX;

use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::OutputFormat;
use crate::output::table::{Cell, Table, Tone};
use crate::resolve;
use crate::wait::{self, Detach};

/// Options shared by `drain` and `maintenance`.
#[derive(Debug, Args)]
pub(crate) struct DrainOptions {
    /// Limit concurrent migrations, up to 16 [default: 1 to 4, depending on how long migrations
    /// take]
    #[arg(long, value_name = "COUNT",
          value_parser = clap::value_parser!(u32).range(1..=i64::from(DRAIN_PARALLEL_MAX)))]
    parallel: Option<u32>,
    /// Drain even if some VMs cannot be migrated
    #[arg(long)]
    partial: bool,
    /// Migrate the VMs that fit nowhere in the host's site to other sites
    #[arg(long)]
    across_sites: bool,
    #[command(flatten)]
    detach: Detach,
}

/// Prints the drain plan without executing it.
pub(super) fn plan(invocation: &Invocation, host: &str, options: &DrainOptions) -> CliResult {
    let client = invocation.client()?;
    let host = resolve::find::<HostView>(client, host)?.view;
    let plan = fetch_plan(client, &host, options)?;
    invocation.output.show(&plan.value, || Ok(table(invocation, &host, &plan.view)))
}

/// Prints the drain plan and executes it.
pub(super) fn drain(
    invocation: &Invocation,
    host: &str,
    reason: String,
    options: &DrainOptions,
) -> CliResult {
    let client = invocation.client()?;
    let host = resolve::find::<HostView>(client, host)?.view;
    let (name, plan) = (&host.meta.name, fetch_plan(client, &host, options)?.view);
    if !options.partial {
        refuse_stuck(&host, &plan)?;
    }
    if invocation.output.format == OutputFormat::Table && !options.detach.is_set() {
        invocation.output.text(&table(invocation, &host, &plan))?;
    }
    let request = DrainHost {
        reason: Some(reason),
        parallel: options.parallel,
        across_sites: options.across_sites,
    };
    let accepted: JsonResponse<DrainAccepted> =
        client.post(&format!("/hosts/{}/drain", host.meta.id), &request)?;
    let operation = wait::operation_of(&accepted.value, accepted.view.operation);
    wait::wait_or_detach(invocation, operation, options.detach, |_| {
        let (took, remaining_volumes) = (invocation.took(), remaining_volumes(&host, &plan));
        Ok(format!(
            "{name} is drained and stays cordoned until `novacron host uncordon {name}` \
             ({took})\n{remaining_volumes}"
        ))
    })
}

fn fetch_plan(
    client: &Client,
    host: &HostView,
    options: &DrainOptions,
) -> CliResult<JsonResponse<DrainPlan>> {
    let target = format!("/hosts/{}/drain?dry_run=true", host.meta.id);
    let request = DrainHost { across_sites: options.across_sites, ..DrainHost::default() };
    Ok(client.post(&target, &request)?)
}

fn refuse_stuck(host: &HostView, plan: &DrainPlan) -> CliResult {
    let stays = |planned: &&PlannedVm| planned.action == DrainAction::Stays;
    let line = |planned: &PlannedVm| {
        (planned.vm.name.to_string(), planned.reason.clone().unwrap_or_default())
    };
    let stuck: Vec<_> = plan.vms.iter().filter(stays).map(line).collect();
    if stuck.is_empty() {
        return Ok(());
    }
    let (count, all) = (stuck.len(), plan.vms.len());
    let cause =
        format!("cannot drain host {}: {count} of {all} VM(s) cannot be migrated", host.meta.name);
    Err(CliError::new(cause).fields(stuck).hint("use --partial to migrate the other VMs"))
}

/// Lists the detached volumes that remain on the host, if any.
fn remaining_volumes(host: &HostView, plan: &DrainPlan) -> String {
    if plan.volumes.is_empty() {
        return String::new();
    }
    let names: Vec<&str> = plan.volumes.iter().map(Name::as_str).collect();
    format!("{} volume(s) stay on {}: {}\n", names.len(), host.meta.name, names.join(", "))
}

fn table(invocation: &Invocation, host: &HostView, plan: &DrainPlan) -> String {
    let mut table = Table::new(&["VM", "DESTINATION", "ACTION"]);
    for planned in &plan.vms {
        let reason = planned.reason.as_deref().unwrap_or_default();
        table.row(vec![
            Cell::new(&planned.vm.name),
            Cell::or_dash(planned.to.as_ref().map(|host| &host.name)),
            match planned.action {
                DrainAction::Live => Cell::new("live migration"),
                DrainAction::Cold => Cell::new("cold migration"),
                DrainAction::Later => Cell::new(format!("deferred: {reason}")),
                DrainAction::Stays => Cell::toned(format!("blocked: {reason}"), Tone::Bad),
            },
        ]);
    }
    let vms = invocation.output.table_or(&table, &format!("no VM is on {}", host.meta.name));
    vms + &remaining_volumes(host, plan)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fixture::invocation;
    use serde_json::json;

    #[test]
    fn plan_shows_each_vm_and_a_blocked_vm_prevents_the_drain() {
        let host: HostView = serde_json::from_value(super::super::tests::host_value("h1")).unwrap();
        let id = "0192ab01-0000-7000-8000-000000000000";
        let planned = |name: &str, action: &str, to: Option<&str>, reason: Option<&str>| {
            json!({
                "vm": { "id": id, "name": name }, "action": action, "reason": reason,
                "to": to.map(|to| json!({ "id": id, "name": to })),
            })
        };
        let plan: DrainPlan = serde_json::from_value(json!({ "vms": [
            planned("web-1", "live", Some("h2"), None),
            planned("db-1", "cold", Some("h3"), None),
            planned("new-1", "later", None, Some("create-vm has not ended")),
            planned("old-1", "stays", None, Some("it is paused; resume it or stop it first")),
        ], "volumes": ["db-1-logs", "spare"] }))
        .unwrap();
        insta::assert_snapshot!(table(&invocation(), &host, &plan), @r"
        VM     DESTINATION  ACTION
        web-1  h2           live migration
        db-1   h3           cold migration
        new-1  -            deferred: create-vm has not ended
        old-1  -            blocked: it is paused; resume it or stop it first
        2 volume(s) stay on h1: db-1-logs, spare
        ");
        let failure = refuse_stuck(&host, &plan).unwrap_err();
        insta::assert_snapshot!(failure.render(str::to_owned).unwrap(), @r"
        error: cannot drain host h1: 1 of 4 VM(s) cannot be migrated
          old-1: it is paused; resume it or stop it first
        hint: use --partial to migrate the other VMs
        ");
    }
}
