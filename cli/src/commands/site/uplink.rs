//! `novacron site uplink`: shows the queue of a site's uplink, and its traffic.

use novacron_api::site::{SiteUplinkView, SiteView};

use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::age;
use crate::output::table::{Cell, Fields, Table, Tone};
use crate::resolve;

pub(super) fn show(invocation: &Invocation, site: &str) -> CliResult {
    let client = invocation.client()?;
    let site = resolve::find::<SiteView>(client, site)?.view;
    let response = client.get::<SiteUplinkView>(&format!("/sites/{}/uplink", site.meta.id))?;
    let SiteUplinkView { queue, since, traffic, quota_used_percent, interfaces } = &response.view;
    let mut fields = Fields::default();
    fields
        .push("expected upload", Cell::or_dash(queue.upload))
        .push("expected download", Cell::or_dash(queue.download))
        .push("month began", Cell::new(since));
    match *quota_used_percent {
        Some(100..) => fields.push("quota", Cell::toned("spent; large transfers wait", Tone::Bad)),
        percent => fields.push("quota", Cell::or_dash(percent.map(|it| format!("{it} % used")))),
    };
    for it in interfaces {
        let (state, tone) = match (it.is_failed, it.is_active) {
            (true, _) => ("failed", Tone::Bad),
            (false, true) => ("active", Tone::Good),
            (false, false) => ("standby", Tone::Good),
        };
        fields.push("uplink", Cell::toned(format!("{} {}: {state}", it.host, it.interface), tone));
    }
    let mut transfers = Table::new(&[
        "HOST",
        "CLASS",
        "VM",
        "DIRECTION",
        ">LEFT",
        ">RATE",
        ">ENDS IN",
        ">DUE IN",
        "STATE",
    ]);
    for transfer in &queue.transfers {
        transfers.row(vec![
            Cell::new(&transfer.host),
            Cell::new(transfer.class),
            Cell::or_dash(transfer.vm.as_ref()),
            Cell::new(transfer.direction),
            Cell::or_dash(transfer.remaining),
            Cell::new(transfer.rate),
            Cell::or_dash(transfer.ends_in_ms.map(age::span)),
            Cell::or_dash(transfer.due_in_ms.map(age::span)),
            match (transfer.is_late, transfer.is_held) {
                (true, false) => Cell::toned("late", Tone::Bad),
                (true, true) => Cell::toned("late, held", Tone::Bad),
                (false, true) => Cell::toned("held", Tone::Warn),
                (false, false) => Cell::new("running"),
            },
        ]);
    }
    let mut month = Table::new(&["CLASS", ">THIS MONTH"]);
    for (class, bytes) in traffic {
        month.row(vec![Cell::new(class), Cell::new(bytes)]);
    }
    let output = &invocation.output;
    let tables =
        [output.table_or(&transfers, "no transfers"), output.table_or(&month, "no traffic")];
    output.print(&response.value, format!("{}\n{}", output.fields(&fields), tables.join("\n")))
}
