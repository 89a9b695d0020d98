//! `novacron vm recover`: replaces a VM's missing disks, or makes it again from the trash.

use novacron_api::trash::{RestoreTrashEntry, TrashDestination};
use novacron_api::vm::{RecoverVm, VmView};
use novacron_protocol::storage::missing::{DiskSource, MissingDisks, name_disks};
use novacron_protocol::storage::trash::TrashKind;

use crate::commands::storage::trash;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::age;
use crate::output::table::{Cell, Table};
use crate::resolve;
use crate::wait::Detach;

#[derive(Debug, clap::Args)]
pub(crate) struct RecoverArgs {
    /// Name or ID of the VM
    vm: String,
    /// Take the disks from here; `empty` gives up their data
    #[arg(long, value_name = "SOURCE", value_parser = ["replica", "backup", "trash", "empty"])]
    from: Option<String>,
    #[command(flatten)]
    detach: Detach,
}

pub(super) fn run(invocation: &Invocation, args: &RecoverArgs) -> CliResult {
    let client = invocation.client()?;
    if let Some(Ok(from)) = args.from.as_deref().map(str::parse::<DiskSource>) {
        let send = |target: &str| client.post(&format!("{target}/recover"), &RecoverVm { from });
        return super::change(invocation, &args.vm, args.detach, send);
    }
    let kept = trash::restorable(client).map(|mut all| {
        all.retain(|entry| !matches!(entry.kind, TrashKind::Volume | TrashKind::Backup));
        trash::matching(&all, &args.vm)
    });
    if args.from.is_some() {
        let entry = trash::choose(&kept?, &args.vm)?;
        let to =
            entry.vm.as_ref().map_or(TrashDestination::Original, |_| TrashDestination::InPlace);
        return trash::restore(
            invocation,
            &entry,
            &RestoreTrashEntry { to, name: None, start: false },
            args.detach,
        );
    }
    // A user may lack the permission to read the trash.
    let kept = kept.ok().filter(|kept| !kept.is_empty()).map(|kept| {
        format!("With `--from trash`, it gets these disks:\n\n{}", trash::table(invocation, &kept))
    });
    let vm = match (resolve::find::<VmView>(client, &args.vm), &kept) {
        (Err(_), Some(kept)) => {
            return invocation
                .output
                .print(&serde_json::Value::Null, format!("{} is gone. {kept}", args.vm));
        }
        (found, _) => found?,
    };
    let name = &vm.view.meta.name;
    let text = match &vm.view.missing_disks {
        Some(missing) => format!(
            "{name} lacks {}. Choose with `novacron vm recover {name} --from SOURCE`:\n\n{}",
            name_disks(&missing.disks),
            choices(invocation, missing)
        ),
        None => format!(
            "no disk of {name} is known to be missing; a stopped VM is checked when it starts\n"
        ),
    };
    invocation.output.print(
        &vm.value["missing_disks"],
        text + &kept.map(|it| format!("\n{it}")).unwrap_or_default(),
    )
}

fn choices(invocation: &Invocation, missing: &MissingDisks) -> String {
    let mut table = Table::new(&["SOURCE", ">AGE", "EFFECT", "OBSTACLE"]);
    for option in &missing.options {
        table.row(vec![
            Cell::new(option.from),
            Cell::or_dash(option.at.map(|at| age::since(at, invocation.now))),
            Cell::new(&option.effect),
            Cell::or_dash(option.obstacle.as_ref()),
        ]);
    }
    invocation.output.table_or(&table, "")
}
