//! `novacron host device`: lists the devices of a host, and offers them to projects.

use novacron_api::host::HostView;
use novacron_protocol::Name;
use novacron_protocol::scheduling::device::{DeviceSource, NamedDevice};
use novacron_protocol::scheduling::usb::{UsbDevice, UsbId, UsbPort, UsbSelector, UsbText};

use crate::commands::resource::{self, edit_host_spec};
use crate::commands::scheduling::rules::joined;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table, Tone};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum DeviceCommand {
    /// List the devices that a host offers, and its other USB devices
    List {
        /// Name or ID of the host
        host: String,
    },
    /// Name a device and offer it to projects, or change what a name means
    #[command(after_help = "Examples:
  novacron host device offer h1 printer --usb 04b8:0202 --to shop
  novacron host device offer h1 dongle --usb 0529:0001 --usb-serial 7A31 --to shop --to office
  novacron host device offer h1 scale --serial-port /dev/ttyS0 --to shop
  novacron host device offer h1 media --folder /srv/media --to default")]
    Offer {
        /// Name or ID of the host
        host: String,
        /// Name by which VMs request the device
        name: Name,
        #[command(flatten)]
        source: SourceArgs,
        /// Let the VMs of this project use the device (repeatable)
        #[arg(long, value_name = "PROJECT", required = true)]
        to: Vec<Name>,
    },
    /// Stop offering a device that no VM has
    Withdraw {
        /// Name or ID of the host
        host: String,
        /// Name of the device
        name: Name,
    },
}

#[derive(Debug, clap::Args)]
#[group(required = true)]
#[command(group = clap::ArgGroup::new("path").conflicts_with_all(["usb", "usb_serial", "usb_port"]))]
pub(crate) struct SourceArgs {
    /// Offer the USB device with this vendor and product ID
    #[arg(long, value_name = "VENDOR:PRODUCT")]
    usb: Option<UsbId>,
    /// Match only the USB device with this serial number
    #[arg(long, value_name = "SERIAL")]
    usb_serial: Option<UsbText>,
    /// Offer the USB device in this port, such as 1-2
    #[arg(long, value_name = "PORT")]
    usb_port: Option<UsbPort>,
    /// Offer a serial port, such as /dev/ttyS0
    #[arg(long, value_name = "PATH", group = "path")]
    serial_port: Option<String>,
    /// Offer a whole drive with all its data, by its link in /dev/disk/by-id
    #[arg(long, value_name = "PATH", group = "path")]
    drive: Option<String>,
    /// Offer a directory below /srv, /mnt or /media, which several VMs can share
    #[arg(long, value_name = "PATH", group = "path")]
    folder: Option<String>,
}

impl From<SourceArgs> for DeviceSource {
    fn from(args: SourceArgs) -> Self {
        let usb = UsbSelector { id: args.usb, serial: args.usb_serial, port: args.usb_port };
        (args.serial_port.map(Self::SerialPort))
            .or(args.drive.map(Self::Drive))
            .or(args.folder.map(Self::Folder))
            .unwrap_or(Self::Usb(usb))
    }
}

pub(super) fn run(invocation: &Invocation, command: DeviceCommand) -> CliResult {
    let host = match command {
        DeviceCommand::List { host } => return resource::show(invocation, &host, list),
        DeviceCommand::Offer { host, name, source, to } => {
            let device = NamedDevice { name, source: source.into(), projects: to };
            edit_host_spec(invocation.client()?, &host, |_, spec| {
                let devices = spec.devices.get_or_insert_default();
                devices.retain(|it| it.name != device.name);
                devices.push(device.clone());
                devices.sort_by(|a, b| a.name.cmp(&b.name));
                Ok(())
            })?
        }
        DeviceCommand::Withdraw { host, name } => {
            edit_host_spec(invocation.client()?, &host, |_, spec| {
                let devices = spec.devices.get_or_insert_default();
                let missing = || CliError::new(format!("host {host} offers no device {name}"));
                devices.remove(devices.iter().position(|it| it.name == name).ok_or_else(missing)?);
                Ok(())
            })?
        }
    };
    invocation.output.print(&host.value, list(invocation, &host.view))
}

fn list(invocation: &Invocation, host: &HostView) -> String {
    let mut table = Table::new(&["NAME", "STATE", "DEVICE", "DESCRIPTION", "PROJECTS"]);
    let named = host.spec.devices.as_deref().unwrap_or_default();
    let matches =
        |it: &NamedDevice, usb: &UsbDevice| it.source.usb().is_some_and(|it| it.matches(usb));
    for device in named {
        let plugged = host.usb_devices.iter().find(|usb| matches(device, usb));
        let absence = match device.source.device_file() {
            Some(path) => host.missing_devices.iter().any(|it| it == path).then_some("missing"),
            None => (device.source.usb().is_some() && plugged.is_none()).then_some("unplugged"),
        };
        let state = match absence {
            Some(absence) => Cell::toned(format!("{}, {absence}", usage(host, device)), Tone::Warn),
            None => Cell::new(usage(host, device)),
        };
        table.row(vec![
            Cell::new(&device.name),
            state,
            Cell::new(&device.source),
            Cell::or_dash(plugged.and_then(|it| it.description.as_ref())),
            Cell::or_dash(joined(&device.projects)),
        ]);
    }
    for usb in host.usb_devices.iter().filter(|usb| !named.iter().any(|it| matches(it, usb))) {
        let UsbDevice { id, serial, port, description } = usb.clone();
        table.row(vec![
            Cell::dim("-"),
            Cell::dim("not offered"),
            Cell::new(DeviceSource::Usb(UsbSelector { id: Some(id), serial, port: Some(port) })),
            Cell::or_dash(description),
            Cell::dim("-"),
        ]);
    }
    invocation.output.table_or(&table, "no devices")
}

fn usage(host: &HostView, device: &NamedDevice) -> &'static str {
    let resource = format!("host-devices/{}", device.name);
    match host.dedicated.iter().any(|it| it.resource == resource && it.free == 0) {
        _ if device.source.is_shared() => "shared",
        true => "assigned",
        false => "free",
    }
}
