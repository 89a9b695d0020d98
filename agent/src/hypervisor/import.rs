//! Converts the XML of an unmanaged domain to a VM spec, so that NovaCron can adopt the domain.
//!
//! At the VM's next start, its XML is regenerated from the spec. Features that the spec cannot
//! express would be lost, so they prevent adoption and are reported by their libvirt names. The
//! only exceptions are devices that libvirt adds to every domain, and consoles, which NovaCron
//! replaces.

use std::path::Path;

use novacron_protocol::vm::unmanaged::UnmanagedDisk;
use novacron_protocol::vm::{DataDisk, DiskBus, DiskCache, DisplayKind, Nic, NicModel, VmSpec};
use novacron_protocol::{ByteCount, Name, VcpuCount};
use roxmltree::{Document, Node};

use super::domain_xml::DomainType;
use super::xml::{element, elements};

/// The result of converting an unmanaged domain's XML.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ImportedDomain {
    pub(super) spec: VmSpec,
    /// The domain's disk files, including any that `spec` cannot represent.
    pub(super) disks: Vec<UnmanagedDisk>,
    /// Features of the domain that `spec` cannot represent.
    pub(super) blockers: Vec<String>,
}

/// Returns the virtual size of a disk file, or the reason why it cannot be adopted.
pub(super) type DiskSizer<'a> = &'a dyn Fn(&Path) -> Result<ByteCount, String>;

/// Converts a domain's persistent XML.
pub(super) fn read(
    xml: &str,
    kind: DomainType,
    measure: DiskSizer<'_>,
) -> Result<ImportedDomain, String> {
    let document = Document::parse(xml).map_err(|error| error.to_string())?;
    let spec = VmSpec { networks: Vec::new(), ..VmSpec::new(VcpuCount(1), ByteCount::ZERO, None) };
    let mut imported = ImportedDomain { spec, disks: Vec::new(), blockers: Vec::new() };
    imported.read_domain(document.root_element(), kind, measure);
    if imported.spec.disks.is_empty() {
        imported.blockers.push("no disk to boot from".to_owned());
    }
    let errors = imported.spec.errors().into_iter();
    imported.blockers.extend(errors.map(|error| format!("{}: {}", error.field, error.message)));
    Ok(imported)
}

impl ImportedDomain {
    fn read_domain(&mut self, domain: Node<'_, '_>, kind: DomainType, measure: DiskSizer<'_>) {
        self.expect("domain", domain, "type", &[kind.as_str()]);
        for part in elements(domain) {
            match part.tag_name().name() {
                "name" | "uuid" | "title" | "description" | "metadata" | "resource" => {}
                // Ignore these elements, because NovaCron sets its own lifecycle actions and
                // security labels.
                "on_poweroff" | "on_reboot" | "on_crash" | "pm" | "seclabel" => {}
                "memory" => self.spec.memory = size(part),
                "currentMemory" => {
                    let all = std::mem::replace(&mut self.spec.memory, size(part));
                    self.spec.memory_max = Some(all).filter(|all| *all != self.spec.memory);
                }
                "vcpu" => self.read_vcpu(part),
                "os" => self.read_os(part),
                "features" => {
                    self.allow("features", part, &["acpi", "apic", "pae", "gic", "vmport"]);
                }
                "cpu" => self.read_cpu(part),
                "clock" => {
                    self.expect("clock", part, "offset", &["utc"]);
                    let timers = ["rtc", "pit", "hpet", "kvmclock"];
                    elements(part).for_each(|it| self.expect("timer", it, "name", &timers));
                }
                "devices" => elements(part).for_each(|device| self.read_device(device, measure)),
                other => self.blockers.push(other.to_owned()),
            }
        }
    }

    fn read_vcpu(&mut self, vcpu: Node<'_, '_>) {
        let all = VcpuCount(text(vcpu).parse().unwrap_or_default());
        let current = vcpu.attribute("current").and_then(|text| text.parse().ok()).map(VcpuCount);
        self.spec.cpus = current.unwrap_or(all);
        self.spec.cpus_max = Some(all).filter(|all| *all != self.spec.cpus);
        if vcpu.has_attribute("cpuset") {
            self.blockers.push("vcpu cpuset".to_owned());
        }
    }

    fn read_os(&mut self, os: Node<'_, '_>) {
        self.allow("os", os, &["type", "boot"]);
        if os.has_attribute("firmware") {
            // A UEFI domain cannot be adopted, because its UEFI variables, including the boot
            // entries, would be reset.
            self.blockers.push("os firmware".to_owned());
        }
        if let Some(kind) = element(os, "type") {
            self.expect("os type", kind, "arch", &[std::env::consts::ARCH]);
            self.spec.machine = self.parse("machine", kind.attribute("machine"));
        }
        if let Some(first) = element(os, "boot") {
            self.expect("os boot", first, "dev", &["hd"]);
        }
    }

