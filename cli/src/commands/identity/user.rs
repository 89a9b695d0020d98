//! `novacron user`: manages API users.

use clap::{Subcommand, ValueEnum};
use novacron_protocol::Name;
use novacron_protocol::api::user::{CreateUser, UserCreated, UserRole, UserSpec, UserView};

use super::resource;
use crate::client::JsonResponse;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::{age, table::Cell, table::Table};
use crate::resolve;

#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Create a user and print their API token; it cannot be shown again
    #[command(after_help = "Examples:
  novacron user create ann --role operator

Put the token in a new context file, with the endpoints and ca_pem from your own.")]
    Create {
        /// Name of the user
        name: Name,
        /// Set the user's role
        #[arg(long)]
        role: UserRoleArg,
    },
    /// List users
    List,
    /// Delete a user and revoke their token
    Delete {
        /// Name or ID of the user
        user: String,
    },
}

/// User roles. Each includes the permissions of the previous one.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum UserRoleArg {
    /// Allow reading all resources, except secrets
    Viewer,
    /// Allow viewer access, plus managing VMs and images and cordoning hosts
    Operator,
    /// Allow operator access, plus managing users, tokens and control-plane members and removing
    /// hosts
    Admin,
}

pub(crate) fn run(invocation: &Invocation, command: UserCommand) -> CliResult {
    match command {
        UserCommand::Create { name, role } => {
            let role = match role {
                UserRoleArg::Viewer => UserRole::Viewer,
                UserRoleArg::Operator => UserRole::Operator,
                UserRoleArg::Admin => UserRole::Admin,
            };
            let created: JsonResponse<UserCreated> =
                invocation.client()?.post("/users", &CreateUser::new(name, UserSpec { role }))?;
            invocation.output.print(&created.value, format!("{}\n", created.view.token))
        }
        UserCommand::List => resource::list(invocation, "", list),
        UserCommand::Delete { user } => resource::delete::<UserView>(invocation, &user),
    }
}

fn list(invocation: &Invocation, users: &[UserView]) -> String {
    let mut table = Table::new(&["NAME", "ROLE", ">AGE", "ID"]);
    for (user, id) in resolve::with_short_ids(users, |user| user.meta.id) {
        table.row(vec![
            Cell::new(&user.meta.name),
            Cell::new(user.spec.role),
            Cell::new(age::since(user.meta.created_at, invocation.now)),
            Cell::dim(id),
        ]);
    }
    invocation.output.table_or(&table, "no users")
}
