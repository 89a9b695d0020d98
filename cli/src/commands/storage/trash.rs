//! `novacron trash`: lists, restores and purges deleted data.

use std::fmt::Display;
use std::time::Duration;

use clap::Subcommand;
use novacron_api::operation::OperationView;
use novacron_api::trash::{
    RestoreTrashEntry, TrashDestination, TrashEntryView, TrashRestore, TrashSettings, TrashState,
};
use novacron_client::{ApiRequest, Client};
use novacron_protocol::identity::project::unless_default;
use novacron_protocol::storage::trash::TrashKind;
use novacron_protocol::{ByteCount, Millis, Name};

use crate::commands::resource;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table};
use crate::output::{self, age};
use crate::wait::{self, Detach};

/// How long a restore waits for a shared pool to move the disks of a VM that was just deleted. On a SAN, that
/// takes several turns at the pool's lock, and each can wait for a host that has stalled.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(270);

#[derive(Debug, Subcommand)]
pub(crate) enum TrashCommand {
    /// List what can be brought back, with its size and expiry
    List {
        #[command(flatten)]
        scope: resource::ProjectScope,
    },
    /// Bring back a VM, volume or backup, or the former disks of a VM
    #[command(after_help = "Examples:
  novacron trash restore web1 --start
  novacron trash restore db1 --in-place           # undo the restore of a backup
  novacron trash restore db1 --copy --as db1-old  # look at the disks from before a failover")]
    Restore(RestoreArgs),
    /// Delete entries for good
    Purge {
        /// Names or IDs of the entries
        #[arg(required_unless_present = "all")]
        entries: Vec<String>,
        /// Purge every entry of the project, also those that never expire
        #[arg(long, conflicts_with = "entries")]
        all: bool,
    },
    /// Show or set how long deleted data stays
    Retention {
        /// New time for all projects, such as 14d; 0s switches the trash off
        duration: Option<Millis>,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    /// Name or ID of the entry
    entry: String,
    /// Give the VM this name
    #[arg(long = "as", value_name = "NAME")]
    name: Option<Name>,
    /// Give the disks back to their stopped VM, whose current disks move to the trash
    #[arg(long, conflicts_with_all = ["name", "copy"])]
    in_place: bool,
    /// Copy the disks to a new VM with its own identity, and leave the entry in the trash
    #[arg(long)]
    copy: bool,
    /// Start the VM
    #[arg(long)]
    start: bool,
    #[command(flatten)]
    detach: Detach,
}

/// The option of a deletion that skips the trash.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Purge {
    /// Delete the data for good instead of moving it to the trash
    #[arg(long)]
    purge: bool,
}

impl Purge {
    pub(crate) const fn query(self) -> &'static str {
        if self.purge { "?purge=true" } else { "" }
    }
}

pub(crate) fn run(invocation: &Invocation, command: TrashCommand) -> CliResult {
    let client = invocation.client()?;
    match command {
        TrashCommand::List { scope } => {
            resource::print_list(invocation, scope, "/trash", |entries| table(invocation, entries))
        }
        TrashCommand::Restore(RestoreArgs { entry, name, in_place, copy, start, detach }) => {
            let to = match (in_place, copy) {
                (true, _) => TrashDestination::InPlace,
                (_, true) => TrashDestination::Copy,
                _ => TrashDestination::Original,
            };
            let entry = choose(&restorable(client)?, &entry)?;
            restore(invocation, &entry, &RestoreTrashEntry { to, name, start }, detach)
        }
        TrashCommand::Purge { entries, all } => {
            let mut stored = restorable(client)?;
            if all {
                stored.retain(|entry| entry.state == TrashState::Stored);
            } else {
                stored = entries
                    .iter()
                    .map(|it| only(matching(&stored, it), it))
                    .collect::<CliResult<_>>()?;
            }
            stored.iter().try_for_each(|entry| {
                client.delete(&format!("/trash/{}", entry.id))?;
                let text = || format!("{} {} is purged\n", entry.kind, entry.name);
                invocation.output.item(&serde_json::json!(entry), text)
            })
        }
        TrashCommand::Retention { duration } => {
            let settings = match duration {
                Some(retention_ms) => {
                    client.put("/trash-settings", &TrashSettings { retention_ms })?
                }
                None => client.get::<TrashSettings>("/trash-settings")?,
            };
            let text = match settings.view.retention_ms {
                Millis::ZERO => "the trash is off\n".to_owned(),
                retention => format!("the trash keeps deleted data for {retention}\n"),
            };
            invocation.output.print(&settings.value, text)
        }
    }
}

