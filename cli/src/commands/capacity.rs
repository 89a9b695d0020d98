//! `novacron what-if`, `novacron usage` and `novacron ha capacity`.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use novacron_api::scheduling::capacity::WhatIfReport;
use novacron_api::scheduling::cost::UsageReport;
use novacron_api::vm::VmView;
use novacron_client::{JsonResponse, encode};
use novacron_protocol::capacity::{AdditionImpact, AffectedVm, FailoverCapacity, FailureImpact};
use novacron_protocol::limits::WHAT_IF_VMS_MAX;
use serde_json::{Value, json};

use crate::commands::vm::spec_file::{SpecFile, complete_spec};
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table};
use crate::resolve;
use crate::sanitize::one_line;

#[derive(Debug, Args)]
#[command(
    group(ArgGroup::new("change").args(["host", "rack", "site", "add"])
        .required(true).multiple(true)),
    group(ArgGroup::new("spec").args(["like", "file"]).requires("add")),
)]
pub(crate) struct WhatIfArgs {
    /// Simulate the failure of this host
    #[arg(long)]
    host: Option<String>,
    /// Simulate the failure of this rack
    #[arg(long)]
    rack: Option<String>,
    /// Simulate the failure of this site; with --rack, name the rack's site
    #[arg(long)]
    site: Option<String>,
    /// Simulate the creation of this many VMs, after any failure
    #[arg(long, value_name = "COUNT", requires = "spec",
          value_parser = clap::value_parser!(u32).range(1..=i64::from(WHAT_IF_VMS_MAX)))]
    add: Option<u32>,
    /// Give the added VMs the spec of this VM
    #[arg(long, value_name = "VM")]
    like: Option<String>,
    /// Read the spec of the added VMs from a TOML or YAML file
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Exit with status 1 if an HA VM cannot restart or an added VM does not fit
    #[arg(long)]
    exit_code: bool,
}

#[derive(Debug, Args)]
pub(crate) struct UsageArgs {
    /// Start on this UTC day, such as 2026-03-01 [default: a period of 30 days]
    #[arg(long, value_name = "DATE")]
    from: Option<String>,
    /// End with this UTC day [default: today]
    #[arg(long, value_name = "DATE")]
    to: Option<String>,
    /// Report every project whose VMs you may read
    #[arg(short = 'A', long)]
    all_projects: bool,
}

pub(crate) fn what_if(invocation: &Invocation, args: &WhatIfArgs) -> CliResult {
    let client = invocation.client()?;
    let host = args.host.as_deref().map(|it| resolve::host_reference(client, it)).transpose()?;
    let mut spec = Value::Null;
    if let Some(vm) = &args.like {
        spec = resolve::find::<VmView>(client, vm)?.value["spec"].take();
    }
    if let Some(path) = &args.file {
        let mut file = SpecFile::read(path)?;
        complete_spec(client, &mut file.spec, &serde_json::Value::Null)?;
        spec = file.spec.into();
    }
    let add = args.add.map(|count| json!({ "count": count, "spec": spec }));
    let request = json!({ "host": host, "rack": args.rack, "site": args.site, "add": add });
    let report: JsonResponse<WhatIfReport> = client.query("/what-if", &request)?;
    let WhatIfReport { failure, addition } = &report.view;
    invocation.output.show(&report.value, || {
        let failure = failure.iter().map(|it| failure_text(invocation, it));
        let addition = addition.iter().map(|it| addition_text(invocation, it));
        Ok(failure.chain(addition).collect::<Vec<_>>().join("\n"))
    })?;
    let is_short = failure.as_ref().is_some_and(|it| it.blocked > 0)
        || addition.as_ref().is_some_and(|it| it.placed < it.requested);
    if is_short && args.exit_code { Err(CliError::silent()) } else { Ok(()) }
}

