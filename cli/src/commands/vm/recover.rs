//! `novacron vm recover`: replaces a VM's missing disks.

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use novacron_api::vm::{RecoverVm, VmView};
use novacron_protocol::storage::missing::{DiskSource, MissingDisks, name_disks};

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
    #[arg(long, value_name = "SOURCE", value_parser =
        PossibleValuesParser::new(["replica", "backup", "empty"]).try_map(|it| it.parse::<DiskSource>()))]
    from: Option<DiskSource>,
    #[command(flatten)]
    detach: Detach,
}

pub(super) fn run(invocation: &Invocation, args: &RecoverArgs) -> CliResult {
    let client = invocation.client()?;
    if let Some(from) = args.from {
        let send = |target: &str| client.post(&format!("{target}/recover"), &RecoverVm { from });
        return super::change(invocation, &args.vm, args.detach, send);
    }
    let vm = resolve::find::<VmView>(client, &args.vm)?;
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
    invocation.output.print(&vm.value["missing_disks"], text)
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
