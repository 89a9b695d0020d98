//! Finds this host's USB devices in sysfs, and describes them to libvirt.
//!
//! libvirt knows a device by its number, which changes whenever it is plugged in. Devices are
//! therefore only hot-plugged, and never part of a persistent definition.

use std::path::Path;

use novacron_protocol::limits::USB_PER_HOST_MAX;
use novacron_protocol::scheduling::usb::UsbDevice;
use roxmltree::{Document, Node};

use super::topology::parse;
use super::xml::{XmlWriter, element};

/// Alias of the USB controller of a domain that may get host devices.
pub(super) const CONTROLLER_ALIAS: &str = "ua-host-usb";
/// Prefix of the alias of each device that the agent has attached.
const DEVICE_ALIAS: &str = "ua-usb-";
const HUB_CLASS: &str = "09";

/// The bus and device number of a USB device, valid until it is unplugged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[display("{bus}-{device}")]
pub struct UsbAddress {
    pub bus: u16,
    pub device: u16,
}

impl UsbAddress {
    /// Renders the XML for attaching or detaching the device.
    pub(super) fn to_xml(self) -> String {
        let mut xml = XmlWriter::default();
        xml.open("hostdev", &[("mode", "subsystem"), ("type", "usb")]);
        xml.open("source", &[]);
        xml.empty(
            "address",
            &[("bus", &self.bus.to_string()), ("device", &self.device.to_string())],
        );
        xml.close("source");
        xml.empty("alias", &[("name", &format!("{DEVICE_ALIAS}{self}"))]);
        xml.close("hostdev");
        xml.into_text()
    }

    /// Returns the address in a `device` element that came from [`Self::to_xml`].
    pub(super) fn of(device: Node<'_, '_>) -> Option<Self> {
        let alias = element(device, "alias")?.attribute("name")?;
        let (bus, device) = alias.strip_prefix(DEVICE_ALIAS)?.split_once('-')?;
        Some(Self { bus: bus.parse().ok()?, device: device.parse().ok()? })
    }
}

/// Lists the devices that the agent has attached to the domain with the XML `live`.
pub(super) fn attached(live: &str) -> Result<Vec<UsbAddress>, roxmltree::Error> {
    Ok(Document::parse(live)?.descendants().filter_map(UsbAddress::of).collect())
}

/// Whether the domain that libvirt has formatted as `xml` may get host devices.
pub(super) fn has_controller(xml: &str) -> bool {
    xml.contains(&format!("<alias name='{CONTROLLER_ALIAS}'/>"))
}

/// Lists the devices other than hubs in the sysfs mounted at `sys`, sorted by port.
pub(crate) fn scan(sys: &Path) -> Vec<(UsbAddress, UsbDevice)> {
    let entries = sys.join("bus/usb/devices").read_dir().into_iter().flatten().flatten();
    let mut found = Vec::from_iter(entries.filter_map(|entry| read_device(&entry.path())));
    found.sort_by(|(_, a), (_, b)| a.port.cmp(&b.port));
    found.truncate(USB_PER_HOST_MAX);
    found
}

fn read_device(dir: &Path) -> Option<(UsbAddress, UsbDevice)> {
    // The names of root hubs and interfaces are not ports.
    let port = dir.file_name()?.to_str()?.parse().ok()?;
    let text = |file: &str| parse::<String>(&dir.join(file));
    let number = |file: &str| parse::<u16>(&dir.join(file));
    let address = UsbAddress { bus: number("busnum")?, device: number("devnum")? };
    // A hub may declare its class only in its interface, but it has ports.
    if text("bDeviceClass")? == HUB_CLASS || number("maxchild")? > 0 {
        return None;
    }
    let id = format!("{}:{}", text("idVendor")?, text("idProduct")?).parse().ok()?;
    let (serial, description) = (parse(&dir.join("serial")), parse(&dir.join("product")));
    // Another device may have taken the port between the reads.
    (number("devnum")? == address.device)
        .then_some((address, UsbDevice { id, serial, port, description }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_skips_hubs_and_interfaces() {
        let sys = tempfile::tempdir().unwrap();
        let files = "busnum devnum bDeviceClass maxchild idVendor idProduct serial product";
        for (name, values) in [
            ("usb1", "1 1 09 4 1d6b 0002"),
            ("1-1", "1 2 09 0 0409 55aa"),
            ("1-2", "1 3 00 4 0409 55aa"),
            ("1-1.3", "1 7 00 0 04b8 0202 A1 \x1b[2J"),
            ("1-1.3:1.0", "1 7 00 0 04b8 0202"),
        ] {
            let dir = sys.path().join("bus/usb/devices").join(name);
            std::fs::create_dir_all(&dir).unwrap();
            for (file, value) in files.split(' ').zip(values.split(' ')) {
                std::fs::write(dir.join(file), format!("{value}\n")).unwrap();
            }
        }
        let (id, port) = ("04b8:0202".parse().unwrap(), "1-1.3".parse().unwrap());
        let printer = UsbDevice { id, serial: "A1".parse().ok(), port, description: None };
        assert_eq!(scan(sys.path()), [(UsbAddress { bus: 1, device: 7 }, printer)]);
    }
}
