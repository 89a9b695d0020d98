//! Waiting for long-running operations, and the `--detach` option.

use std::time::Duration;

use novacron_api::operation::{OperationStatus, OperationView};
use novacron_client::{ApiRequest, Client, JsonResponse, RawResponse};
use serde_json::Value;

use crate::error::{CliError, CliResult};
use crate::interrupt::InterruptHint;
use crate::invocation::Invocation;
use crate::output::progress::Progress;

/// The `--detach` option of commands that start an operation.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct Detach {
    /// Print the operation's ID and return without waiting
    #[arg(long)]
    detach: bool,
}

impl Detach {
    pub(crate) fn is_set(self) -> bool {
        self.detach
    }
}

/// Duration of one long poll for an operation's status. Short, so that the progress line stays
/// current.
const POLL_WAIT: Duration = Duration::from_secs(2);

/// Waits for `operation` and prints its result, using `done` to render the success message. With
/// `--detach`, prints the operation without waiting.
pub(crate) fn wait_or_detach(
    invocation: &Invocation,
    operation: JsonResponse<OperationView>,
    detach: Detach,
    done: impl FnOnce(&OperationView) -> CliResult<String>,
) -> CliResult {
    if detach.detach {
        let id = operation.view.meta.id;
        return invocation.output.show(&operation.value, || Ok(format!("{id}\n")));
    }
    let ended = until_end(invocation.client()?, operation)?;
    finish(invocation, &ended, done)
}

/// Prints a finished operation. Returns an error if it failed or was cancelled.
pub(crate) fn finish(
    invocation: &Invocation,
    ended: &JsonResponse<OperationView>,
    done: impl FnOnce(&OperationView) -> CliResult<String>,
) -> CliResult {
    let result = ensure_done(&ended.view);
    let render = || if result.is_ok() { done(&ended.view) } else { Ok(String::new()) };
    invocation.output.show(&ended.value, render).and(result)
}

/// Converts a failed or cancelled operation into an error with a hint. Prints the warning of a
/// successful one.
pub(crate) fn ensure_done(view: &OperationView) -> CliResult {
    let reason = view.reason.as_deref().unwrap_or("no reason is given");
    let ending = match view.status {
        OperationStatus::Done => {
            crate::output::warn(&view.reason);
            return Ok(());
        }
        OperationStatus::Cancelled => "was cancelled",
        _ => "failed",
    };
    let failure = CliError::new(format!("{} {ending}: {reason}", title(view)));
    Err(match (view.subject.kind.as_str(), view.subject.name.as_deref()) {
        ("vm", Some(name)) if view.kind == "create-vm" => {
            failure.hint(format!("run `novacron vm explain {name}` for placement details"))
        }
        ("vm", _) if matches!(view.kind.as_str(), "restore-vm" | "test-backup") => failure,
        ("vm", _) if view.kind == "clone-vm" => failure.hint("the partial clone was removed"),
        ("vm", Some(name)) => failure.hint(format!("check the VM with `novacron vm show {name}`")),
        ("host", Some(name)) => failure.hint(format!("resume with `novacron host drain {name}`")),
        _ => failure.hint(format!("see `novacron operation show {}`", view.meta.id)),
    })
}

/// Long polls until the operation has ended.
pub(crate) fn until_end(
    client: &Client,
    mut operation: JsonResponse<OperationView>,
) -> CliResult<JsonResponse<OperationView>> {
    let id = operation.view.meta.id;
    let _hint = InterruptHint::set(format!(
        "operation {id} is still running; use `novacron operation wait {id}` or `novacron \
         operation cancel {id}`"
    ));
    let progress = Progress::start();
    // The progress line can show why the operation is still running. Leave that text empty during
    // the first poll, because most operations finish before the poll returns.
    let mut waits_for = String::new();
    while operation.view.status == OperationStatus::Running {
        progress.set(title(&operation.view), waits_for);
        let target = format!("/operations/{id}?wait_ms={}", POLL_WAIT.as_millis());
        operation = client.execute(&ApiRequest::get(&target).extend_timeout(POLL_WAIT))?.json()?;
        waits_for = operation.view.reason.clone().unwrap_or_default();
    }
    Ok(operation)
}

/// Returns the operation that a request started, or `None` if it has no operation to wait for.
pub(crate) fn started_by(response: &RawResponse) -> CliResult<Option<JsonResponse<OperationView>>> {
    #[derive(serde::Deserialize)]
    struct Accepted {
        operation: Option<OperationView>,
    }
    if response.status != 202 || response.body.is_empty() {
        return Ok(None);
    }
    let JsonResponse { value, view: Accepted { operation } } = response.json()?;
    Ok(operation.map(|view| operation_of(&value, view)))
}

/// Extracts the `operation` field of a `202 Accepted` response.
pub(crate) fn operation_of(value: &Value, view: OperationView) -> JsonResponse<OperationView> {
    JsonResponse { value: value["operation"].clone(), view }
}

/// Formats an operation's kind and subject, such as `create-vm web1`.
fn title(view: &OperationView) -> String {
    format!("{} {}", view.kind, view.subject.name.as_deref().unwrap_or(&view.subject.id))
}
