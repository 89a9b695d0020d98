//! The PCI layout of a domain.
//!
//! libvirt assigns addresses in document order, so removing a device would move the later ones.
//! Each device therefore gets an explicit address. A NIC or virtio disk with `pci_slot` N is behind
//! PCIe root port N, or in slot N + 2 on i440FX. Other devices are at the end of the root bus,
//! where they leave the root ports free for hot-plug.

use novacron_protocol::limits::PCI_SLOT_MAX;
use novacron_protocol::vm::{Chipset, HardwareVersion};

use crate::hypervisor::domain::DomainSpec;
use crate::hypervisor::xml::XmlWriter;

/// A PCI address in libvirt's notation, where `bus` is the index of a PCI controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PciAddress {
    bus: u8,
    slot: u8,
    function: u8,
}

/// Number of empty root ports for hot-plugged devices. Ports themselves cannot be hot-plugged.
const SPARE_PORTS: u8 = 6;
/// Takes further devices until the next start, which gives each its own port.
pub(super) const BRIDGE_MODEL: &str = "pcie-to-pci-bridge";

impl PciAddress {
    pub(super) const SCSI: Self = Self::on_root_bus(0x1d, 0);
    /// Function 0 of a shared slot must exist, and every domain has a balloon.
    pub(super) const BALLOON: Self = Self::on_root_bus(0x1e, 0);
    pub(super) const RNG: Self = Self::on_root_bus(0x1e, 1);
    pub(super) const SERIAL: Self = Self::on_root_bus(0x1e, 2);
    pub(super) const USB: Self = Self::on_root_bus(0x1e, 3);
    pub(super) const SOUND: Self = Self::on_root_bus(0x1e, 4);
    /// Used only on ARM. On x86, libvirt reserves an address for the graphics adapter.
    pub(super) const VIDEO: Self = Self::on_root_bus(0x1c, 0);

    const fn on_root_bus(slot: u8, function: u8) -> Self {
        Self { bus: 0, slot, function }
    }

    /// Returns the address of SATA controller `index`, 0 to 3. The first is built into `q35`.
    pub(super) const fn sata(chipset: Chipset, index: u8) -> Self {
        match (chipset, index) {
            (Chipset::Q35, 0) => Self::on_root_bus(0x1f, 2),
            (_, 0) => Self::on_root_bus(0x1f, 0),
            _ => Self::on_root_bus(0x1e, 4 + index),
        }
    }

    /// Returns the address of the watchdog. On i440FX, NICs and disks may take every other slot, so
    /// it is an unused function of the chipset's own device.
    pub(super) const fn watchdog(chipset: Chipset) -> Self {
        match chipset {
            Chipset::I440fx => Self::on_root_bus(0x01, 4),
            Chipset::Q35 | Chipset::Virt => Self::on_root_bus(0x1b, 0),
        }
    }

    pub(super) const fn of_slot(chipset: Chipset, pci_slot: u8) -> Self {
        match chipset {
            Chipset::I440fx => Self::on_root_bus(pci_slot + 2, 0),
            Chipset::Q35 | Chipset::Virt => Self { bus: pci_slot, slot: 0, function: 0 },
        }
    }

    /// Returns `slot` of the bridge in the domain XML `live`, as libvirt formats it.
    pub(super) fn on_bridge(live: &str, slot: u8) -> Option<Self> {
        let (before, _) = live.split_once(&format!("' model='{BRIDGE_MODEL}'"))?;
        Some(Self { bus: before.rsplit('\'').next()?.parse().ok()?, slot, function: 0 })
    }

    pub(super) fn render(self, xml: &mut XmlWriter) {
        self.render_function(xml, self == Self::BALLOON);
    }

    fn render_function(self, xml: &mut XmlWriter, is_multifunction: bool) {
        let [bus, slot] = [self.bus, self.slot].map(|it| format!("{it:#04x}"));
        let function = format!("{:#x}", self.function);
        let mut attributes =
            vec![("type", "pci"), ("bus", &*bus), ("slot", &*slot), ("function", &*function)];
        if is_multifunction {
            attributes.push(("multifunction", "on"));
        }
        xml.empty("address", &attributes);
    }
}

fn last_used_slot(spec: &DomainSpec) -> u8 {
    let disks = spec.disks.iter().filter_map(|disk| disk.pci_slot);
    disks.chain(spec.nics.iter().filter_map(|nic| nic.pci_slot)).max().unwrap_or_default()
}

/// Returns the domain's last `pci_slot`, which leaves room for the cloud-init seed and for hot-plug.
pub(super) fn last_slot(spec: &DomainSpec) -> u8 {
    (last_used_slot(spec) + SPARE_PORTS).min(PCI_SLOT_MAX) + 1
}

/// Returns the `pci_slot` of a seed that is not pinned, which follows the VM's own disks. Hot-plugged
/// disks come after it, so that their names do not depend on whether Linux has booted yet.
pub(super) fn seed_slot(spec: &DomainSpec) -> u8 {
    if spec.hardware_version >= HardwareVersion::V2 {
        last_used_slot(spec) + 1
    } else {
        last_slot(spec)
    }
}

/// Renders the passed-through devices, each behind its own root port after [`last_slot`].
pub(super) fn render_host_devices(xml: &mut XmlWriter, spec: &DomainSpec) {
    for (port, device) in (last_slot(spec) + 1..=u8::MAX).zip(&spec.pci_devices) {
        if let Some(uuid) = device.mediated {
            xml.open("hostdev", &[("mode", "subsystem"), ("type", "mdev"), ("model", "vfio-pci")]);
            xml.open("source", &[]);
            xml.empty("address", &[("uuid", &uuid.to_string())]);
            xml.close("source");
            xml.empty("alias", &[("name", &format!("ua-pci-{port}-0"))]);
            PciAddress { bus: port, slot: 0, function: 0 }.render_function(xml, false);
            xml.close("hostdev");
        }
        for (function, host) in (0..=u8::MAX).zip(&device.functions) {
            // The operator binds the device to vfio-pci, so libvirt never takes one from the host.
            xml.open("hostdev", &[("mode", "subsystem"), ("type", "pci"), ("managed", "no")]);
            xml.empty("driver", &[("name", "vfio")]);
            xml.open("source", &[]);
            let source = [
                ("domain", &*format!("{:#06x}", host.domain)),
                ("bus", &*format!("{:#04x}", host.bus)),
                ("slot", &*format!("{:#04x}", host.slot)),
                ("function", &*format!("{:#x}", host.function)),
            ];
            xml.empty("address", &source);
            xml.close("source");
            // Drift detection compares aliases, and libvirt generates them only at the start.
            xml.empty("alias", &[("name", &format!("ua-pci-{port}-{function}"))]);
            let is_multifunction = function == 0 && device.functions.len() > 1;
            PciAddress { bus: port, slot: 0, function }.render_function(xml, is_multifunction);
            xml.close("hostdev");
        }
    }
}
