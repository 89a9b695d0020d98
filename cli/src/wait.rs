//! Waiting for long-running operations, and the `--detach` option.

use std::time::Duration;

use novacron_api::operation::{OperationRef, OperationStatus, OperationView};
use novacron_client::{ApiRequest, Client, JsonResponse, RawResponse};
use novacron_protocol::Timestamp;
use serde_json::Value;

use crate::clock;
use crate::error::{CliError, CliResult};
use crate::interrupt::InterruptHint;
use crate::invocation::Invocation;
use crate::output::age;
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
    operation: JsonResponse<OperationView>,
) -> CliResult<JsonResponse<OperationView>> {
    until(client, operation, |_| false)
}

/// Waits for the operation that a view names, and fails unless it succeeds.
pub(crate) fn until_done(client: &Client, operation: Option<&OperationRef>) -> CliResult {
    ensure_done(&until_end(client, fetch(client, operation)?)?.view)
}

/// Reads the operation that a view names.
pub(crate) fn fetch(
    client: &Client,
    operation: Option<&OperationRef>,
) -> CliResult<JsonResponse<OperationView>> {
    let missing = || {
        CliError::new("the request was accepted, but the cluster names no operation to wait for")
            .hint("use the CLI of the cluster's release")
    };
    Ok(client.get(&format!("/operations/{}", operation.ok_or_else(missing)?.id))?)
}

/// Long polls until the operation has ended, or `is_held` says that it waits for the user.
pub(crate) fn until(
    client: &Client,
    mut operation: JsonResponse<OperationView>,
    is_held: impl Fn(&OperationView) -> bool,
) -> CliResult<JsonResponse<OperationView>> {
    let id = operation.view.meta.id;
    let _hint = InterruptHint::set(format!(
        "operation {id} is still running; use `novacron operation wait {id}` or `novacron \
         operation cancel {id}`"
    ));
    let progress = Progress::start();
    // The progress line can show why the operation is still running. Leave that text empty during
    // the first poll, because most operations finish before the poll returns.
    let mut detail = String::new();
    while operation.view.status == OperationStatus::Running && !is_held(&operation.view) {
        progress.set(title(&operation.view), detail);
        let target = format!("/operations/{id}?wait_ms={}", POLL_WAIT.as_millis());
        operation = client.execute(&ApiRequest::get(&target).extend_timeout(POLL_WAIT))?.json()?;
        let parts = [progress_text(&operation.view, clock::wall()), operation.view.reason.clone()];
        detail = parts.into_iter().flatten().collect::<Vec<_>>().join("; ");
    }
    Ok(operation)
}

/// Describes how far a running operation is, as in `copying, 40 %, 3m left`.
pub(crate) fn progress_text(view: &OperationView, now: Timestamp) -> Option<String> {
    let percent = view.percent.map(|percent| format!(", {percent} %")).unwrap_or_default();
    let left = view.estimated_end.map(|end| format!(", {} left", age::until(end, now)));
    Some(format!("{}{percent}{}", view.phase.as_ref()?, left.unwrap_or_default()))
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
