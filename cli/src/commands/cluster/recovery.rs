//! The commands of `novacron cluster` that concern its recovery from a backup.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use novacron_api::cluster::recovery::{
    AcceptRestore, ClusterRecoveryView, RecoveryModeView, SetRecoveryKey,
};
use novacron_archive::BackupKey;
use novacron_client::Client;
use novacron_protocol::Name;

use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;

pub(super) fn create_key(invocation: &Invocation, path: &Path, replace: bool) -> CliResult {
    let (client, file) = (invocation.client()?, path.display());
    if client.get::<ClusterRecoveryView>("/cluster/recovery")?.view.has_key && !replace {
        return Err(CliError::new("the cluster already has a recovery key").hint("use --replace"));
    }
    // The secret is durable before anything is encrypted to it.
    let (identity, public_key) = BackupKey::generate();
    write_new(path, &identity)
        .map_err(|error| CliError::new(format!("cannot create {file}: {error}")))?;
    let recovery = client
        .put::<ClusterRecoveryView>("/cluster/recovery/key", &SetRecoveryKey { public_key })?;
    let text = format!("{file} is the recovery key; keep it outside the cluster\n");
    invocation.output.print(&recovery.value, text)
}

fn write_new(path: &Path, secret: &str) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(secret.as_bytes())?;
    file.sync_all()?;
    novacron_atomic_file::sync_parent(path)
}

/// Returns the recovery state for a hint, or `None` if the caller cannot read it.
pub(crate) fn find(client: &Client) -> Option<ClusterRecoveryView> {
    client.get("/cluster/recovery?consistency=stale").ok().map(|response| response.view)
}

pub(super) fn differences(invocation: &Invocation) -> CliResult {
    let recovery = invocation.client()?.get::<ClusterRecoveryView>("/cluster/recovery")?;
    let idle = || with_waiting_sites("the cluster is not in recovery mode", &recovery.view);
    invocation
        .output
        .print(&recovery.value, recovery.view.mode.as_ref().map_or_else(idle, describe))
}

pub(super) fn accept(invocation: &Invocation, force: bool) -> CliResult {
    let (client, request) = (invocation.client()?, AcceptRestore { force });
    let recovery = client.post::<ClusterRecoveryView>("/cluster/recovery/accept", &request)?;
    invocation
        .output
        .print(&recovery.value, with_waiting_sites("recovery mode has ended", &recovery.view))
}

fn with_waiting_sites(summary: &str, recovery: &ClusterRecoveryView) -> String {
    match &recovery.awaited_hosts[..] {
        [] => format!("{summary}\n"),
        hosts => format!(
            "{summary}, except in the sites of these hosts, which have not reported: {}\n\
             If one of them is powered off, run `novacron host confirm-down NAME`.\n",
            list(hosts)
        ),
    }
}

fn list(hosts: &[Name]) -> String {
    match hosts {
        [] => "none".to_owned(),
        _ => Vec::from_iter(hosts.iter().map(Name::as_str)).join(", "),
    }
}

fn describe(mode: &RecoveryModeView) -> String {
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
