//! `novacron inventory`: prints VMs in the JSON format of Ansible's inventory scripts.
//!
//! Ansible evaluates templates in an inventory's strings. Print only names, labels and addresses,
//! which cannot contain one, and never free text such as a description.

use std::collections::BTreeMap;

use novacron_api::vm::VmView;
use novacron_protocol::group::GROUP_LABEL;
use serde_json::{Map, Value, json};

use crate::commands::resource::{self, ProjectScope, parse_label};
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;

pub(crate) const AFTER_HELP: &str = r#"Examples:
  novacron inventory --all-projects --label tier=web
  novacron inventory --host web-1.default

To use it with Ansible, save this as an executable file, and pass its path to --inventory:

  #!/bin/sh
  exec novacron inventory --all-projects "$@""#;

#[derive(Debug, clap::Args)]
pub(crate) struct InventoryArgs {
    /// Print all groups and the variables of all VMs (the default)
    #[arg(long)]
    list: bool,
    /// Print the variables of one VM
    #[arg(long, value_name = "VM.PROJECT", conflicts_with = "list")]
    host: Option<String>,
    /// Include only VMs with this label (repeatable; all must match)
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<String>,
    #[command(flatten)]
    scope: ProjectScope,
}

pub(crate) fn run(invocation: &Invocation, args: &InventoryArgs) -> CliResult {
    let labels = args.label.iter().map(|label| ("label", label.as_str()));
    let scope = args.scope.all_projects.then_some(("all_projects", "true"));
    let target = format!("/vms{}", resource::query(labels.chain(scope)));
    let vms = invocation.client()?.list::<VmView>(&target)?.view;
    let value = match &args.host {
        None => inventory(&vms),
        Some(name) => {
            vms.iter().find(|vm| inventory_name(vm) == *name).map(variables).ok_or_else(|| {
                CliError::new(format!("the inventory has no VM `{name}`"))
                    .hint("write VM.PROJECT, and add --all-projects for a VM of another project")
            })?
        }
    };
    invocation.output.print(&value, format!("{value:#}\n"))
}

fn inventory(vms: &[VmView]) -> Value {
    let mut members: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for vm in vms {
        for group in groups(vm) {
            members.entry(group).or_default().push(inventory_name(vm));
        }
    }
    let mut inventory: Map<String, Value> =
        members.into_iter().map(|(group, hosts)| (group, json!({ "hosts": hosts }))).collect();
    // With `_meta`, Ansible does not call `--host` for each VM.
    let hostvars: Map<String, Value> =
        vms.iter().map(|vm| (inventory_name(vm), variables(vm))).collect();
    inventory.insert("_meta".to_owned(), json!({ "hostvars": hostvars }));
    inventory.into()
}

/// The project makes the name unique, and keeps a VM from being mistaken for `localhost` or `all`.
fn inventory_name(vm: &VmView) -> String {
    format!("{}.{}", vm.meta.name, vm.meta.project)
}

/// Returns the VM's groups. Ansible allows only letters, digits and underscores in their names.
fn groups(vm: &VmView) -> Vec<String> {
    let mut groups = vec![format!("project_{}", vm.meta.project), format!("status_{}", vm.state)];
    groups.extend(vm.host.as_ref().map(|host| format!("host_{}", host.name)));
    groups.extend(vm.meta.labels.iter().map(|(key, value)| match key {
        GROUP_LABEL => format!("instance_group_{value}"),
        _ => format!("label_{key}_{value}"),
    }));
    groups.iter().map(|name| name.replace(|c: char| !c.is_ascii_alphanumeric(), "_")).collect()
}

fn variables(vm: &VmView) -> Value {
    // Ansible reads keys such as `__ansible_type` as type markers, and rejects the whole inventory.
    let labels: BTreeMap<_, _> =
        vm.meta.labels.iter().filter(|(key, _)| !key.starts_with("__ansible")).collect();
    let mut variables = json!({
        "novacron_id": vm.meta.id,
        "novacron_name": vm.meta.name,
        "novacron_project": vm.meta.project,
        "novacron_labels": labels,
        "novacron_status": vm.state,
        "novacron_host": vm.host.as_ref().map(|host| &host.name),
        "novacron_addresses": vm.addresses,
    });
    if let Some(address) = vm.addresses.first() {
        variables["ansible_host"] = json!(address);
    }
    variables
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::{FakeAuthority, FakeResponse};
    use crate::commands::fixture;
    use crate::testing::with_meta;

    /// Runs the command against two VMs of the same name. Returns its output and its request.
    fn run(options: &str) -> (CliResult<Value>, String) {
        let authority = FakeAuthority::new();
        let member = authority.member(|_, _| {
            let mut pending = with_meta(json!({
                "id": "0192ab00-0000-7000-8000-000000000001", "name": "web-1",
                "spec": { "cpus": 1, "memory": 536_870_912, "image": "ab".repeat(32) },
                "target": "running", "observed": { "kind": "absent" }, "state": "pending",
                "created_at": "2026-11-21T08:40:00.000Z",
            }));
            let mut running = pending.clone();
            pending["labels"] = json!({ "__ansible_type": "x" });
            running["project"] = json!("shop-eu");
            running["state"] = json!("running");
            running["labels"] = json!({ "app.io/tier": "web", "instance-group": "front-end" });
            running["host"] = json!({ "id": "0192ab00-0000-7000-8000-000000000009", "name": "h1" });
            running["addresses"] = json!(["192.0.2.5", "2001:db8::5"]);
            FakeResponse::json(200, &json!({ "items": [pending, running] }))
        });
        let (text, outcome) = fixture::run(&authority, &[&member], &format!("inventory {options}"));
        let value = outcome.map(|()| serde_json::from_str(&text).unwrap());
        (value, member.requests()[0].target.clone())
    }

    #[test]
    fn vms_are_grouped_by_project_status_host_instance_group_and_label() {
        let (inventory, target) = run("--list -A -l a=b");
        assert!(target.contains("/vms?label=a%3Db&all_projects=true"), "{target}");
        let mut inventory = inventory.unwrap();
        let meta = inventory.as_object_mut().unwrap().remove("_meta").unwrap();
        let pending = json!({ "hosts": ["web-1.default"] });
        let running = json!({ "hosts": ["web-1.shop-eu"] });
        let expected = json!({
            "project_default": pending, "status_pending": pending, "label___ansible_type_x": pending,
            "project_shop_eu": running, "status_running": running, "host_h1": running,
            "instance_group_front_end": running, "label_app_io_tier_web": running,
        });
        assert_eq!(inventory, expected);
        assert_eq!(meta["hostvars"]["web-1.shop-eu"]["ansible_host"], "192.0.2.5");
        assert_eq!(meta["hostvars"]["web-1.default"]["novacron_status"], "pending");
        assert_eq!(meta["hostvars"]["web-1.default"].get("ansible_host"), None);
    }

    #[test]
    fn label_keys_that_ansible_reserves_are_omitted() {
        assert_eq!(run("--host web-1.default").0.unwrap()["novacron_labels"], json!({}));
        assert_eq!(run("--host web-1.shop-eu").0.unwrap()["novacron_labels"]["app.io/tier"], "web");
    }

    #[test]
    fn host_prints_the_variables_of_one_vm() {
        assert_eq!(run("--host web-1.shop-eu").0.unwrap()["novacron_host"], "h1");
        assert!(run("--host web-1").0.is_err());
    }
}
