//! `novacron vm snapshot`: manages VM snapshots.

use clap::Subcommand;
use novacron_api::vm::{SnapshotView, TakeSnapshot, VmView};
use novacron_client::JsonResponse;
use novacron_protocol::Name;

use super::batch::VmSelector;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::age;
use crate::output::table::{Cell, Table};
use crate::resolve;
use crate::wait::Detach;

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Snapshot a VM's disks and firmware state, and the memory of a running BIOS VM
    #[command(after_help = "Examples:
  novacron vm snapshot create web1 before-upgrade
  novacron vm snapshot revert web1 before-upgrade")]
    Create(SnapshotArgs),
    /// List a VM's snapshots
    List {
        /// Name or ID of the VM
        vm: String,
    },
    /// Revert a VM to a snapshot, discarding its current state
    Revert(SnapshotArgs),
    /// Delete a snapshot
    Delete(SnapshotArgs),
}

#[derive(Debug, clap::Args)]
#[command(allow_missing_positional = true)]
pub(crate) struct SnapshotArgs {
    #[command(flatten)]
    vms: VmSelector,
    /// Name of the snapshot: lower-case letters, digits and inner hyphens
    name: Name,
    #[command(flatten)]
    detach: Detach,
}

pub(super) fn run(invocation: &Invocation, command: SnapshotCommand) -> CliResult {
    let client = invocation.client()?;
    match command {
        SnapshotCommand::Create(SnapshotArgs { vms, name, detach }) => {
            vms.change(invocation, detach, |target| {
                client.post(&format!("{target}/snapshots"), &TakeSnapshot { name: name.clone() })
            })
        }
        SnapshotCommand::List { vm } => {
            let vm = resolve::find::<VmView>(client, &vm)?;
            let snapshots: JsonResponse<Vec<SnapshotView>> =
                client.get(&format!("/vms/{}/snapshots", vm.view.meta.id))?;
            invocation.output.show(&snapshots.value, || Ok(list(invocation, &snapshots.view)))
        }
        SnapshotCommand::Revert(SnapshotArgs { vms, name, detach }) => {
            vms.change(invocation, detach, |target| {
                client.post_empty(&format!("{target}/snapshots/{name}/revert"))
            })
        }
        SnapshotCommand::Delete(SnapshotArgs { vms, name, detach }) => {
            vms.change(invocation, detach, |target| {
                client.delete(&format!("{target}/snapshots/{name}"))?.json()
            })
        }
    }
}

fn list(invocation: &Invocation, snapshots: &[SnapshotView]) -> String {
    let mut table = Table::new(&["NAME", "VM STATE", ">AGE"]);
    for snapshot in snapshots {
        table.row(vec![
            Cell::new(&snapshot.name),
            Cell::new(&snapshot.state),
            Cell::new(age::since(snapshot.taken_at, invocation.now)),
        ]);
    }
    invocation.output.table_or(&table, "no snapshots")
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, Command, FromArgMatches as _};

    use super::*;

    #[test]
    fn snapshot_name_follows_either_a_vm_or_a_label() {
        let parse = |line: &str| {
            let command = SnapshotArgs::augment_args(Command::new("create"));
            let matches = command.try_get_matches_from(line.split(' ')).ok()?;
            let args = SnapshotArgs::from_arg_matches(&matches).unwrap();
            assert_eq!(args.name.as_str(), "old");
            Some(args.vms.vm.unwrap_or_default())
        };
        assert_eq!(parse("create web old --detach").as_deref(), Some("web"));
        assert_eq!(parse("create -l a=b old").as_deref(), Some(""));
        assert_eq!(parse("create old -l a=b").as_deref(), Some(""));
        assert_eq!([parse("create old"), parse("create -l a=b web old")], [None, None]);
    }
}