    fn read_cpu(&mut self, cpu: Node<'_, '_>) {
        self.allow("cpu", cpu, &["model"]);
        self.expect("cpu", cpu, "match", &["exact"]);
        let model = match cpu.attribute("mode") {
            Some("custom") | None => element(cpu, "model").map(text),
            mode => mode,
        };
        self.spec.cpu_model = self.parse("cpu", model);
    }

    fn read_device(&mut self, device: Node<'_, '_>, measure: DiskSizer<'_>) {
        let tag = device.tag_name().name();
        match tag {
            "emulator" | "input" | "video" | "audio" | "memballoon" | "rng" | "panic" => {}
            "controller" if device.attribute("type") == Some("scsi") => {
                self.expect("controller scsi", device, "model", &["virtio-scsi"]);
            }
            "controller" => {
                let known = ["usb", "pci", "ide", "sata", "fdc", "virtio-serial"];
                self.expect(tag, device, "type", &known);
            }
            "graphics" => {
                self.expect(tag, device, "type", &["vnc", "spice"]);
                self.spec.display = Some(DisplayKind::Vnc);
            }
            "serial" | "console" => self.expect(tag, device, "type", &["pty"]),
            "watchdog" => self.expect(tag, device, "model", &["itco"]),
            "channel" => {
                let known = ["org.qemu.guest_agent.0", "com.redhat.spice.0"];
                let target = element(device, "target").unwrap_or(device);
                self.expect(tag, target, "name", &known);
            }
            "disk" => self.read_disk(device, measure),
            "interface" => self.read_nic(device),
            other => self.blockers.push(other.to_owned()),
        }
    }

    fn read_disk(&mut self, disk: Node<'_, '_>, measure: DiskSizer<'_>) {
        let of = |tag, name| element(disk, tag).and_then(|it| it.attribute(name));
        let device = of("target", "dev").unwrap_or("disk");
        let file = of("source", "file").unwrap_or_default();
        if disk.attribute("device") == Some("cdrom") {
            if element(disk, "source").is_some() {
                self.blockers.push(format!("{device}: there is a CD in the drive"));
            }
            return;
        }
        self.disks.push(UnmanagedDisk { device: device.to_owned(), file: file.to_owned() });
        self.expect(device, disk, "device", &["disk"]);
        self.expect(device, disk, "type", &["file"]);
        let known = ["driver", "source", "target", "address", "alias", "serial", "backingStore"];
        self.allow(device, disk, &known);
        // Reject a disk whose `source` element has children, such as encryption, slices or security
        // labels.
        element(disk, "source").into_iter().for_each(|source| self.allow(device, source, &[]));
        if let Some(driver) = element(disk, "driver") {
            self.expect(device, driver, "type", &["qcow2"]);
            let known = ["name", "type", "cache", "discard"];
            let others = driver.attributes().map(|it| it.name()).filter(|it| !known.contains(it));
            self.blockers.extend(others.map(|name| format!("{device}: driver {name}")));
        }
        let bus = match of("target", "bus") {
            Some("virtio") => Some(DiskBus::Virtio),
            Some("scsi") => Some(DiskBus::Scsi),
            Some("sata") => Some(DiskBus::Sata),
            other => self.refuse(device, "bus", other),
        };
        let cache = match of("driver", "cache") {
            None | Some("default" | "writeback") => Some(DiskCache::Writeback),
            Some("none") => Some(DiskCache::None),
            Some("writethrough") => Some(DiskCache::Writethrough),
            Some("directsync") => Some(DiskCache::Directsync),
            Some("unsafe") => Some(DiskCache::Unsafe),
            other => self.refuse(device, "cache", other),
        };
        // The guest may rely on the disk's serial number. NovaCron derives serial numbers from disk
        // names, so use the existing serial number as the name.
        let name: Option<Name> =
            self.parse(device, element(disk, "serial").map(text).or(Some(device)));
        let size = measure(Path::new(file));
        let size = size.map_err(|why| self.blockers.push(format!("{device}: {why}"))).ok();
        if let (Some(bus), Some(cache), Some(name), Some(size)) = (bus, cache, name, size) {
            let disk = DataDisk { bus: Some(bus), cache, ..DataDisk::new(name, size) };
            self.spec.disks.push(disk);
        }
    }

