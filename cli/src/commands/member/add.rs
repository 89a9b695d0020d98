//! `novacron member add`: creates a join token and prints setup instructions.

use std::thread;
use std::time::{Duration, Instant};

use novacron_api::member::{MemberRole, MemberView};
use novacron_api::token::{CreateToken, TokenCreated};
use novacron_client::{Client, JsonResponse};
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{MemberId, Millis};
use serde_json::json;

use super::advice;
use crate::commands::identity::token::ttl;
use crate::error::{CliError, CliResult};
use crate::interrupt::InterruptHint;
use crate::invocation::Invocation;
use crate::output::progress::Progress;
use crate::output::{self, age};
use crate::resolve;

#[derive(Debug, clap::Args)]
pub(crate) struct AddMemberArgs {
    /// Replace this control-plane member (ID or name) once the new member has caught up with the
    /// Raft log
    #[arg(long, value_name = "MEMBER")]
    replace: Option<String>,
    /// Set how long the join token is valid, from 1s to 30d
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = ttl)]
    ttl: Millis,
    /// Wait until the new member becomes a voter
    #[arg(long)]
    wait: bool,
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn run(invocation: &Invocation, options: &AddMemberArgs) -> CliResult {
    let client = invocation.client()?;
    let members = client.list::<MemberView>("/members")?.view;
    let old = options.replace.as_ref().map(|old| resolve::find::<MemberView>(client, old));
    let old = old.transpose()?.map(|old| old.view);
    let request = CreateToken {
        replaces: old.as_ref().map(|old| old.meta.id),
        ..CreateToken::new(JoinRole::Member, options.ttl)
    };
    let created: JsonResponse<TokenCreated> = client.post("/tokens", &request)?;
    let commands = [
        format!("runuser -u novacron -- novacron-controlplane join {}", created.view.text),
        "systemctl start novacron-controlplane".to_owned(),
    ];
    let mut value = created.value;
    value["commands"] = json!(commands);
    invocation.output.show(&value, || Ok(instructions(&commands, old.as_ref(), options.ttl)))?;
    if let (None, Some(text)) = (&old, advice::on_unreachable_voter(&members)) {
        output::note(&text);
    }
    if options.wait {
        let newest = members.iter().map(|member| member.meta.id).max().unwrap_or(MemberId(0));
        wait_for_vote(client, newest, options.ttl)?;
    }
    Ok(())
}

fn instructions(commands: &[String], old: Option<&MemberView>, ttl: Millis) -> String {
    let commands: String = commands.iter().map(|command| format!("  {command}\n")).collect();
    let then = match old {
        None => {
            "The member joins as a learner and becomes a voter once it has caught up.".to_owned()
        }
        Some(old) => format!(
            "The member joins as a learner. Once it has caught up, it replaces {name}, which \
             is removed permanently.",
            name = old.meta.name
        ),
    };
    format!(
        "Set the new machine's addresses in /etc/novacron/controlplane.toml, then run as \
         root:\n\n{commands}\nThe token can be used once within {}. {then}\n",
        age::span(ttl)
    )
}

/// Waits until a newly joined member becomes a Raft voter. `newest` is the highest member ID before
/// the join.
fn wait_for_vote(client: &Client, newest: MemberId, ttl: Millis) -> CliResult {
    let _hint =
        InterruptHint::set("the token remains valid; check progress with `novacron member list`");
    let progress = Progress::start();
    let started = Instant::now();
    loop {
        let members = client.list::<MemberView>("/members")?.view;
        match members.iter().find(|member| member.meta.id > newest) {
            Some(member) if member.role == MemberRole::Voter => {
                drop(progress);
                output::note(&format!("{} is now a voter", member.meta.name));
                return Ok(());
            }
            Some(member) => progress.set(format!("{} is {}", member.meta.name, member.role), ""),
            None if started.elapsed() > Duration::from(ttl) => {
                return Err(CliError::new("the token expired before a member joined").hint(
                    "run `novacron member add` again, then the printed commands on the new \
                     machine",
                ));
            }
            None => progress.set("waiting for the new member to join", ""),
        }
        thread::sleep(POLL_INTERVAL);
    }
}
