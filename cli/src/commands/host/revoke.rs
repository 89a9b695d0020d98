//! `novacron host revoke`: lists the resources exposed to a revoked host.

use std::fmt::Write as _;

use novacron_api::host::HostRevocation;
use novacron_client::JsonResponse;

use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table};

pub(super) fn report(invocation: &Invocation, revoked: &JsonResponse<HostRevocation>) -> CliResult {
    let HostRevocation { host, exposed, omitted } = &revoked.view;
    let mut table = Table::new(&["KIND", "PROJECT", "NAME", "IF THE HOST WAS STOLEN"]);
    for object in exposed {
        table.row(vec![
            Cell::new(&object.kind),
            Cell::or_dash(object.project.as_ref()),
            Cell::new(&object.name),
            Cell::new(&object.advice),
        ]);
    }
    let name = &host.meta.name;
    let mut text = format!(
        "{name} is revoked, and its backup and storage keys are rotated. Its most recent backups are now untrusted.\n\n"
    );
    text += &invocation.output.table_or(&table, "no exposed resources are visible to you");
    if *omitted > 0 {
        let _ = writeln!(text, "and {omitted} object(s) that you may not read");
    }
    let _ = writeln!(
        text,
        "\nLet a machine take its place with `novacron host replace {name}`, or remove it with `novacron host delete {name} --lost`."
    );
    invocation.output.print(&revoked.value, text)
}
