//! `novacron host updates`: the pending updates of the hosts' operating systems.

use novacron_api::host::HostView;
use novacron_protocol::host::system::{SystemReport, SystemSummary};

use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table, Tone};

pub(super) fn pending(system: &SystemSummary) -> Cell {
    let reboot = if system.needs_reboot { ", needs a reboot" } else { "" };
    match (system.updates, system.security_updates) {
        (0, _) if !system.needs_reboot => Cell::toned("none", Tone::Good),
        (0, _) => Cell::toned("needs a reboot", Tone::Warn),
        (all, 0) => Cell::new(format!("{all}{reboot}")),
        (all, security) => {
            Cell::toned(format!("{all}, {security} for security{reboot}"), Tone::Warn)
        }
    }
}

pub(super) fn summaries(invocation: &Invocation, hosts: &[HostView]) -> String {
    let mut table = Table::new(&["NAME", "SYSTEM", "KERNEL", "UPDATES", "ROLLBACK"]);
    for host in hosts.iter().filter(|host| host.cloud.is_none()) {
        let system = host.system.as_ref();
        table.row(vec![
            Cell::new(&host.meta.name),
            Cell::or_dash(system.map(|it| &it.release)),
            Cell::or_dash(system.map(|it| &it.kernel)),
            system.map_or_else(|| Cell::dim("unknown; install novacron-updater"), pending),
            Cell::or_dash(system.map(|it| if it.can_roll_back { "yes" } else { "no" })),
        ]);
    }
    invocation.output.table_or(&table, "no hosts")
}

pub(super) fn show(invocation: &Invocation, path: &str) -> CliResult {
    let report = invocation.client()?.get::<SystemReport>(path)?;
    let mut table = Table::new(&["PACKAGE", "INSTALLED", "AVAILABLE", "SECURITY"]);
    for update in &report.view.packages {
        table.row(vec![
            Cell::new(&update.name),
            Cell::new(&update.installed),
            Cell::new(&update.available),
            Cell::or_dash(update.is_security.then_some("yes")),
        ]);
    }
    let none = match report.view.summary.needs_reboot {
        true => "no updates are pending, but installed ones need a reboot",
        false => "no updates are pending",
    };
    invocation.output.print(&report.value, invocation.output.table_or(&table, none))
}
