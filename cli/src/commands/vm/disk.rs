//! `novacron vm disk`: attaches, detaches and resizes data disks.

use clap::Subcommand;
use novacron_api::vm::VmView;
use novacron_api::volume::VolumeView;
use novacron_client::JsonResponse;
use novacron_protocol::vm::{DiskBus, IoLimits};
use novacron_protocol::{ByteCount, Name};
use serde_json::{Map, Value, json};

use super::edit;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table};
use crate::resolve;
use crate::wait::Detach;

#[derive(Debug, Subcommand)]
pub(crate) enum DiskCommand {
    /// List the disks of a VM
    List {
        /// Name or ID of the VM
        vm: String,
    },
    /// Attach a new disk or an existing volume to a VM
    ///
    /// The disk is hot-plugged if the guest supports it. Linux guests see it as
    /// /dev/disk/by-id/virtio-NAME.
    #[command(after_help = "Examples:
  novacron vm disk attach db1 data --size 40GiB
  novacron vm disk attach db2 data --volume db1-data")]
    Attach {
        /// Name or ID of the VM
        vm: String,
        /// Name for the attached disk, unique within the VM
        name: Name,
        /// Set the disk size, such as 40GiB [default: the volume's size]
        #[arg(long, value_name = "SIZE", required_unless_present = "volume")]
        size: Option<ByteCount>,
        /// Attach this volume (name or ID), which must be on the VM's host
        #[arg(long, value_name = "VOLUME")]
        volume: Option<String>,
        /// Create the disk in this storage pool
        #[arg(long, value_name = "POOL", conflicts_with = "volume")]
        pool: Option<Name>,
        /// Attach the disk to this bus [default: virtio for Linux, otherwise sata or ide]
        #[arg(long, value_name = "BUS", value_parser = ["virtio", "scsi", "sata", "ide"])]
        bus: Option<String>,
        /// Leave the disk out of backups
        #[arg(long)]
        skip_backup: bool,
        #[command(flatten)]
        detach: Detach,
    },
    /// Detach a disk from a VM and keep it as a volume
    ///
    /// Unmount the disk in the guest first.
    #[command(after_help = "Examples:
  novacron vm disk detach db1 data       # becomes the volume db1-data
  novacron volume list")]
    #[command(name = "detach")]
    Remove {
        /// Name or ID of the VM
        vm: String,
        /// Name of the disk
        name: Name,
        #[command(flatten)]
        detach: Detach,
    },
    /// Replace the I/O limits of a disk; an omitted limit is removed
    #[command(after_help = "Examples:
  novacron vm disk limit db1 data --iops 2000 --bytes-per-second 100MiB")]
    Limit {
        /// Name or ID of the VM
        vm: String,
        /// Name of a data disk [default: the root disk]
        name: Option<Name>,
        /// Allow this many reads and writes per second
        #[arg(long, value_name = "COUNT")]
        iops: Option<u32>,
        /// Allow this throughput, such as 100MiB
        #[arg(long, value_name = "SIZE")]
        bytes_per_second: Option<ByteCount>,
        #[command(flatten)]
        detach: Detach,
    },
    /// Grow a data disk; use `vm resize --disk` for the root disk
    Resize {
        /// Name or ID of the VM
        vm: String,
        /// Name of the disk
        name: Name,
        /// New size; disks cannot shrink
        size: ByteCount,
        #[command(flatten)]
        detach: Detach,
    },
}

