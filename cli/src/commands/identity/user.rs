//! `novacron user`: manages API users.

use clap::{Subcommand, ValueEnum};
use novacron_api::resource::ResourceManifest;
use novacron_api::user::{CreateUser, UserCreated, UserKind, UserRole, UserSpec, UserView};
use novacron_client::ApiRequest;
use novacron_protocol::Name;
use serde_json::Value;

use crate::commands::resource;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::age;
use crate::output::table::{Cell, Table};
use crate::{prompt, resolve};

#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Create a user; without --password, print their API token, which cannot be shown again
    #[command(after_help = "Examples:
  novacron user create ann --password --group web-team
  novacron user create monitoring --service --role viewer")]
    Create {
        /// Name of the user
        name: Name,
        /// Grant this role in the whole cluster; use a binding to grant one in a project
        #[arg(long)]
        role: Option<UserRoleArg>,
        /// Add the user to this group (repeatable)
        #[arg(long = "group", value_name = "GROUP")]
        groups: Vec<Name>,
        /// Set a password, read from the terminal or standard input
        #[arg(long)]
        password: bool,
        /// Create a service account, which can use only API tokens
        #[arg(long, conflicts_with = "password")]
        service: bool,
    },
    /// List users
    List,
    /// Show a user
    Show {
        /// Name or ID of the user
        user: String,
    },
    /// Change a user's cluster role or groups
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
    Edit {
        /// Name or ID of the user
        user: String,
        /// Grant this role in the whole cluster
        #[arg(long, group = "change")]
        role: Option<UserRoleArg>,
        /// Remove the user's cluster role
        #[arg(long, group = "change", conflicts_with = "role")]
        no_role: bool,
        /// Add the user to this group (repeatable)
        #[arg(long, group = "change", value_name = "GROUP")]
        add_group: Vec<Name>,
        /// Remove the user from this group (repeatable)
        #[arg(long, group = "change", value_name = "GROUP")]
        remove_group: Vec<Name>,
    },
    /// Refuse all of a user's credentials until the user is enabled again
    Disable {
        /// Name or ID of the user
        user: String,
    },
    /// Enable a disabled user
    Enable {
        /// Name or ID of the user
        user: String,
    },
    /// Delete a user with their logins, API tokens and bindings
    Delete {
        /// Name or ID of the user
        user: String,
    },
}

/// Selects whose logins or API tokens are listed.
#[derive(Debug, clap::Args)]
pub(crate) struct UserFilter {
    /// List this user's credentials instead of yours
    #[arg(long)]
    user: Option<Name>,
    /// List the credentials of all users
    #[arg(long, conflicts_with = "user")]
    all_users: bool,
}

impl UserFilter {
    /// Returns the URL query string, which is empty or starts with `?`.
    pub(super) fn query(&self) -> String {
        let user = self.user.as_ref().map(|user| ("user", user.as_str()));
        resource::query(user.or(self.all_users.then_some(("all_users", "true"))))
    }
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

impl From<UserRoleArg> for UserRole {
    fn from(role: UserRoleArg) -> Self {
        match role {
            UserRoleArg::Viewer => Self::Viewer,
            UserRoleArg::Operator => Self::Operator,
            UserRoleArg::Admin => Self::Admin,
        }
    }
}

pub(crate) fn run(invocation: &Invocation, command: UserCommand) -> CliResult {
    let client = invocation.client()?;
    match command {
        UserCommand::Create { name, role, groups, password, service } => {
            let kind = if service { UserKind::Service } else { UserKind::Local };
            let spec = UserSpec { role: role.map(UserRole::from), kind, groups, disabled: false };
            let password = password.then(prompt::new_password).transpose()?;
            let request = CreateUser { password, ..CreateUser::new(name, spec) };
            let created = client.post::<UserCreated>("/users", &request)?;
            let text =
                created.view.token.unwrap_or_else(|| format!("user {} is created", request.name));
            invocation.output.print(&created.value, text + "\n")
        }
        UserCommand::Show { user } => resource::show_fields(invocation, "user", "users", &user),
        UserCommand::List => resource::list(invocation, "", list),
        UserCommand::Edit { user, role, no_role, add_group, remove_group } => {
            update(invocation, &user, "updated", |spec| {
                if no_role || role.is_some() {
                    spec.role = role.map(UserRole::from);
                }
                spec.groups.retain(|group| !remove_group.contains(group));
                spec.groups.extend(add_group);
                spec.groups.sort();
                spec.groups.dedup();
            })
        }
        UserCommand::Disable { user } => {
            update(invocation, &user, "disabled", |spec| spec.disabled = true)
        }
        UserCommand::Enable { user } => {
            update(invocation, &user, "enabled", |spec| spec.disabled = false)
        }
        UserCommand::Delete { user } => resource::delete::<UserView>(invocation, &user),
    }
}

/// Applies `change` to a user's settings. Fails if the user is changed concurrently.
fn update(
    invocation: &Invocation,
    user: &str,
    outcome: &str,
    change: impl FnOnce(&mut UserSpec),
) -> CliResult {
    let client = invocation.client()?;
    let UserView { meta, mut spec, .. } = resolve::find::<UserView>(client, user)?.view;
    change(&mut spec);
    let manifest = ResourceManifest { name: meta.name, labels: meta.labels, spec };
    let request = ApiRequest::replace(&format!("/users/{}", meta.id), &manifest, meta.etag);
    let updated = client.execute(&request)?.json::<Value>()?;
    invocation.output.print(&updated.value, format!("user {} is {outcome}\n", manifest.name))
}

fn list(invocation: &Invocation, users: &[UserView]) -> String {
    let mut table = Table::new(&["NAME", "KIND", "ROLE", "GROUPS", "TOTP", "STATE", ">AGE", "ID"]);
    for (user, id) in resolve::with_short_ids(users, |user| user.meta.id) {
        let groups: Vec<&str> = user.spec.groups.iter().map(Name::as_str).collect();
        table.row(vec![
            Cell::new(&user.meta.name),
            Cell::new(user.spec.kind),
            Cell::or_dash(user.spec.role),
            Cell::or_dash(Some(groups.join(", "))),
            Cell::or_dash(user.has_totp.then_some("yes")),
            Cell::new(if user.spec.disabled { "disabled" } else { "enabled" }),
            Cell::new(age::since(user.meta.created_at, invocation.now)),
            Cell::dim(id),
        ]);
    }
    invocation.output.table_or(&table, "no users")
}
