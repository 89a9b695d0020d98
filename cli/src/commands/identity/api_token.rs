//! `novacron api-token`: manages the long-lived credentials of scripts.

use clap::Subcommand;
use novacron_api::identity::api_token::{ApiTokenCreated, ApiTokenView, CreateApiToken};
use novacron_client::encode;
use novacron_protocol::identity::access::TokenScope;
use novacron_protocol::{Millis, Name};
use serde_json::json;

use super::user::UserFilter;
use crate::commands::resource;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table};
use crate::output::{self, age};

#[derive(Debug, Subcommand)]
pub(crate) enum ApiTokenCommand {
    /// Create an API token and print it; it cannot be shown again
    #[command(after_help = "Examples:
  novacron api-token create laptop --ttl 90d
  novacron api-token create deploy --user ci --project web --role operator

If --project or the context selects a project, the token is limited to that project.")]
    Create {
        /// Name of the token
        name: Name,
        /// Create the token for this user instead of yourself
        #[arg(long)]
        user: Option<Name>,
        /// Limit the token to the permissions of this role
        #[arg(long)]
        role: Option<Name>,
        /// Allow the token in all of the user's projects, even if one is selected
        #[arg(short = 'A', long)]
        all_projects: bool,
        /// Set how long the token is valid [default: no expiry]
        #[arg(long, value_name = "DURATION")]
        ttl: Option<Millis>,
    },
    /// List API tokens without their secrets
    List(UserFilter),
    /// Revoke an API token
    #[command(alias = "revoke")]
    Delete {
        /// Name or ID of the token
        token: String,
        /// Look the name up among this user's tokens instead of yours
        #[arg(long)]
        user: Option<Name>,
    },
}

pub(crate) fn run(invocation: &Invocation, command: ApiTokenCommand) -> CliResult {
    let client = invocation.client()?;
    match command {
        ApiTokenCommand::Create { name, user, role, all_projects, ttl } => {
            let project = if all_projects { None } else { invocation.project()? };
            let request =
                CreateApiToken { name, user, scope: TokenScope { project, role }, ttl_ms: ttl };
            let created = client.post::<ApiTokenCreated>("/api-tokens", &request)?;
            if let Some(project) = &request.scope.project {
                output::note(&format!("the token is limited to project {project}"));
            }
            invocation.output.print(&created.value, format!("{}\n", created.view.token))
        }
        ApiTokenCommand::List(filter) => {
            let tokens = client.list::<ApiTokenView>(&format!("/api-tokens{}", filter.query()))?;
            invocation.output.show(&tokens.value, || Ok(list(invocation, &tokens.view)))
        }
        ApiTokenCommand::Delete { token, user } => {
            let query = resource::query(user.as_ref().map(|user| ("user", user.as_str())));
            client.delete(&format!("/api-tokens/{}{query}", encode(&token)))?;
            invocation.output.print(&json!({}), format!("API token {token} is revoked\n"))
        }
    }
}

fn list(invocation: &Invocation, tokens: &[ApiTokenView]) -> String {
    let mut table = Table::new(&["NAME", "USER", "PROJECT", "ROLE", ">EXPIRES", ">AGE", "ID"]);
    for token in tokens {
        table.row(vec![
            Cell::new(&token.name),
            Cell::new(&token.user),
            Cell::or_dash(token.scope.project.as_ref()),
            Cell::or_dash(token.scope.role.as_ref()),
            Cell::new(
                token
                    .expires_at
                    .map_or_else(|| "never".to_owned(), |at| age::until(at, invocation.now)),
            ),
            Cell::new(age::since(token.created_at, invocation.now)),
            Cell::dim(token.id),
        ]);
    }
    invocation.output.table_or(&table, "no API tokens")
}
