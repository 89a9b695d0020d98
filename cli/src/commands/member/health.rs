//! `novacron member health`: queries each member directly, so it works without a leader.
//!
//! A member's lag is the number of log entries between its applied index and the highest commit
//! index that any member reports.

use std::time::Duration;

use novacron_api::cluster::ClusterView;
use novacron_api::member::{MemberRole, MemberView};
use novacron_client::{Client, Endpoint};
use novacron_protocol::LogIndex;
use serde_json::{Value, json};

use super::advice;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table, Tone};

/// Short retry timeout, so that an unhealthy member does not delay the report.
const RETRY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of committed Raft log entries that a member may have left to apply and still
/// count as healthy.
const BEHIND_MAX: u64 = 1_000;

/// A control-plane member and its response to the health query.
struct MemberProbe {
    member: MemberView,
    response: Result<ClusterView, String>,
}

pub(super) fn run(invocation: &Invocation) -> CliResult {
    let client = invocation.client()?;
    let members = client.list::<MemberView>("/members?consistency=stale")?.view;
    let probes: Vec<MemberProbe> =
        members.into_iter().map(|member| examine(client, member)).collect();
    let seen = probes.iter().filter_map(|probe| probe.response.as_ref().ok());
    let committed = seen.map(|view| view.committed).max().unwrap_or(LogIndex(0));
    let value = Value::Array(probes.iter().map(|one| one.to_value(committed)).collect());
    let voters = probes.iter().filter(|one| one.member.role == MemberRole::Voter);
    let unreachable = voters.clone().filter(|one| one.response.is_err());
    let unreachable: Vec<&str> = unreachable.map(|one| one.member.meta.name.as_str()).collect();
    let advice: Vec<String> =
        advice::on_failed_probes(&unreachable, voters.count()).into_iter().collect();
    invocation.output.show(&value, || {
        let table = table(invocation, &probes, committed);
        Ok(format!("{table}{}", advice::paragraph(&advice)))
    })?;
    let is_healthy = probes.iter().all(|probe| probe.is_healthy(committed));
    if is_healthy { Ok(()) } else { Err(CliError::silent()) }
}

fn examine(client: &Client, member: MemberView) -> MemberProbe {
    let client = client.only(&Endpoint::of(&member.api_address)).with_retry_timeout(RETRY_TIMEOUT);
    let response = client.get("/cluster?consistency=stale");
    let response = response.map(|response| response.view).map_err(|error| error.to_string());
    MemberProbe { member, response }
}

impl MemberProbe {
    fn behind(&self, committed: LogIndex) -> Option<u64> {
        let view = self.response.as_ref().ok()?;
        Some(committed.0.saturating_sub(view.applied.0))
    }

    fn is_healthy(&self, committed: LogIndex) -> bool {
        let has_leader = self.response.as_ref().is_ok_and(|view| view.leader.is_some());
        has_leader && self.behind(committed).is_some_and(|behind| behind <= BEHIND_MAX)
    }

    fn to_value(&self, committed: LogIndex) -> Value {
        let view = self.response.as_ref().ok();
        json!({
            "member": { "id": self.member.meta.id, "name": self.member.meta.name },
            "role": self.member.role,
            "unreachable_since": self.member.unreachable_since,
            "healthy": self.is_healthy(committed),
            "leader": view.and_then(|view| view.leader.as_ref()),
            "term": view.map(|view| view.term),
            "applied": view.map(|view| view.applied),
            "behind": self.behind(committed),
            "version": view.map(|view| &view.version),
            "error": self.response.as_ref().err(),
        })
    }
}

fn table(invocation: &Invocation, probes: &[MemberProbe], committed: LogIndex) -> String {
    let mut table =
        Table::new(&[">ID", "NAME", "ROLE", "HEALTH", "FOLLOWS", ">TERM", ">APPLIED", ">BEHIND"]);
    for probe in probes {
        let view = probe.response.as_ref().ok();
        let leader = view.and_then(|view| view.leader.as_ref());
        let health = match &probe.response {
            Err(_) => Cell::toned("unreachable", Tone::Bad),
            Ok(_) if leader.is_none() => Cell::toned("no leader", Tone::Bad),
            Ok(_) if probe.is_healthy(committed) => Cell::toned("healthy", Tone::Good),
            Ok(_) => Cell::toned("behind", Tone::Warn),
        };
        table.row(vec![
            Cell::new(probe.member.meta.id),
            Cell::new(&probe.member.meta.name),
            Cell::new(probe.member.role),
            health,
            Cell::or_dash(leader.map(|leader| &leader.name)),
            Cell::or_dash(view.map(|view| view.term)),
            Cell::or_dash(view.map(|view| view.applied)),
            Cell::or_dash(probe.behind(committed)),
        ]);
    }
    invocation.output.table_or(&table, "no members")
}
