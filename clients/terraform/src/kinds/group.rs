//! `novacron_instance_group`. Changes wait until the group's instances have followed them.

use anyhow::{Context as _, Result};
use novacron_api::ProblemCode;
use novacron_client::Method;
use serde_json::Value;

use super::collection::Collection;
use super::{ID, IN_PROJECT, Kind, LABELS, Lifecycle, NAME, vm};
use crate::client::is_problem;
use crate::field::Shape::{List, Number, OptionalBlock, Section, Text};
use crate::field::{Field, defaulted, flag, optional, required};
use crate::wire::{items, text};

pub const KIND: Kind = Kind {
    name: "instance_group",
    noun: "instance group",
    plural: "instance-groups",
    outer: &[ID, NAME, IN_PROJECT, LABELS],
    spec: &[
        required("size", Number),
        flag("delete_disks"),
        required("template", Section(vm::SPEC)).note(
            "The attributes and blocks of `novacron_vm` from `image` on. A change starts a rolling \
             update.",
        ),
        optional("health", Section(HEALTH)),
        optional("update", Section(UPDATE)),
        optional("spread", OptionalBlock(&[required("topology", Text), flag("hard")])),
        optional("autoscale", OptionalBlock(AUTOSCALE)),
    ],
    immutable: &["/name", "/project"],
    lifecycle: &GroupLifecycle,
};

const HEALTH: &[Field] = &[
    defaulted("command", List(&Text), "[]"),
    defaulted("ready_after_s", Number, "10"),
    defaulted("startup_timeout_s", Number, "600"),
    defaulted("unhealthy_after_s", Number, "120"),
];

const UPDATE: &[Field] =
    &[defaulted("max_surge", Number, "1"), defaulted("max_unavailable", Number, "0")];

const AUTOSCALE: &[Field] = &[
    required("min", Number),
    required("max", Number),
    required("target", Number),
    defaulted("metric", Text, r#""cpu""#),
    defaulted("scale_out_after_s", Number, "60"),
    defaulted("scale_in_after_s", Number, "300"),
    defaulted("warmup_s", Number, "60"),
];

struct GroupLifecycle;

fn wait_for_instances(api: &Collection<'_>, state: &Value) -> Result<()> {
    api.poll(|| {
        let group = api.get(text(&state["id"]))?.context("it was deleted meanwhile")?;
        let [wanted, all, updated, available] =
            ["desired_size", "instances", "updated", "available"].map(|name| &group[name]);
        let problem = group["problem"].as_str().map(|it| format!("; {it}")).unwrap_or_default();
        Ok([all, updated, available].iter().any(|count| *count != wanted).then(|| {
            format!(
                "the group has {all} of {wanted} instances, {updated} updated and {available} \
                 available{problem}"
            )
        }))
    })
}

impl Lifecycle for GroupLifecycle {
    fn validate(&self, config: &Value) -> Result<()> {
        vm::KIND.lifecycle.validate(&config["template"])
    }

    fn finish_create(&self, api: &Collection<'_>, state: &Value) -> Result<()> {
        wait_for_instances(api, state)
    }

    fn update(&self, api: &Collection<'_>, prior: &Value, planned: &Value) -> Result<()> {
        api.update(prior, planned)?;
        wait_for_instances(api, planned)
    }

    fn check_delete(&self, state: &Value) -> Result<Option<&'static str>> {
        let warning = "`delete_disks` is set, so the instances' disks are deleted with them";
        Ok((state["delete_disks"] == true).then_some(warning))
    }

    /// Waits until the instances are gone, so that their network and project can be deleted next.
    fn delete(&self, api: &Collection<'_>, state: &Value) -> Result<()> {
        let (id, vms) = (text(&state["id"]), api.sibling(&vm::KIND));
        let instances = match api.call(Method::GET, &format!("/{id}/instances"), None) {
            Err(error) if is_problem(&error, ProblemCode::NotFound) => return Ok(()),
            instances => instances?,
        };
        api.delete(id, "")?;
        for instance in items(&instances["items"]) {
            let name = text(&instance["name"]);
            api.poll(|| match vms.get(text(&instance["id"]))? {
                Some(vm) if vm["target"] == "absent" => {
                    Ok(Some(format!("instance {name} is still being deleted")))
                }
                Some(_) => {
                    api.warn(format!("instance {name} cannot be deleted, and remains as a VM"));
                    Ok(None)
                }
                None => Ok(None),
            })?;
        }
        Ok(())
    }
}
