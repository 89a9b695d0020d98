//! Cluster-wide commands. `novacron cluster` shows the status and endpoints, and takes backups.

mod backup;
mod ca;
pub(crate) mod chaos;
pub(crate) mod doctor;
pub(crate) mod dwcp;
pub(crate) mod event;
pub(crate) mod ha;
pub(crate) mod recovery;
pub(crate) mod support_bundle;
pub(crate) mod upgrade;

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use novacron_api::ProblemCode;
use novacron_api::cluster::ClusterView;
use novacron_api::identity::ca::RotateCa;
use novacron_api::member::{MemberRole, MemberView};
use novacron_archive::ImageInclusion;
use novacron_client::{Client, ClientError, Endpoint, JsonResponse};
use novacron_protocol::cluster::ClusterCounts;
use serde_json::json;

use crate::context;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::table::{Cell, Fields, Tone};
use crate::output::{self, age};

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show a summary of the cluster's health
    Status,
    /// List the members' API endpoints
    #[command(
        after_help = "The context file written by `init` lists only the first member.\nUse --save to add the \
     others, so that the CLI can fail over to them."
    )]
    Endpoints {
        /// Add the control-plane members' API endpoints to the CLI's context file
        #[arg(long)]
        save: bool,
    },
    /// Back up the control plane to an encrypted file
    ///
    /// The backup contains the desired state, users, the cluster CA key and images, but no VM
    /// disks. Restore it with `novacron-controlplane restore`.
    #[command(after_help = "Examples:
  novacron cluster backup lab.backup
  novacron cluster backup --key-file /root/backup.key --without-images /srv/backups/lab.backup
  novacron cluster backup --key-file backup.key - | ssh vault 'cat > lab.backup'")]
    Backup {
        #[command(flatten)]
        args: backup::BackupArgs,
        /// Exclude image data; images must be imported again after a restore
        #[arg(long)]
        without_images: bool,
        /// Overwrite an existing backup file
        #[arg(long)]
        force: bool,
    },
    /// Create the key that opens every repository, and start daily control-plane backups
    ///
    /// The cluster gets only the public half. Keep the file outside the cluster.
    RecoveryKey {
        /// Path of the key file to create
        file: PathBuf,
        /// Replace the cluster's recovery key; older control-plane backups still need the old one
        #[arg(long)]
        replace: bool,
    },
    /// Show how the hosts differ from the backup that was restored
    Differences,
    /// Accept those differences, and end the recovery mode that follows a restore
    Accept {
        /// Go on without the hosts that have not reported, although they may have newer disks
        #[arg(long)]
        force: bool,
    },
    /// Show the cluster CA and the progress of a rotation
    Ca {
        /// Replace the CA certificates in the CLI's context file with the current ones
        #[arg(long)]
        save: bool,
    },
    /// Replace the cluster CA and all certificates, without downtime
    ///
    /// All members must be running. Disconnected hosts catch up when they return. All join tokens
    /// are deleted. If a rotation is in progress, the command waits for that one.
    RotateCa {
        /// Require a rejoin token from hosts that miss the rotation (use if the CA key was stolen)
        #[arg(long)]
        strict: bool,
        /// Return without waiting for the rotation to finish
        #[arg(long)]
        detach: bool,
    },
    /// Verify a backup file offline and summarize its contents
    Verify {
        #[command(flatten)]
        args: backup::BackupArgs,
    },
}

pub(crate) fn run(invocation: &Invocation, command: ClusterCommand) -> CliResult {
    match command {
        ClusterCommand::Status => run_status(invocation),
        ClusterCommand::Endpoints { save } => run_endpoints(invocation, save),
        ClusterCommand::Backup { args, without_images, force } => {
            if !force {
                args.refuse_existing()?;
            }
            let images =
                if without_images { ImageInclusion::LeftOut } else { ImageInclusion::Included };
            backup::take(invocation, &args, images)
        }
        ClusterCommand::RecoveryKey { file, replace } => {
            recovery::create_key(invocation, &file, replace)
        }
        ClusterCommand::Differences => recovery::differences(invocation),
        ClusterCommand::Accept { force } => recovery::accept(invocation, force),
        ClusterCommand::Ca { save } => ca::show(invocation, save),
        ClusterCommand::RotateCa { strict, detach } => {
            ca::rotate(invocation, RotateCa { strict }, detach)
        }
        ClusterCommand::Verify { args } => backup::verify(invocation, &args),
    }
}

