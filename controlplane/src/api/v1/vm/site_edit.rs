//! Limits the edits that a role in a site can make to a VM.

use novacron_api::ProblemCode;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_protocol::LogIndex;
use novacron_protocol::vm::VmSpec;
use serde_json::{Value, json};

use crate::api::auth::site::beyond_site;
use crate::api::http::ApiError;
use crate::api::request::RequestContext;

/// The fields that name no other object and do not affect placement, storage or data protection.
/// Labels are not among them, because security groups and schedules select VMs by label.
const EDITABLE: &[&str] = &[
    "cpus",
    "cpus_max",
    "topology",
    "memory",
    "memory_max",
    "memory_hotplug_max",
    "display",
    "video",
    "sound",
    "clock",
    "boot_order",
    "start_order",
    "start_delay_s",
    "stop_timeout",
    "description",
];

/// Checks that `new` changes only [`EDITABLE`] fields of `vm`. Returns the version that the edit
/// must expect, so that it cannot undo a concurrent change of another field.
///
/// The user-data in `new` must not be sealed yet, or the result would confirm a guess of its text.
pub(super) fn check(ctx: &RequestContext, vm: &Vm, new: &VmSpec) -> Result<LogIndex, ApiError> {
    let (old, new) = (json!(vm.spec), json!(new));
    let mut fields = [&old, &new].into_iter().filter_map(Value::as_object).flatten();
    let refused =
        fields.find(|&(field, _)| !EDITABLE.contains(&field.as_str()) && old[field] != new[field]);
    if let Some((field, _)) = refused {
        let (editable, project) = (EDITABLE.join(", "), ctx.project());
        let hint =
            format!("it can change {editable}; other fields need a role in project {project}");
        return Err(beyond_site(&ctx.caller, &format!("change `{field}` of {vm}")).hint(hint));
    }
    // An older version is passed on, because the request may be the retry of an applied one.
    let expected = ctx.expected.unwrap_or(vm.meta.generation);
    if expected > vm.meta.generation {
        let detail = format!("{vm} does not have the version in If-Match");
        return Err(ApiError::new(ProblemCode::PreconditionFailed, detail));
    }
    Ok(expected)
}