/// Tells the user how to undo a deletion, if it has left the entry `id`.
pub(crate) fn mention(client: &Client, id: impl Display) {
    if let Ok(entry) = client.get::<TrashEntryView>(&format!("/trash/{id}")) {
        let TrashEntryView { name, project, .. } = entry.view;
        // Another project may have an entry with the same name.
        let scope =
            unless_default(&project).map(|it| format!(" --project {it}")).unwrap_or_default();
        output::note(&format!("to undo this, run `novacron trash restore {name}{scope}`"));
    }
}

pub(crate) fn restorable(client: &Client) -> CliResult<Vec<TrashEntryView>> {
    let mut entries = client.list::<TrashEntryView>("/trash")?.view;
    entries.retain(|entry| entry.state != TrashState::Purging);
    Ok(entries)
}

/// Selects the entry to restore. A deleted VM goes before its replica and its earlier disks.
pub(crate) fn choose(entries: &[TrashEntryView], reference: &str) -> CliResult<TrashEntryView> {
    let mut found = matching(entries, reference);
    if found.iter().any(|entry| entry.kind == TrashKind::Vm) {
        found.retain(|entry| !matches!(entry.kind, TrashKind::Replica | TrashKind::ReplacedDisks));
    }
    only(found, reference)
}

pub(crate) fn matching(entries: &[TrashEntryView], reference: &str) -> Vec<TrashEntryView> {
    let is_meant =
        |it: &&TrashEntryView| it.name.as_str() == reference || it.id.to_string() == reference;
    let found = Vec::from_iter(entries.iter().filter(is_meant).cloned());
    let begun = Vec::from_iter(
        entries.iter().filter(|it| it.id.to_string().starts_with(reference)).cloned(),
    );
    // A short text is more likely a name, and a purge cannot be undone.
    if found.is_empty() && begun.len() == 1 && reference.len() >= 8 { begun } else { found }
}

fn only(mut found: Vec<TrashEntryView>, reference: &str) -> CliResult<TrashEntryView> {
    let error = match found.len() {
        0 => CliError::new(format!("the trash has no entry {reference}")),
        1 => return Ok(found.remove(0)),
        count => {
            CliError::new(format!("the trash has {count} entries called {reference}; give an ID"))
        }
    };
    let fields = found.iter().map(|it| (it.id.to_string(), format!("{} of {}", it.kind, it.since)));
    Err(error.fields(fields.collect()).hint("see `novacron trash list`"))
}

pub(crate) fn restore(
    invocation: &Invocation,
    entry: &TrashEntryView,
    request: &RestoreTrashEntry,
    detach: Detach,
) -> CliResult {
    let request = ApiRequest::post_json(&format!("/trash/{}/restore", entry.id), request);
    let restored = invocation
        .client()?
        .execute(&request.extend_retries(REMOVAL_TIMEOUT))?
        .json::<TrashRestore>()?;
    output::warn(&restored.view.warnings);
    let Some(operation) = restored.view.operation else {
        return invocation
            .output
            .print(&restored.value, format!("{} {} is restored\n", entry.kind, entry.name));
    };
    let done = |ended: &OperationView| {
        let name = ended.subject.name.as_deref().unwrap_or(entry.name.as_str());
        Ok(format!("VM {name} is restored ({})\n", invocation.took()))
    };
    wait::wait_or_detach(invocation, wait::operation_of(&restored.value, operation), detach, done)
}

pub(crate) fn table(invocation: &Invocation, entries: &[TrashEntryView]) -> String {
    let mut table =
        Table::new(&["NAME", "KIND", ">SIZE", "DISKS", "HOST", "POOLS", ">AGE", "EXPIRES", "ID"]);
    let names = |all: &[Name]| {
        (!all.is_empty()).then(|| Vec::from_iter(all.iter().map(Name::as_str)).join(","))
    };
    for entry in entries {
        let expiry = match (entry.state, entry.expires_at) {
            (TrashState::Stored, Some(at)) => format!("in {}", age::until(at, invocation.now)),
            (TrashState::Stored, None) => "never".to_owned(),
            (state, _) => format!("({state})"),
        };
        table.row(vec![
            Cell::new(&entry.name),
            Cell::new(entry.kind),
            Cell::new(entry.size),
            Cell::or_dash(names(&entry.disks)),
            Cell::or_dash(entry.host.as_ref().map(|host| &host.name)),
            Cell::or_dash(names(&entry.pools)),
            Cell::new(age::since(entry.since, invocation.now)),
            Cell::new(expiry),
            Cell::dim(entry.id),
        ]);
    }
    let mut text = invocation.output.table_or(&table, "the trash is empty");
    if entries.len() > 1 {
        text += &format!("\n{} in total\n", entries.iter().map(|it| it.size).sum::<ByteCount>());
    }
    text
}