    fn read_nic(&mut self, nic: Node<'_, '_>) {
        let of = |tag, name| element(nic, tag).and_then(|it| it.attribute(name));
        let context = "interface";
        self.expect(context, nic, "type", &["network", "bridge"]);
        let known = ["mac", "source", "model", "address", "alias", "target", "virtualport", "vlan"];
        self.allow(context, nic, &known);
        if let Some(port) = element(nic, "virtualport") {
            self.expect(context, port, "type", &["openvswitch"]);
        }
        if of("source", "portgroup").is_some() {
            self.blockers.push("interface portgroup".to_owned());
        }
        let tags = element(nic, "vlan").into_iter().flat_map(elements).collect::<Vec<_>>();
        if tags.len() > 1 {
            self.blockers.push("interface with several VLANs".to_owned());
        }
        let model = match of("model", "type") {
            Some("virtio") => Some(NicModel::Virtio),
            Some("e1000e") => Some(NicModel::E1000e),
            other => self.refuse(context, "model", other),
        };
        let nic = Nic {
            bridge: self.parse(context, of("source", "bridge")),
            network: self.parse(context, of("source", "network")),
            vlan: tags.first().and_then(|tag| tag.attribute("id")?.parse().ok()),
            mac: self.parse(context, of("mac", "address")),
            model,
            ..Nic::default()
        };
        self.spec.networks.push(nic);
    }

    /// Checks that the XML element `node` has only the children named in `known`. Any other child
    /// is recorded as an unsupported feature, which prevents NovaCron from taking over the domain.
    fn allow(&mut self, context: &str, node: Node<'_, '_>, known: &[&str]) {
        let others = elements(node).map(|it| it.tag_name().name()).filter(|it| !known.contains(it));
        self.blockers.extend(others.map(|tag| format!("{context}: {tag}")));
    }

    /// Checks that the XML attribute `name`, if present, has one of the `known` values. Any other
    /// value is recorded as a reason why NovaCron cannot take over the domain.
    fn expect(&mut self, context: &str, node: Node<'_, '_>, name: &str, known: &[&str]) {
        if let Some(value) = node.attribute(name).filter(|value| !known.contains(value)) {
            self.refuse::<()>(context, name, Some(value));
        }
    }

    fn refuse<T>(&mut self, context: &str, name: &str, value: Option<&str>) -> Option<T> {
        self.blockers.push(format!("{context}: {name} {}", value.unwrap_or("missing")));
        None
    }

    fn parse<T: std::str::FromStr<Err: std::fmt::Display>>(
        &mut self,
        context: &str,
        text: Option<&str>,
    ) -> Option<T> {
        let parsed = text.map(str::parse).transpose();
        parsed.map_err(|error| self.blockers.push(format!("{context}: {error}"))).ok()?
    }
}

fn text<'a>(node: Node<'a, '_>) -> &'a str {
    node.text().unwrap_or_default().trim()
}

/// Parses a size, which libvirt always writes in KiB.
fn size(node: Node<'_, '_>) -> ByteCount {
    ByteCount(text(node).parse::<u64>().unwrap_or_default().saturating_mul(1024))
}

#[cfg(test)]
mod tests {
    use super::*;
    use novacron_protocol::vm::MacAddress;

    /// A typical domain from `virt-install`, including libvirt's defaults.
    const PLAIN: &str = "<domain type='kvm'>
  <name>Mail</name>
  <uuid>0191e7a0-0000-7000-8000-000000000001</uuid>
  <metadata><libosinfo:os xmlns:libosinfo='http://libosinfo.org/xmlns/libvirt/domain/1.0'/></metadata>
  <memory unit='KiB'>2097152</memory>
  <currentMemory unit='KiB'>1048576</currentMemory>
  <vcpu placement='static' current='2'>4</vcpu>
  <os><type arch='ARCH' machine='pc-q35-7.2'>hvm</type><boot dev='hd'/></os>
  <features><acpi/><apic/><vmport state='off'/></features>
  <cpu mode='host-passthrough' check='none' migratable='on'/>
  <clock offset='utc'><timer name='rtc' tickpolicy='catchup'/><timer name='hpet' present='no'/></clock>
  <on_crash>destroy</on_crash>
  <pm><suspend-to-mem enabled='no'/></pm>
  <devices>
    <emulator>/usr/bin/qemu-system-x86_64</emulator>
    <disk type='file' device='disk'>
      <driver name='qemu' type='qcow2' cache='none' discard='unmap'/>
      <source file='/srv/mail.qcow2'/>
      <target dev='vda' bus='virtio'/>
      <address type='pci' domain='0x0000' bus='0x04' slot='0x00' function='0x0'/>
    </disk>
    <disk type='file' device='disk'>
      <driver name='qemu' type='qcow2'/>
      <source file='/srv/spool.qcow2'/>
      <target dev='sda' bus='scsi'/>
      <serial>spool</serial>
    </disk>
    <disk type='file' device='cdrom'><target dev='sdb' bus='sata'/><readonly/></disk>
    <controller type='scsi' index='0' model='virtio-scsi'/>
    <controller type='pci' index='0' model='pcie-root'/>
    <interface type='bridge'>
      <mac address='52:54:00:12:34:56'/>
      <source bridge='br0'/>
      <vlan><tag id='12'/></vlan>
      <virtualport type='openvswitch'><parameters interfaceid='x'/></virtualport>
      <model type='virtio'/>
    </interface>
    <serial type='pty'><target type='isa-serial' port='0'/></serial>
    <console type='pty'><target type='serial' port='0'/></console>
    <channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>
    <input type='tablet' bus='usb'/>
    <graphics type='vnc' port='-1' autoport='yes'/>
    <video><model type='virtio'/></video>
    <memballoon model='virtio'/>
  </devices>
</domain>";

