//! `novacron member`: manages control-plane members.

mod add;
mod advice;
mod autopilot;
mod health;

use std::time::{Duration, Instant};

use clap::Subcommand;
use novacron_api::ProblemCode;
use novacron_api::member::{LeadershipTransferred, MemberRole, MemberView, TransferLeadership};
use novacron_client::{Client, ClientError, JsonResponse};

use super::resource;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{self, age};
use crate::resolve;

#[derive(Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// List control-plane members, with recommended actions
    List,
    /// Show a member
    Show {
        /// Name or ID of the member
        member: String,
    },
    /// Query each member for its health and replication lag
    ///
    /// Exits with status 1 if a member is unreachable, has no leader or lags far behind.
    Health,
    /// Create a join token for a new member and print the setup commands
    #[command(after_help = "Examples:
  novacron member add
  novacron member add --replace m2        # removes m2 once the new member has caught up
  novacron member add --replace m2 --wait")]
    Add(add::AddMemberArgs),
    /// Remove a member from the control plane
    ///
    /// Its identity is revoked permanently. The request is rejected if the cluster would lose
    /// quorum.
    #[command(alias = "remove")]
    Delete {
        /// Number or name of the member
        member: String,
    },
    /// Transfer Raft leadership to another member without failing requests
    Transfer {
        /// Number or name of the new leader [default: the member that can take over fastest]
        member: Option<String>,
    },
    /// Show or configure automatic removal of dead members (off by default)
    #[command(after_help = "Examples:
  novacron member autopilot
  novacron member autopilot --remove-dead-after 1d
  novacron member autopilot --off")]
    Autopilot(autopilot::AutopilotArgs),
}

/// How long to wait for a member's removal, which takes a few round trips in a healthy cluster.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn run(invocation: &Invocation, command: MemberCommand) -> CliResult {
    match command {
        MemberCommand::Show { member } => {
            resource::show_fields(invocation, "member", "members", &member)
        }
        MemberCommand::List => resource::list(invocation, "", list),
        MemberCommand::Health => health::run(invocation),
        MemberCommand::Add(options) => add::run(invocation, &options),
        MemberCommand::Delete { member } => remove(invocation, &member),
        MemberCommand::Transfer { member } => transfer(invocation, member.as_deref()),
        MemberCommand::Autopilot(options) => autopilot::run(invocation, &options),
    }
}

fn list(invocation: &Invocation, members: &[MemberView]) -> String {
    let mut table = Table::new(&[
        ">ID",
        "NAME",
        "ROLE",
        "LAST SEEN",
        "LEADER",
        "API",
        "CLUSTER ADDRESS",
        ">AGE",
    ]);
    for member in members {
        let role = match member.role {
            MemberRole::Voter => Tone::Good,
            MemberRole::Joining | MemberRole::Learner | MemberRole::Leaving => Tone::Warn,
        };
        let last_seen = match member.unreachable_since {
            Some(since) => {
                let span = age::since(since, invocation.now);
                Cell::toned(format!("{span} ago"), Tone::Bad)
            }
            None => Cell::new("now"),
        };
        table.row(vec![
            Cell::new(member.meta.id),
            Cell::new(&member.meta.name),
            Cell::toned(member.role, role),
            last_seen,
            Cell::or_dash(member.leader.then_some("leader")),
            Cell::new(&member.api_address),
            Cell::new(&member.cluster_address),
            Cell::new(age::since(member.meta.created_at, invocation.now)),
        ]);
    }
    let table = invocation.output.table_or(&table, "no members");
    format!("{table}{}", advice::paragraph(&advice::on_members(members)))
}

fn remove(invocation: &Invocation, member: &str) -> CliResult {
    let client = invocation.client()?;
    let member = resolve::find::<MemberView>(client, member)?;
    let (id, name) = (member.view.meta.id, &member.view.meta.name);
    client.delete(&format!("/members/{id}"))?;
    let text = match has_left(client, &member.view)? {
        true => format!("{name} is removed and its identity revoked; its process will exit\n"),
        false => format!(
            "{name} is leaving and will be removed once the other members have a quorum \
             without it; see `novacron member health`\n"
        ),
    };
    invocation.output.print(&member.value, text)
}

/// Polls until the member is removed. Returns false on timeout.
fn has_left(client: &Client, member: &MemberView) -> CliResult<bool> {
    let started = Instant::now();
    while started.elapsed() < REMOVAL_TIMEOUT {
        match client.get::<MemberView>(&format!("/members/{}", member.meta.id)) {
            Err(error) if error.is(ProblemCode::NotFound) => return Ok(true),
            // The CLI may have been connected to the control-plane member that is being removed. A
            // connection error is therefore expected, so keep polling.
            Ok(_) | Err(ClientError::Unreachable { .. }) => std::thread::sleep(POLL_INTERVAL),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(false)
}

fn transfer(invocation: &Invocation, to: Option<&str>) -> CliResult {
    let client = invocation.client()?;
    let to = to.map(|to| resolve::find::<MemberView>(client, to)).transpose()?;
    let request = TransferLeadership { to: to.map(|to| to.view.meta.id) };
    let done: JsonResponse<LeadershipTransferred> = client.post("/cluster/leadership", &request)?;
    let LeadershipTransferred { from, to, took_ms } = &done.view;
    let text = match from == to {
        true => format!("{} is already the leader\n", to.name),
        false => format!(
            "leadership transferred to {} from {} in {} ms\n",
            to.name, from.name, took_ms.0
        ),
    };
    if from.id != to.id {
        output::note("the previous leader can be elected again in a later election");
    }
    invocation.output.print(&done.value, text)
}
