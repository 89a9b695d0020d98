//! `novacron token`: manages join tokens for hosts and members.

use clap::{Subcommand, ValueEnum};
use novacron_api::host::HostView;
use novacron_api::token::{
    CreateToken, TOKEN_TTL_MAX, TOKEN_TTL_MIN, TOKEN_USES_MAX, TokenCreated, TokenView,
};
use novacron_client::JsonResponse;
use novacron_protocol::types::unit::DurationError;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{Labels, Millis, Name};

use crate::commands::resource;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::age;
use crate::output::table::{Cell, Table, Tone};
use crate::resolve;

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a join token and print it; it cannot be shown again
    #[command(after_help = "Examples:
  novacron token create --role host
  novacron token create --role host --ttl 7d --uses 40 --site oslo --label rack=r12
  novacron token create --role host --host h7     # h7's certificate expired or was lost
  novacron-agent join --config /etc/novacron/agent.toml $(novacron token create --role host)")]
    Create {
        /// Choose whether the token lets a host or a control-plane member join
        #[arg(long)]
        role: JoinRoleArg,
        /// Set how long the join token is valid, from 1s to 30d
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = ttl)]
        ttl: Millis,
        /// Set how many nodes may join with the token
        #[arg(long, value_name = "COUNT", default_value_t = 1,
              value_parser = clap::value_parser!(u32).range(1..=i64::from(TOKEN_USES_MAX)))]
        uses: u32,
        /// Let an existing host (name or ID) rejoin with a new certificate
        #[arg(long, value_name = "HOST", conflicts_with = "uses")]
        host: Option<String>,
        /// Put the hosts that join into this site
        #[arg(long)]
        site: Option<Name>,
        /// Give the hosts that join this label; repeat for more
        #[arg(short = 'l', long = "label", value_name = "KEY=VALUE")]
        labels: Vec<String>,
        /// Let the hosts that join run only the VMs of this project; repeat for more
        #[arg(long = "allow-project", value_name = "PROJECT")]
        projects: Vec<Name>,
    },
    /// List join tokens without their secrets
    List,
    /// Revoke a join token; nodes that already joined are not affected
    #[command(alias = "revoke")]
    Delete {
        /// ID or ID prefix of the token
        token: String,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum JoinRoleArg {
    /// Admit a hypervisor host that runs novacron-agent
    Host,
    /// Admit an additional control-plane member
    Member,
}

pub(crate) fn ttl(text: &str) -> Result<Millis, String> {
    let span: Millis = text.parse().map_err(|error: DurationError| error.to_string())?;
    if (TOKEN_TTL_MIN..=TOKEN_TTL_MAX).contains(&span) {
        Ok(span)
    } else {
        Err("must be between 1s and 30d".to_owned())
    }
}

pub(crate) fn run(invocation: &Invocation, command: TokenCommand) -> CliResult {
    let client = invocation.client()?;
    match command {
        TokenCommand::Create { role, ttl, uses, host, site, labels, projects } => {
            let role = match role {
                JoinRoleArg::Host => JoinRole::Host,
                JoinRoleArg::Member => JoinRole::Member,
            };
            let host = host.map(|host| resolve::find::<HostView>(client, &host)).transpose()?;
            let host = host.map(|host| host.view.meta.id);
            let host_labels = Labels::from_pairs(labels.iter().map(String::as_str))
                .map_err(|error| CliError::new(format!("invalid --label: {error}")))?;
            let request = CreateToken {
                uses,
                host,
                site,
                host_labels,
                projects,
                ..CreateToken::new(role, ttl)
            };
            let created: JsonResponse<TokenCreated> = client.post("/tokens", &request)?;
            invocation.output.print(&created.value, format!("{}\n", created.view.text))
        }
        TokenCommand::List => resource::list(invocation, "", list),
        TokenCommand::Delete { token } => {
            let token = resolve::find::<TokenView>(client, &token)?;
            client.delete(&format!("/tokens/{}", token.view.meta.id))?;
            invocation
                .output
                .print(&token.value, format!("token {} is revoked\n", token.view.meta.id))
        }
    }
}

fn list(invocation: &Invocation, tokens: &[TokenView]) -> String {
    let mut table = Table::new(&["ID", "ROLE", "STATE", ">USES LEFT", ">EXPIRES", "BY", ">AGE"]);
    for (token, id) in resolve::with_short_ids(tokens, |token| token.meta.id) {
        let role = match (token.role, token.host) {
            (JoinRole::Host, Some(_)) => "host (rejoin)",
            (JoinRole::Host, None) => "host",
            (JoinRole::Member, _) => "member",
        };
        let role = token.claim.as_ref().map_or(role.to_owned(), |claim| {
            format!("claim of {} ({:.19})", claim.name, claim.machine.to_string())
        });
        let role = token.site.as_ref().map_or(role.clone(), |site| format!("{role} in {site}"));
        let state = match (token.valid, token.uses_left) {
            (true, _) => Cell::toned("valid", Tone::Good),
            (false, 0) => Cell::dim("used up"),
            (false, _) => Cell::dim("expired"),
        };
        table.row(vec![
            Cell::new(id),
            Cell::new(role),
            state,
            Cell::new(token.uses_left),
            Cell::new(age::until(token.expires_at, invocation.now)),
            Cell::or_dash(token.meta.owner.as_ref()),
            Cell::new(age::since(token.meta.created_at, invocation.now)),
        ]);
    }
    invocation.output.table_or(&table, "no tokens; create one with `novacron token create`")
}