fn run_endpoints(invocation: &Invocation, save: bool) -> CliResult {
    let members = invocation.client()?.list::<MemberView>("/members")?;
    let endpoints = endpoints(&members.view);
    let list: String = endpoints.iter().map(|endpoint| format!("{endpoint}\n")).collect();
    invocation.output.show(&json!(list.lines().collect::<Vec<_>>()), || Ok(list.clone()))?;
    if save {
        let path = invocation.context_path()?;
        let added = context::endpoints::add(&path, &endpoints)?;
        output::note(&format!("{} endpoint(s) added to {}", added.len(), path.display()));
    }
    Ok(())
}

/// Returns the API endpoints of voters and learners, skipping members that are joining or leaving.
pub(crate) fn endpoints(members: &[MemberView]) -> Vec<Endpoint> {
    let settled = members
        .iter()
        .filter(|member| matches!(member.role, MemberRole::Voter | MemberRole::Learner));
    settled.map(|member| Endpoint::of(&member.api_address)).collect()
}

fn run_status(invocation: &Invocation) -> CliResult {
    let client = invocation.new_client()?.with_retry_timeout(Duration::ZERO);
    let (cluster, members) = match view(&client, "") {
        // Fall back to a stale read, because status matters most when there is no leader.
        Err(error) if error.is(ProblemCode::Unavailable) => {
            output::note(&format!("{error}; showing one member's possibly stale state"));
            view(&client, "?consistency=stale")?
        }
        response => response?,
    };
    if recovery::find(&client).is_some_and(|recovery| recovery.mode.is_some()) {
        output::note("the cluster is in recovery mode; see `novacron cluster differences`");
    }
    let mut value = cluster.value;
    value["members"] = members.value;
    invocation.output.show(&value, || Ok(status(invocation, &cluster.view, &members.view)))
}

fn view(
    client: &Client,
    query: &str,
) -> Result<(JsonResponse<ClusterView>, JsonResponse<Vec<MemberView>>), ClientError> {
    let cluster = client.get(&format!("/cluster{query}"))?;
    Ok((cluster, client.list(&format!("/members{query}"))?))
}

fn status(invocation: &Invocation, cluster: &ClusterView, members: &[MemberView]) -> String {
    let mut fields = Fields::default();
    let leader = match &cluster.leader {
        Some(leader) => Cell::toned(format!("{} (term {})", leader.name, cluster.term), Tone::Good),
        None => Cell::toned("none (the cluster is read-only)", Tone::Bad),
    };
    let counts = cluster.counts;
    let created = age::since(cluster.created_at, invocation.now);
    let log = format!(
        "{} committed, {} applied on {}",
        cluster.committed, cluster.applied, cluster.member.name
    );
    fields
        .push("cluster", Cell::new(format!("{}, {created} old, {}", cluster.name, cluster.id)))
        .push("leader", leader)
        .push("members", member_cell(&counts, members))
        .push("hosts", out_of(counts.hosts_connected, counts.hosts, "connected"))
        .push("VMs", out_of(counts.vms_running, counts.vms, "running"))
        .push("images", Cell::new(counts.images))
        .push("operations", Cell::new(format!("{} open", counts.operations_open)))
        .push("log", Cell::new(log))
        .push("release", release_cell(cluster));
    invocation.output.fields(&fields)
}

