//! Converts the devices of an unmanaged domain.

use std::path::Path;

use novacron_protocol::ByteCount;
use novacron_protocol::limits::PCI_SLOT_MAX;
use novacron_protocol::storage::pool::DiskCache;
use novacron_protocol::vm::unmanaged::UnmanagedDisk;
use novacron_protocol::vm::{
    BootDevice, CdDrive, Chipset, DataDisk, DiskBus, DisplayKind, IoLimits, Nic,
};
use roxmltree::Node;

use super::{DiskSizer, ImportedDomain, allowlist, setting, text};
use crate::disk::link::DiskFormat;
use crate::hypervisor::xml::{element, elements};

impl ImportedDomain {
    pub(super) fn read_devices(&mut self, devices: Node<'_, '_>, measure: DiskSizer<'_>) {
        // Read bootable devices first, because a VM boots from the first disk in its spec.
        let priority = |it| setting(it, "boot", "order")?.parse::<u32>().ok();
        let mut sorted: Vec<_> = elements(devices).collect();
        sorted.sort_by_key(|it| priority(*it).unwrap_or(u32::MAX));
        for device in sorted {
            self.dropped.extend(allowlist::unlisted(device));
            let kind = match (device.tag_name().name(), device.attribute("device")) {
                ("disk", Some("cdrom")) => {
                    self.read_cd(device);
                    BootDevice::Cdrom
                }
                ("disk", _) => {
                    self.read_disk(device, measure);
                    BootDevice::Disk
                }
                ("interface", _) => {
                    self.read_nic(device);
                    BootDevice::Network
                }
                _ => {
                    self.read_other(device);
                    continue;
                }
            };
            if priority(device).is_some() {
                if kind == BootDevice::Disk && self.spec.boot_order.contains(&kind) {
                    self.dropped.push("booting from more than one disk".to_owned());
                }
                self.boot_from(kind);
            }
        }
        if self.spec.disks.iter().any(|disk| disk.bus == Some(DiskBus::Scsi)) {
            let mut controllers = elements(devices)
                .filter(|it| it.has_tag_name("controller") && it.attribute("type") == Some("scsi"));
            let model = controllers.next().and_then(|it| it.attribute("model"));
            self.spec.scsi_controller = self.require("SCSI controller", model).unwrap_or_default();
            self.dropped.extend(controllers.map(|_| "additional SCSI controllers".to_owned()));
        }
    }

    fn read_other(&mut self, device: Node<'_, '_>) {
        match device.tag_name().name() {
            "graphics" => {
                self.spec.display = Some(DisplayKind::Vnc);
                let other = device.attribute("type").filter(|it| !matches!(*it, "vnc" | "spice"));
                self.dropped.extend(other.map(|kind| format!("graphics type={kind}")));
            }
            "video" if self.spec.video.is_some() => {
                self.dropped.push("additional video devices".to_owned());
            }
            "video" => {
                let model = setting(device, "model", "type").filter(|it| *it != "none");
                self.spec.video = self.keep("video/model type", model);
                // A VM has a graphics adapter only together with a display.
                self.spec.display = model.map(|_| DisplayKind::Vnc).or(self.spec.display);
            }
            "sound" => match device.attribute("model").unwrap_or_default() {
                "ich6" | "ich9" => self.spec.sound = true,
                model => self.dropped.push(format!("sound model={model}")),
            },
            "tpm" => self.read_tpm(device),
            "hostdev" if element(device, "boot").is_some() => {
                self.blockers.push("the domain boots from a host device".to_owned());
            }
            _ => {}
        }
    }

    /// libvirt finds an emulated TPM's state by the domain's UUID, which the VM keeps. Any other
    /// TPM is a blocker, because it may hold the keys of the guest's disks.
    fn read_tpm(&mut self, tpm: Node<'_, '_>) {
        let is_plain = setting(tpm, "backend", "version") == Some("2.0")
            && !tpm.descendants().any(|it| matches!(it.tag_name().name(), "encryption" | "source"));
        if !is_plain {
            self.blockers.push("only an emulated, unencrypted TPM 2.0 is supported".to_owned());
        }
        if self.chipset() != Chipset::Virt && tpm.attribute("model") == Some("tpm-tis") {
            self.dropped.push("tpm model=tpm-tis (becomes tpm-crb)".to_owned());
        }
        self.spec.tpm = Some(true);
    }

    fn read_cd(&mut self, drive: Node<'_, '_>) {
        let device = setting(drive, "target", "dev").unwrap_or_default();
        if element(drive, "source").is_some() {
            self.dropped.push(format!("the CD in drive {device}"));
        }
        let slot = slot_of(self.chipset().emulated_bus(), device);
        self.spec.cdroms.push(CdDrive { image: None, slot });
    }

