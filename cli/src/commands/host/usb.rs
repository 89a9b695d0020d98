//! `novacron host usb`: lists the USB devices of a host, and offers them to projects.

use novacron_api::host::HostView;
use novacron_protocol::Name;
use novacron_protocol::scheduling::usb::{NamedUsbDevice, UsbId, UsbPort, UsbSelector, UsbText};

use crate::commands::resource::{self, edit_host_spec};
use crate::commands::scheduling::rules::joined;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table, Tone};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum UsbCommand {
    /// List the USB devices that are plugged into a host or have a name there
    List {
        /// Name or ID of the host
        host: String,
    },
    /// Name a USB device and offer it to projects, or change what a name means
    #[command(after_help = "Examples:
  novacron host usb offer h1 printer --id 04b8:0202 --to shop
  novacron host usb offer h1 dongle --id 0529:0001 --serial 7A31 --to shop --to office
  novacron host usb offer h1 front-socket --port 1-2 --to default")]
    Offer {
        /// Name or ID of the host
        host: String,
        /// Name by which VMs request the device
        name: Name,
        /// Match this vendor and product ID
        #[arg(long, value_name = "VENDOR:PRODUCT", required_unless_present = "port")]
        id: Option<UsbId>,
        /// Match this serial number
        #[arg(long)]
        serial: Option<UsbText>,
        /// Match the device in this port, such as 1-2
        #[arg(long)]
        port: Option<UsbPort>,
        /// Let the VMs of this project use the device (repeatable)
        #[arg(long, value_name = "PROJECT", required = true)]
        to: Vec<Name>,
    },
    /// Stop offering a USB device that no VM has
    Withdraw {
        /// Name or ID of the host
        host: String,
        /// Name of the device
        name: Name,
    },
}

pub(super) fn run(invocation: &Invocation, command: UsbCommand) -> CliResult {
    let host = match command {
        UsbCommand::List { host } => return resource::show(invocation, &host, list),
        UsbCommand::Offer { host, name, id, serial, port, to } => {
            let selector = UsbSelector { id, serial, port };
            let device = NamedUsbDevice { name, selector, projects: to };
            edit_host_spec(invocation.client()?, &host, |_, spec| {
                let devices = spec.usb.get_or_insert_default();
                devices.retain(|it| it.name != device.name);
                devices.push(device.clone());
                devices.sort_by(|a, b| a.name.cmp(&b.name));
                Ok(())
            })?
        }
        UsbCommand::Withdraw { host, name } => {
            edit_host_spec(invocation.client()?, &host, |_, spec| {
                let devices = spec.usb.get_or_insert_default();
                let missing = || CliError::new(format!("host {host} offers no USB device {name}"));
                devices.remove(devices.iter().position(|it| it.name == name).ok_or_else(missing)?);
                Ok(())
            })?
        }
    };
    invocation.output.print(&host.value, list(invocation, &host.view))
}

fn list(invocation: &Invocation, host: &HostView) -> String {
    let mut table =
        Table::new(&["NAME", "STATE", "PORT", "ID", "SERIAL", "DESCRIPTION", "PROJECTS"]);
    let named = host.spec.usb.as_deref().unwrap_or_default();
    let mut row =
        |named: Option<&NamedUsbDevice>, state, shown: &UsbSelector, text: Option<&UsbText>| {
            table.row(vec![
                Cell::or_dash(named.map(|it| &it.name)),
                state,
                Cell::or_dash(shown.port.as_ref()),
                Cell::or_dash(shown.id),
                Cell::or_dash(shown.serial.as_ref()),
                Cell::or_dash(text),
                Cell::or_dash(named.and_then(|it| joined(&it.projects))),
            ]);
        };
    for device in &host.usb_devices {
        let (serial, port) = (device.serial.clone(), Some(device.port.clone()));
        let shown = UsbSelector { id: Some(device.id), serial, port };
        let mut names = named.iter().filter(|it| it.selector.matches(device)).peekable();
        if names.peek().is_none() {
            row(None, Cell::dim("not offered"), &shown, device.description.as_ref());
        }
        for it in names {
            row(Some(it), Cell::new(usage(host, it)), &shown, device.description.as_ref());
        }
    }
    for it in named {
        if !host.usb_devices.iter().any(|device| it.selector.matches(device)) {
            let state = Cell::toned(format!("{}, unplugged", usage(host, it)), Tone::Warn);
            row(Some(it), state, &it.selector, None);
        }
    }
    invocation.output.table_or(&table, "no USB devices")
}

fn usage(host: &HostView, device: &NamedUsbDevice) -> &'static str {
    let resource = format!("usb/{}", device.name);
    let is_assigned = host.dedicated.iter().any(|it| it.resource == resource && it.free == 0);
    if is_assigned { "assigned" } else { "free" }
}
