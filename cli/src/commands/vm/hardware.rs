//! `novacron vm cdrom`, `vm boot-order` and `vm repin`: change a VM's virtual hardware.

use clap::{Args, Subcommand};
use novacron_api::image::ImageView;
use novacron_api::vm::VmView;
use novacron_client::JsonResponse;
use novacron_protocol::ImageId;
use novacron_protocol::vm::CdDrive;
use serde_json::{Value, json};

use super::edit;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table};
use crate::resolve;
use crate::wait::Detach;

#[derive(Debug, Subcommand)]
pub(crate) enum CdromCommand {
    /// List the CD drives of a VM
    List {
        /// Name or ID of the VM
        vm: String,
    },
    /// Insert an ISO image into a CD drive, replacing its medium
    ///
    /// Naming the next unused drive number adds a drive, which appears at the VM's next start.
    #[command(after_help = "Examples:
  novacron vm cdrom insert web1 rescue
  novacron vm cdrom insert win1 virtio-win --drive 1")]
    Insert {
        #[command(flatten)]
        drive: DriveArgs,
        /// Name or ID of the ISO image
        image: String,
    },
    /// Eject the medium from a CD drive, even if the guest has locked it
    Eject(DriveArgs),
}

#[derive(Debug, Args)]
pub(crate) struct DriveArgs {
    /// Name or ID of the VM
    vm: String,
    /// Use the drive with this number in `vm cdrom list`
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    drive: usize,
    #[command(flatten)]
    detach: Detach,
}

#[derive(Debug, Args)]
pub(crate) struct BootOrderArgs {
    /// Name or ID of the VM
    vm: String,
    /// Devices to try, in order
    #[arg(required = true, value_parser = ["disk", "cdrom", "network"])]
    devices: Vec<String>,
    #[command(flatten)]
    detach: Detach,
}

pub(super) fn cdrom(invocation: &Invocation, command: CdromCommand) -> CliResult {
    let client = invocation.client()?;
    match command {
        CdromCommand::List { vm } => {
            let vm = resolve::find::<VmView>(client, &vm)?;
            invocation.output.show(&vm.value["spec"]["cdroms"], || {
                let mut table = Table::new(&["DRIVE", "IMAGE"]);
                for (number, drive) in vm.view.spec.cdroms.iter().enumerate() {
                    let image =
                        drive.image.map(|id| client.get::<ImageView>(&format!("/images/{id}")));
                    let name = image.transpose()?.map(|image| image.view.meta.name);
                    table.row(vec![Cell::new(number), Cell::or_dash(name)]);
                }
                Ok(invocation.output.table_or(&table, "no CD drives"))
            })
        }
        CdromCommand::Insert { drive, image } => {
            let image = resolve::find::<ImageView>(client, &image)?;
            set_medium(invocation, &drive, Some(image.view.meta.id))
        }
        CdromCommand::Eject(drive) => set_medium(invocation, &drive, None),
    }
}

fn set_medium(invocation: &Invocation, args: &DriveArgs, image: Option<ImageId>) -> CliResult {
    let vm = resolve::find::<VmView>(invocation.client()?, &args.vm)?;
    let (name, mut drives) = (&vm.view.meta.name, vm.view.spec.cdroms.clone());
    if image.is_some() && args.drive == drives.len() {
        drives.push(CdDrive::default());
    }
    let drive = drives.get_mut(args.drive).ok_or_else(|| {
        CliError::new(format!("VM {name} has no CD drive {}", args.drive))
            .hint(format!("list its drives with `novacron vm cdrom list {name}`"))
    })?;
    drive.image = image;
    set_field(invocation, &vm, "cdroms", json!(drives), args.detach)
}

pub(super) fn repin(invocation: &Invocation, vm: &str) -> CliResult {
    let client = invocation.client()?;
    let meta = resolve::find::<VmView>(client, vm)?.view.meta;
    let vm = client.post_empty::<VmView>(&format!("/vms/{}/repin", meta.id))?;
    let restart = if vm.view.needs_restart { "; it needs a restart" } else { "" };
    let text = match &vm.view.pin {
        Some(pin) => format!("{} is pinned to {pin}{restart}\n", meta.name),
        None => format!("{} is not pinned: its host reports no machine types\n", meta.name),
    };
    invocation.output.show(&vm.value, || Ok(text))
}

pub(super) fn boot_order(invocation: &Invocation, args: &BootOrderArgs) -> CliResult {
    let vm = resolve::find::<VmView>(invocation.client()?, &args.vm)?;
    set_field(invocation, &vm, "boot_order", json!(args.devices), args.detach)
}

fn set_field(
    invocation: &Invocation,
    vm: &JsonResponse<VmView>,
    field: &str,
    value: Value,
    detach: Detach,
) -> CliResult {
    let mut spec = vm.value["spec"].as_object().cloned().unwrap_or_default();
    spec.insert(field.to_owned(), value);
    edit::replace(invocation, vm, spec, false, detach)
}
