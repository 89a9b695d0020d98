//! `novacron role`, `novacron binding` and `novacron auth can-i`.

use std::fmt::Display;

use clap::{Args, Subcommand};
use novacron_api::identity::access::{
    AccessDecision, BindingInput, BindingSubject, BindingView, RoleInput,
};
use novacron_api::resource::{ResourceManifest, ResourceMeta};
use novacron_client::{ApiRequest, JsonResponse};
use novacron_protocol::identity::access::{AccessKind, PermissionRule, Verb};
use novacron_protocol::{Name, ObjectId};
use serde::Deserialize;

use crate::commands::resource;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::age;
use crate::output::table::{Cell, Table};
use crate::resolve;

#[derive(Debug, Subcommand)]
pub(crate) enum RoleCommand {
    /// Create a custom role
    #[command(after_help = "Examples:
  novacron role create support --allow read,connect:vms --allow read:events,operations

`novacron role show admin` lists all permissions.")]
    Create(RoleArgs),
    /// Replace the permissions of a custom role
    #[command(alias = "update")]
    Edit(RoleArgs),
    /// List the built-in and custom roles
    List,
    /// Show the permissions of a role
    Show {
        /// Name or ID of the role
        role: String,
    },
    /// Delete a custom role that is not in use
    Delete {
        /// Name or ID of the role
        role: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct RoleArgs {
    /// Name of the role
    name: Name,
    /// Allow these comma-separated verbs on these kinds (repeatable)
    #[arg(long, required = true, value_name = "VERBS:KINDS", value_parser = parse_rule)]
    allow: Vec<PermissionRule>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BindingCommand {
    /// Give a role to a user or group, in one project, in one site or cluster-wide
    #[command(after_help = "Examples:
  novacron binding create ann-admin --role admin --user ann --project shop
  novacron binding create ops --role operator --group oidc:ops --cluster-wide
  novacron binding create shop-12-staff --role operator --group oidc:shop-12 --site shop-12")]
    Create {
        /// Name of the binding
        name: Name,
        /// Grant this role
        #[arg(long)]
        role: Name,
        /// Grant the role to this user
        #[arg(long, required_unless_present = "group", conflicts_with = "group")]
        user: Option<Name>,
        /// Grant the role to all users in this group
        #[arg(long)]
        group: Option<String>,
        /// Grant the role for the cluster and all projects
        #[arg(long)]
        cluster_wide: bool,
        /// Grant the role only for reading and operating this site, in all projects
        #[arg(long, conflicts_with = "cluster_wide")]
        site: Option<Name>,
    },
    /// List bindings
    List {
        /// List the bindings of all projects
        #[arg(short = 'A', long)]
        all_projects: bool,
    },
    /// Show a binding
    Show {
        /// Name or ID of the binding
        binding: String,
    },
    /// Delete a binding, which revokes its role
    Delete {
        /// Name or ID of the binding
        binding: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CanIArgs {
    /// Action to check: read, write, delete, connect or reveal; omit it to list all permissions
    #[arg(requires = "kind", value_parser = |text: &str| choose(Verb::ALL, text))]
    verb: Option<Verb>,
    /// Kind of object or host power, such as vms or host-bridges
    #[arg(value_parser = |text: &str| choose(AccessKind::ALL, text))]
    kind: Option<AccessKind>,
    /// Also count your roles in this site
    #[arg(long, requires = "verb")]
    site: Option<Name>,
}

/// A rule in a response. It has strings, because a newer member may know more verbs and kinds.
#[derive(Debug, Deserialize)]
struct ListedRule {
    verbs: Vec<String>,
    kinds: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct ListedPermissions {
    cluster: Vec<ListedRule>,
    project: Vec<ListedRule>,
    #[serde(default)]
    sites: Vec<ListedSite>,
}

#[derive(Debug, Deserialize)]
struct ListedSite {
    site: String,
    rules: Vec<ListedRule>,
}

#[derive(Debug, Deserialize)]
struct ListedRole {
    #[serde(flatten)]
    meta: ResourceMeta<ObjectId>,
    spec: ListedRoleSpec,
    built_in: bool,
}

#[derive(Debug, Deserialize)]
struct ListedRoleSpec {
    rules: Vec<ListedRule>,
}

impl resolve::ResourceView for ListedRole {
    const KIND: &'static str = "role";
    const PLURAL: &'static str = "roles";
}

pub(crate) fn run_role(invocation: &Invocation, command: RoleCommand) -> CliResult {
    match command {
        RoleCommand::Create(RoleArgs { name, allow }) => {
            let manifest = ResourceManifest::new(name, RoleInput { rules: allow });
            let role: JsonResponse<ListedRole> = invocation.client()?.post("/roles", &manifest)?;
            invocation.output.print(&role.value, format!("role {} is created\n", manifest.name))
        }
        RoleCommand::Edit(RoleArgs { name, allow }) => {
            let client = invocation.client()?;
            let meta = resolve::find::<ListedRole>(client, name.as_str())?.view.meta;
            let spec = RoleInput { rules: allow };
            let manifest = ResourceManifest { name: meta.name, labels: meta.labels, spec };
            let request = ApiRequest::replace(&format!("/roles/{}", meta.id), &manifest, meta.etag);
            let role: JsonResponse<ListedRole> = client.execute(&request)?.json()?;
            invocation.output.print(&role.value, format!("role {} is updated\n", manifest.name))
        }
        RoleCommand::List => resource::list(invocation, "", list_roles),
        RoleCommand::Show { role } => resource::show(invocation, &role, show_role),
        RoleCommand::Delete { role } => resource::delete::<ListedRole>(invocation, &role),
    }
}

pub(crate) fn run_binding(invocation: &Invocation, command: BindingCommand) -> CliResult {
    match command {
        BindingCommand::Create { name, role, user, group, cluster_wide, site } => {
            let subject = match user {
                Some(name) => BindingSubject::User { name },
                None => BindingSubject::Group { name: group.unwrap_or_default() },
            };
            let manifest =
                ResourceManifest::new(name, BindingInput { subject, role, cluster_wide, site });
            let created: JsonResponse<BindingView> =
                invocation.client()?.post("/bindings", &manifest)?;
            let text = format!("binding {} is created ({})\n", manifest.name, scope(&created.view));
            invocation.output.print(&created.value, text)
        }
        BindingCommand::Show { binding } => {
            resource::show_fields(invocation, "binding", "bindings", &binding)
        }
        BindingCommand::List { all_projects } => {
            let query = if all_projects { "?all_projects=true" } else { "" };
            resource::list(invocation, query, list_bindings)
        }
        BindingCommand::Delete { binding } => resource::delete::<BindingView>(invocation, &binding),
    }
}

/// Prints `yes`, or prints `no` and exits with status 1. Without a verb, lists all permissions.
pub(crate) fn can_i(invocation: &Invocation, args: &CanIArgs) -> CliResult {
    let (client, output) = (invocation.client()?, &invocation.output);
    if let Some((verb, kind)) = args.verb.zip(args.kind) {
        let site = args.site.as_ref().map(|site| format!("&site={site}")).unwrap_or_default();
        let answer =
            client.get::<AccessDecision>(&format!("/auth/can-i?verb={verb}&kind={kind}{site}"))?;
        let allowed = answer.view.allowed;
        output.print(&answer.value, if allowed { "yes\n" } else { "no\n" }.to_owned())?;
        return if allowed { Ok(()) } else { Err(CliError::silent()) };
    }
    let held = client.get::<ListedPermissions>("/auth/permissions")?;
    let mut table = Table::new(&["SCOPE", "VERBS", "KINDS"]);
    let ListedPermissions { cluster, project, sites } = &held.view;
    let scopes = [("cluster".to_owned(), cluster), ("project".to_owned(), project)].into_iter();
    for (scope, rules) in
        scopes.chain(sites.iter().map(|it| (format!("site {}", it.site), &it.rules)))
    {
        for ListedRule { verbs, kinds } in rules {
            table.row(vec![Cell::new(&scope), Cell::new(join(verbs)), Cell::new(join(kinds))]);
        }
    }
    output.show(&held.value, || Ok(output.table_or(&table, "no permissions in this project")))
}

fn list_roles(invocation: &Invocation, roles: &[ListedRole]) -> String {
    let mut table = Table::new(&["NAME", "TYPE", ">AGE"]);
    for role in roles {
        table.row(vec![
            Cell::new(&role.meta.name),
            Cell::new(if role.built_in { "built-in" } else { "custom" }),
            Cell::new(age::since(role.meta.created_at, invocation.now)),
        ]);
    }
    invocation.output.table_or(&table, "no roles")
}

fn show_role(invocation: &Invocation, role: &ListedRole) -> String {
    let mut table = Table::new(&["VERBS", "KINDS"]);
    for rule in &role.spec.rules {
        table.row(vec![Cell::new(join(&rule.verbs)), Cell::new(join(&rule.kinds))]);
    }
    invocation.output.table_or(&table, "no permissions")
}

fn list_bindings(invocation: &Invocation, bindings: &[BindingView]) -> String {
    let mut table = Table::new(&["NAME", "SUBJECT", "ROLE", "SCOPE", ">AGE"]);
    for binding in bindings {
        let subject = match &binding.spec.subject {
            BindingSubject::User { name } => format!("user {name}"),
            BindingSubject::Group { name } => format!("group {name}"),
        };
        table.row(vec![
            Cell::new(&binding.meta.name),
            Cell::new(subject),
            Cell::new(&binding.spec.role),
            Cell::new(scope(binding)),
            Cell::new(age::since(binding.meta.created_at, invocation.now)),
        ]);
    }
    invocation.output.table_or(&table, "no bindings")
}

fn scope(binding: &BindingView) -> String {
    if let Some(site) = &binding.spec.site {
        return format!("site {site}");
    }
    match binding.spec.cluster_wide {
        true => "cluster-wide".to_owned(),
        false => format!("project {}", binding.meta.project),
    }
}

fn parse_rule(text: &str) -> Result<PermissionRule, String> {
    let (verbs, kinds) =
        text.split_once(':').ok_or("expected VERBS:KINDS, as in read,write:vms")?;
    let rule = PermissionRule {
        verbs: verbs.split(',').map(|it| choose(Verb::ALL, it)).collect::<Result<_, _>>()?,
        kinds: kinds.split(',').map(|it| choose(AccessKind::ALL, it)).collect::<Result<_, _>>()?,
    };
    for kind in &rule.kinds {
        if !kind.verbs().iter().any(|verb| rule.verbs.contains(verb)) {
            return Err(format!("only these verbs apply to {kind}: {}", join(kind.verbs())));
        }
    }
    Ok(rule)
}

fn choose<T: Copy + Display>(choices: &[T], text: &str) -> Result<T, String> {
    let found = choices.iter().copied().find(|choice| choice.to_string() == text);
    found.ok_or_else(|| format!("`{text}` is not one of: {}", join(choices)))
}

fn join(items: &[impl Display]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
