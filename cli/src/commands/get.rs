//! `novacron get`: lists and shows resources of any kind.

use novacron_api::ProblemCode;
use novacron_api::resource::{KindInfo, ResourceVerb, UsedBy};
use serde_json::Value;

use super::metrics::alert;
use super::resource::{ProjectScope, find_kind, kinds, parse_label, print_list, query};
use super::scheduling::policy;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table};
use crate::output::{OutputFormat, age, yaml};
use crate::resolve::{self, AnyResource};

#[derive(Debug, clap::Args)]
pub(crate) struct GetArgs {
    /// Resource kind, singular or plural, such as vm or users
    kind: String,
    /// Name or ID of a resource to show in full
    name: Option<String>,
    /// List the resources that refer to this image, network, pool, repository, secret or policy
    #[arg(long, requires = "name")]
    used_by: bool,
    /// List only resources with this label (repeatable)
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_label, conflicts_with = "name")]
    label: Vec<String>,
    #[command(flatten)]
    scope: ProjectScope,
}

pub(super) fn run(invocation: &Invocation, args: &GetArgs) -> CliResult {
    let client = invocation.client()?;
    let kinds = kinds(client)?;
    let kind = find_kind(&kinds, &args.kind, ResourceVerb::List)?;
    if let Some(name) = &args.name {
        let mut resource = resolve::find_in::<AnyResource>(client, &kind.name, &kind.plural, name)?;
        if args.used_by {
            return print_users(invocation, kind, &resource.view);
        }
        add_kind(&mut resource.value, kind);
        return invocation.output.show(&resource.value, || Ok(yaml::to_yaml(&resource.value)));
    }
    let query = query(args.label.iter().map(|label| ("label", label.as_str())));
    let (scope, target) = (args.scope, format!("/{}{query}", kind.plural));
    if invocation.output.format != OutputFormat::Table {
        let mut list = client.list::<Value>(&scope.apply_to(&target))?.value;
        list.as_array_mut().into_iter().flatten().for_each(|it| add_kind(it, kind));
        return invocation.output.print(&list, String::new());
    }
    match kind.plural.as_str() {
        "alert-rules" => {
            print_list(invocation, scope, &target, |all| alert::rule_table(invocation, all))
        }
        "silences" => {
            print_list(invocation, scope, &target, |all| alert::silence_table(invocation, all))
        }
        "host-groups" => {
            print_list(invocation, scope, &target, |all| policy::host_group_table(invocation, all))
        }
        "scheduling-policies" => {
            print_list(invocation, scope, &target, |all| policy::policy_table(invocation, all))
        }
        "receivers" => {
            print_list(invocation, scope, &target, |all| alert::receiver_table(invocation, all))
        }
        _ => print_list(invocation, scope, &target, |resources: &[AnyResource]| {
            let mut table = Table::new(&["NAME", "LABELS", ">AGE", "ID"]);
            for (resource, id) in resolve::with_short_ids(resources, AnyResource::id) {
                table.row(vec![
                    Cell::new(&resource.name),
                    Cell::or_dash(Some(&resource.labels)),
                    Cell::or_dash(resource.created_at.map(|at| age::since(at, invocation.now))),
                    Cell::dim(id),
                ]);
            }
            invocation.output.table_or(&table, &format!("no {}", kind.plural))
        }),
    }
}

/// Adds the field that `apply` needs to read `resource` as a manifest.
fn add_kind(resource: &mut Value, kind: &KindInfo) {
    if let Some(fields) = resource.as_object_mut()
        && kind.verbs.contains(&ResourceVerb::Update)
    {
        fields.entry("kind").or_insert(kind.name.as_str().into());
    }
}

fn print_users(invocation: &Invocation, kind: &KindInfo, resource: &AnyResource) -> CliResult {
    let target = format!("/{}/{}/used-by", kind.plural, resource.id());
    let users = match invocation.client()?.get::<UsedBy>(&target) {
        Err(error) if error.is(ProblemCode::NoSuchRoute) => {
            return Err(CliError::new(format!("--used-by is not available for {}", kind.plural)));
        }
        users => users?,
    };
    let mut table = Table::new(&["KIND", "PROJECT", "NAME", "BLOCKS DELETION"]);
    for user in &users.view.items {
        let blocks = if user.blocks_deletion { "yes" } else { "no" };
        table.row(vec![
            Cell::new(&user.kind),
            Cell::or_dash(user.project.as_ref()),
            Cell::new(&user.name),
            Cell::new(blocks),
        ]);
    }
    let omitted = match users.view.omitted {
        0 => String::new(),
        count => format!("{count} more are not listed\n"),
    };
    invocation.output.print(&users.value, invocation.output.table_or(&table, "no users") + &omitted)
}
