//! Connects the devices of an incoming guest to this host's files and networks.

use std::path::Path;

use novacron_protocol::network::mac::MacAddress;
use roxmltree::Node;

use super::hardware::{attributes, copy, plain};
use super::{DefinitionUse, IncomingDomain, IncomingError, Result, not_in_spec};
use crate::disk::DiskLocation;
use crate::disk::native::NativeSource;
use crate::hypervisor::domain_xml::{self, source};
use crate::hypervisor::xml::{XmlWriter, element, elements};
use crate::hypervisor::{DiskKind, DomainDisk, NicLink};

/// Children of a device that connect it to the source host.
const HOST_PARTS: [&str; 4] = ["source", "backend", "log", "seclabel"];

impl IncomingDomain {
    pub(super) fn write_device(
        &self,
        out: &mut XmlWriter,
        device: Node<'_, '_>,
        usage: DefinitionUse,
    ) -> Result<()> {
        let (tag, is_spice) =
            (device.tag_name().name(), device.attribute("type") == Some("spicevmc"));
        match tag {
            // libvirt chooses this host's emulator, and sends sound to the display.
            "emulator" | "audio" => return Ok(()),
            "disk" => return self.write_disk(out, device, usage),
            "interface" => return self.write_nic(out, device, usage),
            "graphics" => {
                let kind = device.attribute("type").filter(|it| *it == "spice").unwrap_or("vnc");
                domain_xml::render_graphics(out, kind);
                return Ok(());
            }
            "watchdog" if device.attribute("action") == Some("dump") => {
                return Err(not_in_spec(device));
            }
            "serial" | "console" => {
                out.open(tag, &[("type", "pty")]);
                let is_first =
                    device.prev_siblings().filter(|it| it.has_tag_name(tag)).count() == 1;
                if let Some(log) =
                    self.spec.console_log.as_ref().filter(|_| tag == "serial" && is_first)
                {
                    domain_xml::render_console_log(out, log);
                }
            }
            // Without a source, libvirt chooses a socket in the domain's private directory.
            "channel" => out.open(tag, &[("type", if is_spice { "spicevmc" } else { "unix" })]),
            "redirdev" if is_spice => out.open(tag, &attributes(device, &[])?),
            "rng" => {
                out.open(tag, &attributes(device, &[])?);
                domain_xml::render_rng_backend(out);
            }
            "tpm" => {
                out.open(tag, &attributes(device, &[])?);
                domain_xml::render_tpm_backend(out);
            }
            _ => return copy(out, device),
        }
        copy_except(out, device, &[])?;
        out.close(tag);
        Ok(())
    }

    fn write_disk(
        &self,
        out: &mut XmlWriter,
        node: Node<'_, '_>,
        usage: DefinitionUse,
    ) -> Result<()> {
        let device =
            node.attribute("device").filter(|it| matches!(*it, "disk" | "cdrom" | "floppy"));
        let device = device.ok_or_else(|| not_in_spec(node))?;
        let disk = match device == "disk" && element(node, "readonly").is_none() {
            true => Some(self.writable_disk(node, usage)?),
            false => {
                file_name(node).and_then(|name| self.media.get(name)).cloned().map(DomainDisk::seed)
            }
        };
        // A drive stays, even if it loses a medium that the VM should no longer have.
        if disk.is_none() && device == "disk" {
            return Err(unknown_disk(node));
        }
        let kind = disk.as_ref().map_or("file", |it| source::disk_type(&it.location));
        out.open("disk", &[("type", kind), ("device", device)]);
        let driver = element(node, "driver").ok_or_else(|| not_in_spec(node))?;
        let mut all = attributes(driver, &["name", "type"])?;
        all.extend([
            ("name", "qemu"),
            ("type", disk.as_ref().map_or("raw", |it| it.format.as_str())),
        ]);
        out.open("driver", &all);
        elements(driver).try_for_each(|part| copy(out, part))?;
        out.close("driver");
        if let Some(disk) = &disk {
            source::render(out, disk);
            domain_xml::render_limits(out, disk.limits);
            if disk.kind == DiskKind::Seed {
                out.empty("readonly", &[]);
            }
        }
        // libvirt finds the backing file in the header of this host's disk.
        let replaced = ["driver", "backingStore", "auth", "encryption", "iotune", "readonly"];
        copy_except(out, node, &replaced)?;
        out.close("disk");
        Ok(())
    }

