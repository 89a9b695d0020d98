//! Commands that act on several VMs at once.

use novacron_api::operation::OperationStatus;
use novacron_api::vm::{VmAccepted, VmView};
use novacron_client::JsonResult;
use novacron_protocol::Name;
use serde_json::json;

use super::{change, summary};
use crate::commands::resource::{self, parse_label};
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output;
use crate::wait::{self, Detach};

/// One VM, or all VMs with certain labels.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub(crate) struct VmSelector {
    /// Name or ID of the VM
    pub(super) vm: Option<String>,
    /// Act on every VM with this label (repeatable; a VM must have all of them)
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    labels: Vec<String>,
}

impl VmSelector {
    /// Calls `send` with the API path of each selected VM, then waits for the operations.
    pub(super) fn change(
        &self,
        invocation: &Invocation,
        detach: Detach,
        send: impl Fn(&str) -> JsonResult<VmAccepted>,
    ) -> CliResult {
        if let Some(vm) = &self.vm {
            return change(invocation, vm, detach, send);
        }
        let query = resource::query(self.labels.iter().map(|label| ("label", label.as_str())));
        let vms = invocation.client()?.list::<VmView>(&format!("/vms{query}"))?.view;
        if vms.is_empty() {
            return Err(CliError::new(format!("no VM matches {}", self.labels.join(", "))));
        }
        let sent = vms.into_iter().map(|vm| (vm.meta.name, send(&format!("/vms/{}", vm.meta.id))));
        finish(invocation, sent.collect(), detach)
    }
}

/// Waits for the operations that the requests started and prints them. A failure does not stop the
/// others; the error lists every VM that failed.
pub(super) fn finish(
    invocation: &Invocation,
    responses: Vec<(Name, JsonResult<VmAccepted>)>,
    detach: Detach,
) -> CliResult {
    let total = responses.len();
    let (mut operations, mut text, mut failures) = (Vec::new(), String::new(), Vec::new());
    for (name, response) in responses {
        let line = response.map_err(CliError::from).and_then(|accepted| {
            output::warn(accepted.view.warnings.iter().map(|it| format!("{name}: {it}")));
            let started = wait::operation_of(&accepted.value, accepted.view.operation);
            if detach.is_set() {
                operations.push(started.value);
                return Ok(format!("{}\n", started.view.meta.id));
            }
            let mut ended = wait::until_end(invocation.client()?, started)?;
            operations.push(ended.value);
            if ended.view.status == OperationStatus::Done {
                output::warn(ended.view.reason.take().map(|it| format!("{name}: {it}")));
            }
            wait::ensure_done(&ended.view)?;
            summary(invocation, &name, &ended.view)
        });
        match line {
            Ok(line) => text.push_str(&line),
            Err(error) => failures.push((name.to_string(), error.to_string())),
        }
    }
    invocation.output.print(&json!(operations), text)?;
    match failures.len() {
        0 => Ok(()),
        failed => Err(CliError::new(format!("the command failed for {failed} of {total} VMs"))
            .fields(failures)),
    }
}
