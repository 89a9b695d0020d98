//! `novacron security-group`: manages the firewall rules of VMs.

use clap::Subcommand;
use novacron_api::network::SecurityGroupView;
use novacron_client::{ApiRequest, JsonResponse};
use novacron_protocol::network::security::{SecurityGroupSpec, SecurityRule};
use novacron_protocol::{Labels, Name};
use serde_json::json;

use crate::commands::resource::{self, ProjectScope};
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table};
use crate::{output, resolve};

#[derive(Debug, Subcommand)]
pub(crate) enum SecurityGroupCommand {
    /// Create a security group; its VMs then accept only the allowed connections
    #[command(after_help = "Examples:
  novacron security-group create web --selector tier=web --ingress tcp:443 --ingress icmp
  novacron security-group create db --selector tier=db --ingress tcp:5432@tier=web")]
    Create {
        /// Name of the security group
        name: Name,
        /// Select the VMs that have this label (repeatable)
        #[arg(long, value_name = "KEY=VALUE", required_unless_present = "all")]
        selector: Vec<String>,
        /// Select all VMs of the project
        #[arg(long, conflicts_with = "selector")]
        all: bool,
        #[command(flatten)]
        rules: RuleArgs,
        /// Allow no outgoing connections
        #[arg(long, conflicts_with = "egress")]
        no_egress: bool,
    },
    /// List security groups with their rules
    List(ProjectScope),
    /// Show a security group
    Show {
        /// Name or ID of the security group
        group: String,
    },
    /// Add rules to a security group; the first egress rule blocks other outgoing connections
    Allow(ChangeArgs),
    /// Remove rules from a security group; established connections stay open
    Revoke(ChangeArgs),
    /// Delete a security group; VMs without another group then accept all connections
    Delete {
        /// Name or ID of the security group
        group: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct RuleArgs {
    /// Match incoming connections, such as icmp, tcp:22@192.0.2.0/24 or any@tier=web (repeatable)
    #[arg(long, value_name = "RULE")]
    ingress: Vec<SecurityRule>,
    /// Match outgoing connections, such as udp:5000-5100 or any@project (repeatable)
    #[arg(long, value_name = "RULE")]
    egress: Vec<SecurityRule>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ChangeArgs {
    /// Name or ID of the security group
    group: String,
    #[command(flatten)]
    rules: RuleArgs,
}

pub(crate) fn run(invocation: &Invocation, command: SecurityGroupCommand) -> CliResult {
    match command {
        SecurityGroupCommand::Create { name, selector, all, rules, no_egress } => {
            let selector = match all {
                true => Labels::default(),
                false => Labels::from_pairs(selector.iter().map(String::as_str))
                    .map_err(|error| CliError::new(format!("invalid --selector: {error}")))?,
            };
            let egress = Some(rules.egress).filter(|rules| no_egress || !rules.is_empty());
            let spec = SecurityGroupSpec { selector, ingress: rules.ingress, egress };
            let body = json!({ "name": name, "spec": spec });
            report(invocation, &invocation.client()?.post("/security-groups", &body)?, "created")
        }
        SecurityGroupCommand::Show { group } => {
            resource::show_fields(invocation, "security group", "security-groups", &group)
        }
        SecurityGroupCommand::List(scope) => resource::list_in(invocation, scope, "", table),
        SecurityGroupCommand::Allow(args) => change(invocation, args, |rules, rule| {
            if !rules.contains(&rule) {
                rules.push(rule);
            }
            Ok(())
        }),
        SecurityGroupCommand::Revoke(args) => change(invocation, args, |rules, rule| {
            if !rules.contains(&rule) {
                return Err(CliError::new(format!("the security group has no rule {rule}"))
                    .hint("list the rules with `novacron security-group list`"));
            }
            rules.retain(|other| *other != rule);
            Ok(())
        }),
        SecurityGroupCommand::Delete { group } => {
            resource::delete::<SecurityGroupView>(invocation, &group)
        }
    }
}

fn change(
    invocation: &Invocation,
    ChangeArgs { group, rules }: ChangeArgs,
    edit: fn(&mut Vec<SecurityRule>, SecurityRule) -> CliResult,
) -> CliResult {
    if rules.ingress.is_empty() && rules.egress.is_empty() {
        return Err(CliError::new("no rule given").hint("use --ingress or --egress"));
    }
    let client = invocation.client()?;
    let SecurityGroupView { meta, mut spec, .. } =
        resolve::find::<SecurityGroupView>(client, &group)?.view;
    for rule in rules.ingress {
        edit(&mut spec.ingress, rule)?;
    }
    for rule in rules.egress {
        let egress = spec.egress.get_or_insert_default();
        edit(egress, rule)?;
        output::warn(egress.is_empty().then_some(
            "the group now allows no outgoing connections; `allow --egress any` allows all",
        ));
    }
    let path = format!("/security-groups/{}", meta.id);
    let body = json!({ "name": meta.name, "labels": meta.labels, "spec": spec });
    let response = client.execute(&ApiRequest::replace(&path, &body, meta.etag))?;
    report(invocation, &response.json()?, "updated")
}

fn report(
    invocation: &Invocation,
    group: &JsonResponse<SecurityGroupView>,
    action: &str,
) -> CliResult {
    let SecurityGroupView { meta, vms, warnings, .. } = &group.view;
    output::warn(warnings);
    let text = format!("security group {} is {action}; selected VMs: {vms}\n", meta.name);
    invocation.output.print(&group.value, text)
}

fn table(invocation: &Invocation, groups: &[SecurityGroupView]) -> String {
    let describe = |rules: &[SecurityRule]| match rules {
        [] => "none".to_owned(),
        _ => rules.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "),
    };
    let mut table = Table::new(&["NAME", "SELECTOR", ">VMS", "INGRESS", "EGRESS"]);
    for SecurityGroupView { meta, spec, vms, warnings } in groups {
        output::warn(warnings.iter().map(|warning| format!("{}: {warning}", meta.name)));
        table.row(vec![
            Cell::new(&meta.name),
            if spec.selector.is_empty() { Cell::new("all") } else { Cell::new(&spec.selector) },
            Cell::new(vms),
            Cell::new(describe(&spec.ingress)),
            Cell::or_dash(spec.egress.as_deref().map(describe)),
        ]);
    }
    invocation.output.table_or(&table, "no security groups")
}