    /// Finds this host's counterpart of a disk. A disk has the same file name in every pool.
    fn writable_disk(&self, node: Node<'_, '_>, usage: DefinitionUse) -> Result<DomainDisk> {
        let source = |name| element(node, "source").and_then(|it| it.attribute(name));
        let is_same = |disk: &&DomainDisk| match &disk.location {
            DiskLocation::File(path) => {
                path.file_name().and_then(|it| it.to_str()) == file_name(node)
            }
            DiskLocation::Native(disk) => match disk.source() {
                NativeSource::File(path) => source("file").map(Path::new) == Some(path),
                NativeSource::Device(path) => source("dev").map(Path::new) == Some(path),
                NativeSource::Network(own) => source("name") == Some(own.name.as_str()),
            },
        };
        let own =
            self.spec.disks.iter().filter(|disk| disk.kind == DiskKind::Writable).find(is_same);
        match own {
            Some(disk) => Ok(disk.clone()),
            None if usage == DefinitionUse::Live => Err(unknown_disk(node)),
            None => {
                // The snapshot can be used again if the disk returns to this place.
                let is_disk = |name: &&str| name.ends_with(".qcow2") && plain(node, name).is_ok();
                let detached = format!("detached-{}.qcow2", plain(node, target(node))?);
                let name = file_name(node).filter(is_disk).unwrap_or(&detached);
                Ok(DomainDisk::writable(self.dir.join(name).into()))
            }
        }
    }

    fn write_nic(
        &self,
        out: &mut XmlWriter,
        node: Node<'_, '_>,
        usage: DefinitionUse,
    ) -> Result<()> {
        let mac =
            element(node, "mac").and_then(|it| it.attribute("address")?.parse::<MacAddress>().ok());
        let mac = mac.ok_or_else(|| not_in_spec(node))?;
        let mut replaced = vec!["target", "virtualport", "vlan"];
        match self.spec.nics.iter().find(|nic| nic.mac == mac) {
            // QEMU migrates the state of user-mode networking, and no other backend can load it.
            Some(_) if node.attribute("type") == Some("user") => {
                if !self.default_nics.contains(&mac) {
                    return Err(IncomingError::NotInSpec("user-mode networking".to_owned()));
                }
                domain_xml::open_nic(out, &NicLink::User);
            }
            Some(nic) => {
                domain_xml::open_nic(out, &nic.link);
                domain_xml::render_vlan(out, nic.vlan);
            }
            None if usage == DefinitionUse::Saved => {
                // The saved guest needs the device, but the VM has left its network.
                out.open("interface", &[("type", "ethernet")]);
                out.empty("link", &[("state", "down")]);
                replaced.push("link");
            }
            None => return Err(IncomingError::NotInSpec(format!("NIC {mac}"))),
        }
        copy_except(out, node, &replaced)?;
        out.close("interface");
        Ok(())
    }
}

/// Copies the children of `device`, except for its connection to the host and those `replaced`.
fn copy_except(out: &mut XmlWriter, device: Node<'_, '_>, replaced: &[&str]) -> Result<()> {
    let is_kept =
        |part: &Node<'_, '_>| !HOST_PARTS.iter().chain(replaced).any(|tag| part.has_tag_name(*tag));
    elements(device).filter(is_kept).try_for_each(|part| copy(out, part))
}

fn file_name<'a>(disk: Node<'a, '_>) -> Option<&'a str> {
    Path::new(element(disk, "source")?.attribute("file")?).file_name()?.to_str()
}

fn target<'a>(disk: Node<'a, '_>) -> &'a str {
    element(disk, "target").and_then(|it| it.attribute("dev")).unwrap_or_default()
}

fn unknown_disk(disk: Node<'_, '_>) -> IncomingError {
    IncomingError::NotInSpec(format!("disk {:.32}", target(disk)))
}