/// Formats the NovaCron version for `cluster status`, with a warning if a rolling upgrade is
/// incomplete.
fn release_cell(cluster: &ClusterView) -> Cell {
    let ClusterView { version: release, member, .. } = cluster;
    match cluster.protocol {
        Some(protocol) if protocol.cluster < protocol.member => {
            let text = format!(
                "{release} on {}; the cluster uses protocol v{}, and v{} once all members are \
                 upgraded and `novacron upgrade finalize` has run",
                member.name, protocol.cluster, protocol.member
            );
            Cell::toned(text, Tone::Warn)
        }
        _ => Cell::new(release),
    }
}

/// Formats the voter count, member names and failure tolerance.
fn member_cell(counts: &ClusterCounts, members: &[MemberView]) -> Cell {
    let name = |member: &MemberView| match member.role {
        MemberRole::Voter => member.meta.name.to_string(),
        role => format!("{} is {role}", member.meta.name),
    };
    let names: Vec<String> = members.iter().map(name).collect();
    let spare = counts.voters.saturating_sub(1) / 2;
    let text = format!(
        "{} of {} voting ({}); failure tolerance {spare}",
        counts.voters,
        counts.members,
        names.join(", ")
    );
    Cell::toned(text, if counts.voters == counts.members { Tone::Good } else { Tone::Warn })
}

fn out_of(count: u32, all: u32, label: &str) -> Cell {
    let tone = if count == all { Tone::Good } else { Tone::Warn };
    match all {
        0 => Cell::dim("none"),
        _ => Cell::toned(format!("{count} of {all} {label}"), tone),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fixture::invocation;
    use crate::testing::with_meta;

    #[test]
    fn status_shows_leader_members_hosts_and_vms() {
        let cluster: ClusterView = serde_json::from_value(json!({
            "id": "0192ab00-0000-7000-8000-000000000001", "name": "lab",
            "created_at": "2026-11-20T08:40:01.000Z",
            "leader": { "id": 2, "name": "m2" }, "term": 4, "member": { "id": 1, "name": "m1" },
            "committed": 120, "applied": 119,
            "counts": { "members": 3, "voters": 2, "hosts": 3, "hosts_connected": 3, "vms": 6,
                        "vms_running": 5, "images": 1, "operations_open": 0 },
            "version": "0.1.0",
        }))
        .unwrap();
        let member = |id: u32, role: &str| -> MemberView {
            serde_json::from_value(with_meta(json!({
                "id": id, "name": format!("m{id}"), "role": role, "leader": id == 2,
                "cluster_address": "10.0.0.1:7410", "api_address": "10.0.0.1:7411",
                "created_at": "2026-11-20T08:40:01.000Z",
            })))
            .unwrap()
        };
        let members = [member(1, "voter"), member(2, "voter"), member(3, "learner")];
        insta::assert_snapshot!(status(&invocation(), &cluster, &members), @r"
        cluster:     lab, 1d old, 0192ab00-0000-7000-8000-000000000001
        leader:      m2 (term 4)
        members:     2 of 3 voting (m1, m2, m3 is learner); failure tolerance 0
        hosts:       3 of 3 connected
        VMs:         5 of 6 running
        images:      1
        operations:  0 open
        log:         120 committed, 119 applied on m1
        release:     0.1.0
        ");
        let urls: Vec<String> =
            endpoints(&[member(1, "voter"), member(2, "leaving"), member(3, "learner")])
                .iter()
                .map(ToString::to_string)
                .collect();
        assert_eq!(urls, ["https://10.0.0.1:7411"; 2], "leaving members are skipped");
        let protocol = serde_json::from_value(json!({ "cluster": 7, "member": 8 })).unwrap();
        let upgrading =
            status(&invocation(), &ClusterView { protocol, ..cluster.clone() }, &members);
        assert!(upgrading.contains("0.1.0 on m1; the cluster uses protocol v7, and v8 once all"));
        let lost = ClusterView { leader: None, ..cluster };
        assert!(status(&invocation(), &lost, &members).contains("leader:      none"));
    }
}
