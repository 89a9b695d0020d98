//! `novacron operation`: tracks and cancels long-running operations.

use clap::Subcommand;
use novacron_api::operation::{OperationStatus, OperationView};
use novacron_client::JsonResponse;

use super::resource;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::age;
use crate::output::table::{Cell, Fields, Table, Tone};
use crate::{resolve, wait};

/// Length of the milliseconds at the start of a version 7 UUID.
const TIMESTAMP_LEN: usize = 13;

#[derive(Debug, Subcommand)]
pub(crate) enum OperationCommand {
    /// List operations, newest first
    List {
        /// List only operations with this status
        #[arg(long, value_parser = ["running", "done", "failed", "cancelled"])]
        status: Option<String>,
        #[command(flatten)]
        scope: resource::ProjectScope,
    },
    /// Show the status and details of a long-running operation
    Show {
        /// ID or ID prefix of the operation
        operation: String,
    },
    /// Wait for an operation to finish; exit with status 1 if it fails
    Wait {
        /// ID or ID prefix of the operation
        operation: String,
    },
    /// Cancel an operation; `operation show` describes the effect
    Cancel {
        /// ID or ID prefix of the operation
        operation: String,
    },
}

pub(crate) fn run(invocation: &Invocation, command: OperationCommand) -> CliResult {
    let client = invocation.client()?;
    match command {
        OperationCommand::List { status, scope } => {
            let query = resource::query(status.as_deref().map(|status| ("status", status)));
            resource::list_in(invocation, scope, &query, list)
        }
        OperationCommand::Show { operation } => resource::show(invocation, &operation, show),
        OperationCommand::Wait { operation } => {
            let operation = resolve::find::<OperationView>(client, &operation)?;
            let ended = wait::until_end(client, operation)?;
            wait::finish(invocation, &ended, |view| Ok(show(invocation, view)))
        }
        OperationCommand::Cancel { operation } => {
            let operation = resolve::find::<OperationView>(client, &operation)?;
            let target = format!("/operations/{}/cancel", operation.view.meta.id);
            let cancelled: JsonResponse<OperationView> = client.post_empty(&target)?;
            let OperationView { meta, status, .. } = &cancelled.view;
            let outcome = match status {
                OperationStatus::Cancelled => "is cancelled".to_owned(),
                OperationStatus::Running => "is being cancelled".to_owned(),
                ended => format!("has already ended with the status {ended}"),
            };
            let details = show(invocation, &cancelled.view);
            let text = format!("operation {} {outcome}\n\n{details}", meta.id);
            invocation.output.print(&cancelled.value, text)
        }
    }
}

pub(crate) fn tone(status: OperationStatus) -> Tone {
    match status {
        OperationStatus::Running => Tone::Plain,
        OperationStatus::Done => Tone::Good,
        OperationStatus::Failed => Tone::Bad,
        OperationStatus::Cancelled => Tone::Warn,
    }
}

/// Returns the name of the resource that the operation acts on, or its ID if the resource was
/// deleted.
fn subject(operation: &OperationView) -> &str {
    operation.subject.name.as_deref().unwrap_or(&operation.subject.id)
}

fn list(invocation: &Invocation, operations: &[OperationView]) -> String {
    let mut table =
        Table::new(&["ID", "KIND", "SUBJECT", "STATUS", "PROGRESS", "BY", ">AGE", "REASON"]);
    for (operation, id) in resolve::with_short_ids(operations, |operation| operation.meta.id) {
        // The list may omit other operations of the same minute, so show the id's whole timestamp.
        let id = operation.meta.id.to_string()[..id.len().max(TIMESTAMP_LEN)].to_owned();
        table.row(vec![
            Cell::new(id),
            Cell::new(&operation.kind),
            Cell::new(subject(operation)),
            Cell::toned(operation.status, tone(operation.status)),
            Cell::or_dash(wait::progress_text(operation, invocation.now)),
            Cell::new(&operation.actor),
            Cell::new(age::since(operation.meta.created_at, invocation.now)),
            Cell::or_dash(operation.reason.as_ref()),
        ]);
    }
    invocation.output.table_or(&table, "no operations")
}

fn show(invocation: &Invocation, operation: &OperationView) -> String {
    let mut fields = Fields::default();
    fields
        .push("id", Cell::new(operation.meta.id))
        .push("kind", Cell::new(&operation.kind))
        .push("subject", Cell::new(format!("{} {}", operation.subject.kind, subject(operation))))
        .push("status", Cell::toned(operation.status, tone(operation.status)))
        .push("reason", Cell::or_dash(operation.reason.as_ref()))
        .push("by", Cell::new(&operation.actor))
        .push("created", Cell::new(operation.meta.created_at));
    if let Some(progress) = wait::progress_text(operation, invocation.now) {
        let cancel = operation.cancel.as_ref().map_or("not possible", |cancel| &cancel.effect);
        fields.push("progress", Cell::new(progress)).push("cancel", Cell::new(cancel));
    }
    match operation.finished_at {
        Some(at) => fields.push("finished", Cell::new(at)),
        None => fields.push("deadline", Cell::new(operation.deadline)),
    };
    invocation.output.fields(&fields)
}