pub(super) fn run(invocation: &Invocation, command: DiskCommand) -> CliResult {
    let client = invocation.client()?;
    match command {
        DiskCommand::List { vm } => {
            let vm = resolve::find::<VmView>(client, &vm)?;
            invocation.output.show(&vm.value["spec"]["disks"], || Ok(list(invocation, &vm.view)))
        }
        DiskCommand::Attach { vm, name, size, volume, pool, bus, skip_backup, detach } => {
            let vm = resolve::find::<VmView>(client, &vm)?;
            let volume =
                volume.map(|text| resolve::find::<VolumeView>(client, &text)).transpose()?;
            let volume = volume.map(|volume| volume.view);
            let disk = json!({
                "name": name,
                "size": size.or(volume.as_ref().map(|volume| volume.spec.size)),
                "bus": bus,
                "cache": "auto",
                "skip_backup": skip_backup,
                "pool": pool.as_ref().or(volume.as_ref().and_then(|volume| volume.spec.pool.as_ref())),
                "volume": volume.as_ref().map(|volume| volume.id),
            });
            if vm.view.spec.disks.iter().any(|disk| disk.name == name) {
                let text = format!("{} already has a disk `{name}`", vm.view.meta.name);
                return Err(CliError::new(text).hint("choose another name"));
            }
            change(invocation, &vm, detach, |disks| disks.push(disk))
        }
        DiskCommand::Remove { vm, name, detach } => {
            let vm = resolve::find::<VmView>(client, &vm)?;
            let at = disk_index(&vm.view, &name)?;
            change(invocation, &vm, detach, |disks| drop(disks.remove(at)))
        }
        DiskCommand::Limit { vm, name, iops, bytes_per_second, detach } => {
            let vm = resolve::find::<VmView>(client, &vm)?;
            let mut spec = vm.value["spec"].clone();
            let disk = match name {
                Some(name) => &mut spec["disks"][disk_index(&vm.view, &name)?],
                None => &mut spec["root"],
            };
            disk["limits"] = json!(IoLimits { iops, bytes_per_second });
            edit::replace(
                invocation,
                &vm,
                spec.as_object().cloned().unwrap_or_default(),
                false,
                detach,
            )
        }
        DiskCommand::Resize { vm, name, size, detach } => {
            let vm = resolve::find::<VmView>(client, &vm)?;
            let at = disk_index(&vm.view, &name)?;
            change(invocation, &vm, detach, |disks| disks[at]["size"] = size.0.into())
        }
    }
}

/// Returns the index of a disk in the VM's spec.
fn disk_index(vm: &VmView, name: &Name) -> CliResult<usize> {
    vm.spec.disks.iter().position(|disk| disk.name == *name).ok_or_else(|| {
        CliError::new(format!("{} has no disk `{name}`", vm.meta.name))
            .hint(format!("list its disks with `novacron vm disk list {}`", vm.meta.name))
    })
}

/// Updates the VM's list of data disks.
fn change(
    invocation: &Invocation,
    vm: &JsonResponse<VmView>,
    detach: Detach,
    change: impl FnOnce(&mut Vec<Value>),
) -> CliResult {
    let mut spec: Map<String, Value> = vm.value["spec"].as_object().cloned().unwrap_or_default();
    let disks = spec.entry("disks").or_insert_with(|| json!([]));
    change(
        disks
            .as_array_mut()
            .ok_or_else(|| CliError::new("the VM spec in the response has no disk list"))?,
    );
    edit::replace(invocation, vm, spec, false, detach)
}

fn list(invocation: &Invocation, vm: &VmView) -> String {
    let mut table = Table::new(&["NAME", ">SIZE", "BUS", "TARGET", "POOL", ">IOPS", ">BYTES/S"]);
    let mut row = |name,
                   size: Option<ByteCount>,
                   bus: Option<DiskBus>,
                   slot: Option<u8>,
                   pool: Option<&Name>,
                   limits: IoLimits| {
        let bus = bus.unwrap_or(vm.spec.platform().disk_bus);
        table.row(vec![
            name,
            Cell::or_dash(size),
            Cell::new(bus.as_str()),
            Cell::or_dash(slot.map(|slot| bus.target(slot))),
            Cell::or_dash(pool),
            Cell::or_dash(limits.iops),
            Cell::or_dash(limits.bytes_per_second),
        ]);
    };
    let root = &vm.spec.root;
    row(Cell::dim("root"), vm.spec.disk, root.bus, root.slot, root.pool.as_ref(), root.limits);
    for it in &vm.spec.disks {
        row(Cell::new(&it.name), Some(it.size), it.bus, it.slot, it.pool.as_ref(), it.limits);
    }
    invocation.output.table_or(&table, "")
}