    fn imported(xml: &str) -> ImportedDomain {
        let measure = |path: &Path| match path.ends_with("overlay.qcow2") {
            true => Err("the file has a backing file".to_owned()),
            false => Ok(ByteCount::gib(8)),
        };
        read(&xml.replace("ARCH", std::env::consts::ARCH), DomainType::Kvm, &measure).unwrap()
    }

    #[test]
    fn typical_domain_converts_without_loss() {
        let ImportedDomain { spec, disks, blockers } = imported(PLAIN);
        assert_eq!(blockers, Vec::<String>::new());
        let disk = |name: &str, bus, cache| DataDisk {
            bus: Some(bus),
            cache,
            ..DataDisk::new(name.parse().unwrap(), ByteCount::gib(8))
        };
        let expected = VmSpec {
            cpus_max: Some(VcpuCount(4)),
            memory_max: Some(ByteCount::gib(2)),
            cpu_model: Some("host-passthrough".parse().unwrap()),
            machine: Some("pc-q35-7.2".parse().unwrap()),
            display: Some(DisplayKind::Vnc),
            disks: vec![
                disk("vda", DiskBus::Virtio, DiskCache::None),
                disk("spool", DiskBus::Scsi, DiskCache::Writeback),
            ],
            networks: vec![Nic {
                bridge: Some("br0".parse().unwrap()),
                vlan: Some(12),
                model: Some(NicModel::Virtio),
                mac: Some("52:54:00:12:34:56".parse::<MacAddress>().unwrap()),
                ..Nic::default()
            }],
            ..VmSpec::new(VcpuCount(2), ByteCount::gib(1), None)
        };
        assert_eq!(spec, expected);
        let files: Vec<&str> = disks.iter().map(|disk| disk.file.as_str()).collect();
        assert_eq!(files, ["/srv/mail.qcow2", "/srv/spool.qcow2"]);
    }

    #[test]
    fn every_unsupported_feature_is_a_blocker() {
        let mut found = String::new();
        for (from, to) in [
            ("type='kvm'", "type='xen'"),
            ("<on_crash>destroy</on_crash>", "<memoryBacking><hugepages/></memoryBacking>"),
            ("placement='static'", "placement='static' cpuset='0-3'"),
            ("<boot dev='hd'/>", "<loader>/usr/share/OVMF.fd</loader><boot dev='network'/>"),
            ("<os>", "<os firmware='efi'>"),
            ("<apic/>", "<hyperv mode='custom'/>"),
            (
                "mode='host-passthrough' check='none' migratable='on'/",
                "><topology cores='2'/></cpu",
            ),
            ("offset='utc'", "offset='localtime'"),
            ("</devices>", "<hostdev mode='subsystem'/><sound model='ich9'/></devices>"),
            ("mail.qcow2", "overlay.qcow2"),
            ("<driver name='qemu' type='qcow2'/>", "<driver name='qemu' type='raw' io='native'/>"),
            ("<serial>spool</serial>", "<serial>WD-123</serial><iotune/>"),
            (
                "<source file='/srv/spool.qcow2'/>",
                "<source file='/srv/spool'><encryption/></source>",
            ),
            ("bus='scsi'", "bus='ide'"),
            ("<target dev='sdb' bus='sata'/>", "<source file='/srv/cd.iso'/><target dev='sdb'/>"),
            ("<interface type='bridge'>", "<interface type='direct'><bandwidth/>"),
            ("<model type='virtio'/>", "<model type='rtl8139'/>"),
            ("<tag id='12'/>", "<tag id='12'/><tag id='13'/>"),
            ("<serial type='pty'>", "<serial type='tcp'>"),
            ("org.qemu.guest_agent.0", "com.example.backup"),
            ("<graphics type='vnc'", "<graphics type='sdl'"),
        ] {
            assert!(PLAIN.contains(from), "{from}");
            let blockers = imported(&PLAIN.replacen(from, to, 1)).blockers;
            assert!(!blockers.is_empty(), "{to}");
            found.push_str(&format!("{}\n", blockers.join(" | ")));
        }
        insta::assert_snapshot!("blockers", found);
        assert!(read("<domain>", DomainType::Kvm, &|_| Ok(ByteCount::ZERO)).is_err());
    }
}