fn failure_text(invocation: &Invocation, impact: &FailureImpact) -> String {
    let FailureImpact { failed_hosts, restarted, blocked, without_ha, vms } = impact;
    format!(
        "If {failed_hosts} host(s) fail: {restarted} VM(s) restart, {blocked} HA VM(s) cannot \
         restart, {without_ha} VM(s) without HA stay down\n{}",
        vm_table(invocation, vms)
    )
}

fn addition_text(invocation: &Invocation, impact: &AdditionImpact) -> String {
    let mut lines = vec![format!("{} of {} VM(s) fit", impact.placed, impact.requested)];
    lines.extend(impact.reason.iter().map(|it| format!("The next does not: {}", one_line(it))));
    lines.extend(impact.cost.map(|cost| format!("Estimated cost: {cost}")));
    let mut table = Table::new(&["HOST", "NEW VMS"]);
    for host in &impact.hosts {
        table.row(vec![Cell::new(&host.host), Cell::new(host.vms)]);
    }
    format!("{}\n{}", lines.join("\n"), section(invocation, &table))
}

fn vm_table(invocation: &Invocation, vms: &[AffectedVm]) -> String {
    let mut table = Table::new(&["PROJECT", "VM", "HOST", "RESTARTS ON", "REASON"]);
    for vm in vms {
        let mut cells = Vec::from([&vm.project, &vm.name, &vm.host].map(Cell::new));
        cells.extend([Cell::or_dash(vm.to.as_ref()), Cell::or_dash(vm.reason.as_ref())]);
        table.row(cells);
    }
    section(invocation, &table)
}

/// Renders a table after a blank line, or nothing if it has no rows.
fn section(invocation: &Invocation, table: &Table) -> String {
    match table.is_empty() {
        true => String::new(),
        false => format!("\n{}", invocation.output.table_or(table, "")),
    }
}

pub(crate) fn failover_capacity(invocation: &Invocation) -> CliResult {
    let report: JsonResponse<FailoverCapacity> = invocation.client()?.get("/failover-capacity")?;
    let FailoverCapacity { reserved, unreserved, hosts, unreserved_vms } = &report.view;
    let mut table = Table::new(&["STANDBY HOST", "VMS", "CPUS", "MEMORY", "DISK"]);
    for host in hosts {
        let mut cells = vec![Cell::new(&host.host), Cell::new(host.vms), Cell::new(host.cpus)];
        cells.extend([host.memory, host.disk].map(Cell::new));
        table.row(cells);
    }
    let summary = match reserved + unreserved {
        0 => "Nothing is reserved: there are no HA VMs, or n_plus_one is off".to_owned(),
        all => format!("{reserved} of {all} HA VM(s) have a standby host"),
    };
    let (hosts, vms) = (section(invocation, &table), vm_table(invocation, unreserved_vms));
    invocation.output.print(&report.value, format!("{summary}\n{hosts}{vms}"))
}

pub(crate) fn usage(invocation: &Invocation, args: &UsageArgs) -> CliResult {
    let mut target = format!("/usage?all_projects={}", args.all_projects);
    for (name, date) in [("from", &args.from), ("to", &args.to)] {
        target.extend(date.iter().map(|date| format!("&{name}={}", encode(date))));
    }
    let report: JsonResponse<UsageReport> = invocation.client()?.get(&target)?;
    let UsageReport { from, to, items } = &report.view;
    let mut table = Table::new(&[
        "PROJECT",
        "VM HOURS",
        "VCPU HOURS",
        "MEMORY GIB HOURS",
        "DISK GIB HOURS",
        "DEVICE HOURS",
        "COST",
        "NOW PER HOUR",
    ]);
    for it in items {
        let hours =
            [it.vm_hours, it.vcpu_hours, it.memory_gib_hours, it.disk_gib_hours, it.device_hours];
        let mut cells = vec![Cell::new(&it.project)];
        cells.extend(hours.map(|hours| Cell::new(format!("{hours:.1}"))));
        cells.extend([it.cost, it.current.hourly].map(Cell::new));
        table.row(cells);
    }
    let text = format!("From {from} to {to}\n{}", section(invocation, &table));
    invocation.output.print(&report.value, text)
}
