//! `novacron group`: manages instance groups.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use novacron_api::ProblemCode;
use novacron_api::group::{InstanceGroupView, InstanceList};
use novacron_client::{ApiRequest, Client, JsonResponse};
use novacron_protocol::group::{AutoscalePolicy, InstanceHealth, ScalingMetric};
use novacron_protocol::{ByteCount, Name};
use serde_json::{Value, json};

use crate::commands::{resource, vm};
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::age;
use crate::output::table::{Cell, Fields, Table, Tone};
use crate::resolve;

/// How often an edit is tried if the group keeps changing, as it does while it adds instances.
const EDIT_ATTEMPTS: u32 = 5;

#[derive(Debug, Subcommand)]
pub(crate) enum GroupCommand {
    /// List instance groups
    List(resource::ProjectScope),
    /// Show a group and the health of its instances
    Show {
        /// Name or ID of the group
        group: String,
    },
    /// Create a group; `novacron apply` accepts further settings
    #[command(after_help = "Examples:
  novacron group create web --size 3 --image debian --memory 2GiB --spread rack
  novacron group create web --size 3 -f vm.toml --health-command 'curl -fs localhost'")]
    Create {
        /// Name for the group, and prefix for the names of its instances
        name: Name,
        /// Run this many instances
        #[arg(long, default_value_t = 1)]
        size: u32,
        #[command(flatten)]
        settings: GroupSettings,
    },
    /// Change a group; a new template or spread replaces its instances in a rolling update
    Edit {
        /// Name or ID of the group
        group: String,
        #[command(flatten)]
        settings: GroupSettings,
    },
    /// Set a fixed number of instances, and turn autoscaling off
    Scale {
        /// Name or ID of the group
        group: String,
        /// Number of instances
        size: u32,
    },
    /// Size a group by the load of its instances
    Autoscale {
        /// Name or ID of the group
        group: String,
        /// Run at least this many instances
        #[arg(long)]
        min: u32,
        /// Run at most this many instances
        #[arg(long)]
        max: u32,
        /// Follow this metric: cpu (at first), memory, network-receive or network-transmit
        #[arg(long)]
        metric: Option<ScalingMetric>,
        /// Aim at this mean per instance: percent for CPU and memory, Mbit/s for the network
        #[arg(long)]
        target: u32,
    },
    /// Delete a group and its instances, except for those with delete protection
    Delete {
        /// Name or ID of the group
        group: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct GroupSettings {
    /// Read the template from this VM spec file
    #[arg(short, long)]
    file: Option<PathBuf>,
    /// Boot the instances from this image
    #[arg(long)]
    image: Option<String>,
    /// Give each instance this many vCPUs
    #[arg(long)]
    cpus: Option<u32>,
    /// Give each instance this much memory
    #[arg(long, value_name = "SIZE")]
    memory: Option<ByteCount>,
    /// Give each instance a NIC on this managed network (repeatable)
    #[arg(long = "network", value_name = "NETWORK")]
    networks: Vec<Name>,
    /// Put the root disks in this storage pool
    #[arg(long)]
    pool: Option<Name>,
    /// Spread the instances over these failure domains
    #[arg(long, value_parser = ["host", "rack", "site"])]
    spread: Option<String>,
    /// Check each guest with this `/bin/sh` command, which needs qemu-ga; '' removes it
    #[arg(long, value_name = "COMMAND")]
    health_command: Option<String>,
    /// Allow this many extra instances during a replacement
    #[arg(long, value_name = "COUNT")]
    max_surge: Option<u32>,
    /// Allow this many missing instances during a rolling update
    #[arg(long, value_name = "COUNT")]
    max_unavailable: Option<u32>,
    /// Delete the disks of removed instances instead of keeping them as volumes
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    delete_disks: Option<bool>,
}

impl GroupSettings {
    fn apply(&self, client: &Client, spec: &mut Value) -> CliResult {
        let current = spec["template"].clone();
        if let Some(path) = &self.file {
            spec["template"] = vm::SpecFile::read(path)?.spec.into();
        }
        let command = self.health_command.as_deref().map(|script| match script {
            "" => Vec::new(),
            _ => vec!["/bin/sh", "-c", script],
        });
        let nics = Vec::from_iter(self.networks.iter().map(|name| json!({ "network": name })));
        for (path, value) in [
            ("template/image", json!(self.image)),
            ("template/cpus", json!(self.cpus)),
            ("template/memory", json!(self.memory)),
            ("template/networks", json!((!nics.is_empty()).then_some(nics))),
            ("template/root/pool", json!(self.pool)),
            ("spread/topology", json!(self.spread)),
            ("health/command", json!(command)),
            ("update/max_surge", json!(self.max_surge)),
            ("update/max_unavailable", json!(self.max_unavailable)),
            ("delete_disks", json!(self.delete_disks)),
        ] {
            if !value.is_null() {
                *path.split('/').fold(&mut *spec, |object, key| &mut object[key]) = value;
            }
        }
        spec["template"]
            .as_object_mut()
            .map_or(Ok(()), |it| vm::complete_spec(client, it, &current))
    }
}

pub(crate) fn run(invocation: &Invocation, command: GroupCommand) -> CliResult {
    let client = invocation.client()?;
    let group: JsonResponse<InstanceGroupView> = match command {
        GroupCommand::List(scope) => return resource::list_in(invocation, scope, "", list),
        GroupCommand::Delete { group } => {
            return resource::delete::<InstanceGroupView>(invocation, &group);
        }
        GroupCommand::Show { group } => resolve::find(client, &group)?,
        GroupCommand::Create { name, size, settings } => {
            let mut spec = json!({ "size": size, "template": {} });
            settings.apply(client, &mut spec)?;
            client.post("/instance-groups", &json!({ "name": name, "spec": spec }))?
        }
        GroupCommand::Edit { group, settings } => {
            edit(client, &group, |spec| settings.apply(client, spec))?
        }
        GroupCommand::Scale { group, size } => edit(client, &group, |spec| {
            (spec["size"], spec["autoscale"]) = (size.into(), Value::Null);
            Ok(())
        })?,
        GroupCommand::Autoscale { group, min, max, metric, target } => {
            edit(client, &group, |spec| {
                for (field, value) in [("min", min), ("max", max), ("target", target)] {
                    spec["autoscale"][field] = value.into();
                }
                if let Some(metric) = metric {
                    spec["autoscale"]["metric"] = json!(metric);
                }
                Ok(())
            })?
        }
    };
    invocation.output.show(&group.value, || {
        let path = format!("/instance-groups/{}/instances", group.view.meta.id);
        Ok(summary(invocation, &group.view) + &instances(invocation, &client.get(&path)?.view))
    })
}

fn edit(
    client: &Client,
    reference: &str,
    change: impl Fn(&mut Value) -> CliResult,
) -> CliResult<JsonResponse<InstanceGroupView>> {
    for _ in 0..EDIT_ATTEMPTS {
        let mut group = resolve::find::<InstanceGroupView>(client, reference)?;
        let (meta, spec) = (&group.view.meta, &mut group.value["spec"]);
        change(spec)?;
        let body = json!({ "name": meta.name, "labels": meta.labels, "spec": spec });
        let path = format!("/instance-groups/{}", meta.id);
        match client.execute(&ApiRequest::replace(&path, &body, meta.etag)) {
            Err(error) if error.is(ProblemCode::PreconditionFailed) => {}
            response => return Ok(response?.json()?),
        }
    }
    Err(CliError::new(format!("cannot edit instance group {reference}: it keeps changing")))
}

fn list(invocation: &Invocation, groups: &[InstanceGroupView]) -> String {
    let mut table = Table::new(&["NAME", ">AVAILABLE", ">UPDATED", "AUTOSCALE", ">AGE", "PROBLEM"]);
    for group in groups {
        table.row(vec![
            Cell::new(&group.meta.name),
            share(group.available, group.desired_size),
            share(group.updated, group.instances),
            Cell::or_dash(group.spec.autoscale.map(describe)),
            Cell::new(age::since(group.meta.created_at, invocation.now)),
            Cell::or_dash(group.problem.as_ref()),
        ]);
    }
    invocation.output.table_or(&table, "no instance groups")
}

fn summary(invocation: &Invocation, group: &InstanceGroupView) -> String {
    let (spec, scaling) = (&group.spec, group.last_scaling.as_ref());
    let scaling = scaling.map(|it| format!("{} to {} at {}: {}", it.from, it.to, it.at, it.reason));
    let disks = if spec.delete_disks { "deleted" } else { "kept as volumes" };
    let mut fields = Fields::default();
    fields
        .push("name", Cell::new(&group.meta.name))
        .push("available", share(group.available, group.desired_size))
        .push("updated", share(group.updated, group.instances))
        .push("cpus", Cell::new(spec.template.cpus))
        .push("memory", Cell::new(spec.template.memory))
        .push("spread", Cell::or_dash(spec.spread.map(|spread| spread.topology)))
        .push("health command", Cell::or_dash(Some(spec.health.command.join(" "))))
        .push("disks on removal", Cell::new(disks))
        .push("autoscale", Cell::or_dash(spec.autoscale.map(describe)))
        .push("last scaling", Cell::or_dash(scaling))
        .push("problem", Cell::or_dash(group.problem.as_ref()));
    invocation.output.fields(&fields)
}

fn instances(invocation: &Invocation, list: &InstanceList) -> String {
    if list.items.is_empty() {
        return String::new();
    }
    let mut table = Table::new(&["INSTANCE", "STATE", "HEALTH", "TEMPLATE", "HOST", ">AGE"]);
    for instance in &list.items {
        let tone = match instance.health {
            InstanceHealth::Healthy => Tone::Good,
            InstanceHealth::Starting | InstanceHealth::Terminating => Tone::Warn,
            InstanceHealth::Unhealthy | InstanceHealth::Unreachable => Tone::Bad,
        };
        table.row(vec![
            Cell::new(&instance.name),
            Cell::new(instance.state),
            Cell::toned(instance.health, tone),
            Cell::new(if instance.updated { "current" } else { "outdated" }),
            Cell::or_dash(instance.host.as_ref()),
            Cell::new(age::since(instance.created_at, invocation.now)),
        ]);
    }
    format!("\n{}", table.render(invocation.output.colour))
}

fn share(count: u32, total: u32) -> Cell {
    Cell::toned(format!("{count} of {total}"), if count < total { Tone::Warn } else { Tone::Plain })
}

fn describe(AutoscalePolicy { min, max, metric, target, .. }: AutoscalePolicy) -> String {
    format!("{min} to {max} at {target} {} {metric}", metric.unit())
}