    fn read_disk(&mut self, disk: Node<'_, '_>, measure: DiskSizer<'_>) {
        let device = setting(disk, "target", "dev").unwrap_or("disk");
        if disk.attribute("device") == Some("floppy") || element(disk, "readonly").is_some() {
            self.dropped.push(format!("read-only or floppy disk {device}"));
            return;
        }
        let found = UnmanagedDisk {
            device: device.to_owned(),
            file: setting(disk, "source", "file").unwrap_or_default().to_owned(),
            format: setting(disk, "driver", "type").unwrap_or("raw").to_owned(),
        };
        let size = check_storage(disk, &found).and_then(|it| measure(Path::new(&found.file), it));
        let size = size.map_err(|why| self.blockers.push(format!("{device}: {why}"))).ok();
        self.disks.push(found);
        let bus = self.require(&format!("{device}: bus"), setting(disk, "target", "bus"));
        // The guest may rely on the disk's serial number, which NovaCron derives from its name.
        let serial = self.keep("disk/serial", element(disk, "serial").map(text));
        let name = serial.or_else(|| self.require("disk target", Some(device)));
        let (Some(name), Some(size)) = (name, size) else { return };
        let limit = |tag| element(element(disk, "iotune")?, tag).map(text);
        let data = DataDisk {
            bus,
            cache: self
                .keep("disk/driver cache", setting(disk, "driver", "cache"))
                .unwrap_or(DiskCache::Writeback),
            limits: IoLimits {
                iops: limit("total_iops_sec").and_then(|it| it.parse().ok()),
                bytes_per_second: limit("total_bytes_sec")
                    .and_then(|it| it.parse().ok())
                    .map(ByteCount),
            },
            slot: bus.and_then(|bus| slot_of(bus, device)),
            pci_slot: self.pci_slot(disk, device),
            ..DataDisk::new(name, size)
        };
        self.spec.disks.push(data);
    }

    fn read_nic(&mut self, nic: Node<'_, '_>) {
        let mac = setting(nic, "mac", "address");
        let name = format!("NIC {}", mac.unwrap_or_default());
        let kind = nic.attribute("type").unwrap_or_default();
        if !matches!(kind, "network" | "bridge") {
            self.dropped.push(format!("{name} of type {kind}"));
            return;
        }
        let source = self.require(kind, setting(nic, "source", kind));
        let (bridge, network) = if kind == "bridge" { (source, None) } else { (None, source) };
        let converted = Nic {
            bridge,
            libvirt_network: network,
            vlan: element(nic, "vlan").and_then(|it| setting(it, "tag", "id")?.parse().ok()),
            mac: self.require("MAC address", mac),
            model: self.keep("interface/model type", setting(nic, "model", "type")),
            pci_slot: self.pci_slot(nic, &name),
            ..Nic::default()
        };
        self.spec.networks.push(converted);
    }

    /// Returns the `pci_slot` that gives `device` its present address. Guests derive names such as
    /// `enp1s0` from the address, so one that cannot be kept is reported.
    fn pci_slot(&mut self, device: Node<'_, '_>, name: &str) -> Option<u8> {
        let number = |part| {
            u8::from_str_radix(setting(device, "address", part)?.strip_prefix("0x")?, 16).ok()
        };
        let slot = match (self.chipset(), number("bus")?, number("slot")?, number("function")?) {
            (Chipset::I440fx, 0, slot, 0) => slot.checked_sub(2),
            (Chipset::Q35 | Chipset::Virt, bus, 0, 0) => Some(bus),
            _ => None,
        };
        let slot = slot.filter(|slot| (1..=PCI_SLOT_MAX).contains(slot));
        self.dropped.extend(slot.is_none().then(|| format!("the PCI address of {name}")));
        slot
    }

    fn chipset(&self) -> Chipset {
        Chipset::of(self.spec.machine.as_ref())
    }
}

/// Returns the format of a disk, or the reason why a VM cannot use its storage.
fn check_storage(disk: Node<'_, '_>, found: &UnmanagedDisk) -> Result<DiskFormat, String> {
    if !found.file.starts_with('/') {
        let kind = disk.attribute("type").unwrap_or_default();
        return Err(format!("the disk has type {kind}, but must be a file with an absolute path"));
    }
    // Each of these changes which data the guest sees, or permits other writers.
    let special = ["encryption", "slices", "dataStore", "shareable", "transient", "blockio"];
    if let Some(tag) =
        disk.descendants().map(|it| it.tag_name().name()).find(|it| special.contains(it))
    {
        return Err(format!("{tag} is not supported"));
    }
    let format =
        [DiskFormat::Qcow2, DiskFormat::Raw].into_iter().find(|it| it.as_str() == found.format);
    format.ok_or_else(|| format!("format {} is not supported", found.format))
}

/// Returns the slot on `bus` that has the target name `device`.
fn slot_of(bus: DiskBus, device: &str) -> Option<u8> {
    (0..=b'z' - b'a').find(|slot| bus.target(*slot) == device)
}
