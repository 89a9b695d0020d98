//! The commands of `novacron cluster` that concern its recovery from a backup.

use novacron_api::cluster::recovery::{AcceptRestore, ClusterRecoveryView, RecoveryModeView};
use novacron_protocol::Name;

use crate::error::CliResult;
use crate::invocation::Invocation;

pub(super) fn differences(invocation: &Invocation) -> CliResult {
    let recovery = invocation.client()?.get::<ClusterRecoveryView>("/cluster/recovery")?;
    let idle = || "the cluster is not in recovery mode\n".to_owned();
    invocation
        .output
        .print(&recovery.value, recovery.view.mode.as_ref().map_or_else(idle, describe))
}

pub(super) fn accept(invocation: &Invocation, force: bool) -> CliResult {
    let (client, request) = (invocation.client()?, AcceptRestore { force });
    let recovery = client.post::<ClusterRecoveryView>("/cluster/recovery/accept", &request)?;
    invocation.output.print(&recovery.value, "recovery mode has ended\n".to_owned())
}

fn describe(mode: &RecoveryModeView) -> String {
    let list = |hosts: &[Name]| match hosts {
        [] => "none".to_owned(),
        _ => Vec::from_iter(hosts.iter().map(Name::as_str)).join(", "),
    };
    let mut lines = vec![
        format!("The backup has the state of {}.", mode.state_at),
        format!("Hosts that have reported: {}", list(&mode.reported_hosts)),
        format!("Hosts that have not: {}", list(&mode.silent_hosts)),
        format!("Differences: {}", mode.differences.len() + mode.omitted as usize),
    ];
    lines.extend(mode.differences.iter().map(|difference| format!("  {difference}")));
    lines.extend((mode.omitted > 0).then(|| format!("  {} are not shown", mode.omitted)));
    lines.join("\n")
        + "\n\nHosts, users and tokens that were removed since then are back. Remove them again, \
           then run `novacron cluster accept`.\n"
}
