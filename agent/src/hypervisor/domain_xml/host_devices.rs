//! The serial ports, drives and folders of the host that a domain has.

use std::path::Path;

use novacron_protocol::scheduling::device::DeviceSource;
use novacron_protocol::vm::serial_of;
use roxmltree::{Document, Node};

use super::pci::{self, PciAddress};
use crate::hypervisor::domain::DomainSpec;
use crate::hypervisor::xml::{XmlWriter, element};

/// Prefix of the alias of each such device, and of the controller for the host's USB devices.
const ALIAS: &str = "ua-host-";

pub(super) fn has_usb(spec: &DomainSpec) -> bool {
    spec.host_devices.values().any(|source| source.usb().is_some())
}

/// Returns the number of PCIe root ports that the devices need.
pub(super) fn port_count(spec: &DomainSpec) -> usize {
    let needs_port =
        |it: &&DeviceSource| matches!(it, DeviceSource::Drive(_) | DeviceSource::Folder(_));
    spec.host_devices.values().filter(needs_port).count()
}

/// Renders the devices, behind the root ports that follow those of the PCI devices.
pub(super) fn render(xml: &mut XmlWriter, spec: &DomainSpec) {
    let mut ports = (pci::last_slot(spec) + 1..=u8::MAX).skip(spec.pci_devices.len());
    // The first serial port is the console.
    let mut serial_ports = 1..;
    for ((name, source), letter) in spec.host_devices.iter().zip('a'..) {
        let (tag, port) = match source {
            DeviceSource::Usb(_) => continue,
            DeviceSource::SerialPort(path) => {
                xml.open("serial", &[("type", "dev")]);
                xml.empty("source", &[("path", path)]);
                xml.empty("target", &[("port", &serial_ports.next().unwrap_or(0).to_string())]);
                ("serial", None)
            }
            DeviceSource::Drive(path) => {
                xml.open("disk", &[("type", "block"), ("device", "disk"), ("snapshot", "no")]);
                let options =
                    [("type", "raw"), ("cache", "none"), ("io", "native"), ("discard", "unmap")];
                xml.empty("driver", &options);
                xml.empty("source", &[("dev", path)]);
                // No disk of a VM's own has a name that late.
                xml.empty("target", &[("dev", &format!("vdz{letter}")), ("bus", "virtio")]);
                xml.leaf("serial", &[], serial_of(name));
                ("disk", ports.next())
            }
            DeviceSource::Folder(path) => {
                xml.open("filesystem", &[("type", "mount"), ("accessmode", "passthrough")]);
                xml.empty("driver", &[("type", "virtiofs")]);
                xml.empty("source", &[("dir", path)]);
                xml.empty("target", &[("dir", name.as_str())]);
                ("filesystem", ports.next())
            }
        };
        // The alias is part of the path of virtiofsd's socket, which must be short.
        xml.empty("alias", &[("name", &format!("{ALIAS}{letter}"))]);
        if let Some(port) = port {
            PciAddress::of_slot(spec.chipset(), port).render(xml);
        }
        xml.close(tag);
    }
}

/// Whether the domain that libvirt has formatted as `xml` has named devices of its host.
pub(in crate::hypervisor) fn are_in(xml: &str) -> bool {
    xml.contains(&format!("<alias name='{ALIAS}"))
}

/// Lists the paths of the host's drives in `domain`.
pub(in crate::hypervisor) fn drives<'a>(domain: &'a Document<'_>) -> Vec<&'a Path> {
    sources(domain, "dev")
}

/// Lists the paths of the host's folders in `domain`.
pub(in crate::hypervisor) fn folders<'a>(domain: &'a Document<'_>) -> Vec<&'a Path> {
    sources(domain, "dir")
}

fn sources<'a>(domain: &'a Document<'_>, attribute: &str) -> Vec<&'a Path> {
    let source = |device: Node<'a, '_>| {
        element(device, "alias")?.attribute("name")?.strip_prefix(ALIAS)?;
        element(device, "source")?.attribute(attribute).map(Path::new)
    };
    domain.descendants().filter_map(source).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hypervisor::testing::{defined_xml, domain_spec};

    #[test]
    fn devices_are_valid_and_read_back_from_libvirt() {
        let mut spec = domain_spec(78);
        spec.binding.shares_memory = true;
        spec.host_devices = [
            ("archive", DeviceSource::Drive("/dev/disk/by-id/a".to_owned())),
            ("media", DeviceSource::Folder("/srv/media".to_owned())),
            ("scale", DeviceSource::SerialPort("/dev/ttyS1".to_owned())),
        ]
        .map(|(name, source)| (name.parse().unwrap(), source))
        .into();
        let xml = defined_xml(&spec);
        let document = Document::parse(&xml).unwrap();
        assert_eq!(drives(&document), [Path::new("/dev/disk/by-id/a")]);
        assert_eq!(folders(&document), [Path::new("/srv/media")]);
        assert!(are_in(&xml) && xml.contains("<access mode='shared'/>"), "{xml}");
    }
}
