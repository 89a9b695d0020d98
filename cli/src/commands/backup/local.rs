//! `novacron --local backup`: lists and restores backups through the agent's admin socket.

use std::path::Path;
use std::thread;
use std::time::Duration;

use novacron_protocol::ObjectId;
use novacron_protocol::wire::local::{LocalBackups, LocalRequest, LocalResponse, LocalVm};
use serde_json::json;

use super::BackupCommand;
use super::catalog::CatalogCommand;
use super::restore::RestoreCommand;
use crate::commands::vm::local as agent;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table};
use crate::sanitize;
use crate::wait::Detach;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn run(invocation: &Invocation, socket: &Path, command: &BackupCommand) -> CliResult {
    match command {
        BackupCommand::Catalog(CatalogCommand::List { vm: Some(vm), repository: None, .. }) => {
            match agent::send(socket, &LocalRequest::Backups { vm: vm.clone() })? {
                (value, LocalResponse::Backups(found)) => {
                    invocation.output.print(&value["backups"], list(invocation, &found))
                }
                (_, LocalResponse::Rejected(reason)) => Err(CliError::new(reason)),
                _ => Err(agent::unexpected()),
            }
        }
        BackupCommand::Restore(RestoreCommand::Restore(args)) => {
            let (backup, start, detach) = args.for_local().ok_or_else(unsupported)?;
            restore(invocation, socket, backup, start, detach)
        }
        _ => Err(unsupported()),
    }
}

fn unsupported() -> CliError {
    CliError::new("this command is not available with --local").hint(
        "--local supports `backup list --vm VM`, and `backup restore ID --in-place` with either \
         `--start` or `--detach`",
    )
}

/// Renders the backups that the agent has found.
fn list(invocation: &Invocation, found: &LocalBackups) -> String {
    let mut table = Table::new(&["ID", "TAKEN", "CONSISTENCY", "REPOSITORY"]);
    for backup in &found.items {
        table.row(vec![
            Cell::new(backup.id),
            Cell::new(backup.taken_at),
            Cell::new(backup.consistency),
            Cell::new(&backup.repository),
        ]);
    }
    let mut text = invocation.output.table_or(&table, "this host found no backup of the VM");
    for problem in &found.problems {
        text.push_str(&format!("the list may be incomplete: {}\n", sanitize::one_line(problem)));
    }
    text
}

fn restore(
    invocation: &Invocation,
    socket: &Path,
    backup: &str,
    start: bool,
    detach: Detach,
) -> CliResult {
    let backup = backup.parse::<ObjectId>().map_err(|_| {
        CliError::new(format!("{backup:?} is not the ID of a backup"))
            .hint("take an ID from `novacron --local backup list --vm VM`")
    })?;
    let begun = request(socket, &LocalRequest::Restore { backup })?.pop();
    let begun = begun.ok_or_else(agent::unexpected)?;
    let name = &begun.name;
    if detach.is_set() {
        let text =
            format!("{name} is being restored; follow that with `novacron --local vm list`\n");
        return invocation.output.print(&json!(begun), text);
    }
    let restored = wait_until_restored(socket, &begun)?;
    if start {
        request(socket, &LocalRequest::Start { vm: restored.id.to_string() })
            .map_err(|error| error.hint("the VM is restored, but stays stopped"))?;
    }
    let state = if start { "starting" } else { "stopped" };
    let text = format!("{name} is restored and {state}; its previous disks are in the trash\n");
    invocation.output.print(&json!(restored), text)
}

fn wait_until_restored(socket: &Path, begun: &LocalVm) -> CliResult<LocalVm> {
    let (name, id) = (&begun.name, begun.restore.as_ref().map(|restore| restore.id));
    loop {
        let vm = request(socket, &LocalRequest::List)?.into_iter().find(|vm| vm.id == begun.id);
        let restore = vm.as_ref().and_then(|vm| vm.restore.clone()).filter(|it| Some(it.id) == id);
        let Some((vm, restore)) = vm.zip(restore) else {
            return Err(CliError::new(format!("the agent lost track of the restore of {name}"))
                .hint("the VM has either all its old disks or all new ones; restore it again"));
        };
        match restore.error {
            Some(error) => return Err(CliError::new(format!("cannot restore {name}: {error}"))),
            None if restore.has_ended => return Ok(vm),
            None => thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Sends a request whose response lists VMs.
fn request(socket: &Path, request: &LocalRequest) -> CliResult<Vec<LocalVm>> {
    match agent::send(socket, request)?.1 {
        LocalResponse::Vms(vms) => Ok(vms),
        LocalResponse::Rejected(reason) => Err(CliError::new(reason)),
        _ => Err(agent::unexpected()),
    }
}
