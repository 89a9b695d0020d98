//! A domain's XML, as libvirt's "Domain XML format" describes it.

use std::collections::BTreeSet;

use novacron_protocol::Name;
use novacron_protocol::vm::{CardModel, DiskBus, DiskCache, Display, Firmware, serial_of};

use super::domain::{CardLink, DiskKind, DomainCard, DomainDisk, DomainSpec};
use super::xml::Xml;

/// What kind of domain libvirt makes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DomainType {
    Kvm,
    /// QEMU's own emulation.
    Tcg,
    /// Of `test:///`: nothing runs.
    Test,
}

/// Marks our element in a domain's metadata.
pub const NAMESPACE: &str = "https://novacron.dev/domain/1";
/// The element in it that says which revision the domain is of.
pub const REVISION: &str = "novacron:revision";

/// The XML that `spec` is defined from.
pub fn render(spec: &DomainSpec, domain_type: DomainType) -> String {
    let mut xml = Xml::default();
    let id = spec.vm.to_string();
    xml.open("domain", &[("type", domain_type.as_str())]);
    xml.leaf("uuid", &[], &id);
    xml.leaf("name", &[], spec.name.as_str());
    xml.open("metadata", &[]);
    xml.open("novacron:vm", &[("xmlns:novacron", NAMESPACE)]);
    xml.leaf("novacron:id", &[], &id);
    xml.leaf(REVISION, &[], &spec.revision.to_string());
    xml.close("novacron:vm");
    xml.close("metadata");
    let unit = [("unit", "b")];
    xml.leaf("memory", &unit, &spec.memory_max.max(spec.memory).0.to_string());
    if spec.memory_max > spec.memory {
        xml.leaf("currentMemory", &unit, &spec.memory.0.to_string());
    }
    let current = spec.cpus.to_string();
    let mut vcpu = vec![("placement", "static")];
    if spec.cpus_max > spec.cpus {
        vcpu.push(("current", &current));
    }
    xml.leaf("vcpu", &vcpu, &spec.cpus_max.max(spec.cpus).to_string());
    render_boot(&mut xml, spec, domain_type);
    xml.open("features", &[]);
    // Without ACPI there is no power button.
    xml.empty("acpi", &[]);
    if cfg!(not(target_arch = "aarch64")) {
        xml.empty("apic", &[]);
    }
    xml.close("features");
    render_cpu(&mut xml, spec, domain_type);
    xml.empty("clock", &[("offset", "utc")]);
    xml.leaf("on_poweroff", &[], "destroy");
    xml.leaf("on_reboot", &[], "restart");
    xml.leaf("on_crash", &[], "destroy");
    render_devices(&mut xml, spec);
    xml.close("domain");
    xml.into_text()
}

/// The XML that a snapshot is taken by: all of the VM's own disks, and the memory of one that is on.
pub fn snapshot(name: &Name) -> String {
    let mut xml = Xml::default();
    xml.open("domainsnapshot", &[]);
    xml.leaf("name", &[], name.as_str());
    xml.close("domainsnapshot");
    xml.into_text()
}

fn render_boot(xml: &mut Xml, spec: &DomainSpec, domain_type: DomainType) {
    match spec.firmware {
        Firmware::Default => xml.open("os", &[]),
        Firmware::Uefi => {
            xml.open("os", &[("firmware", "efi")]);
            xml.open("firmware", &[]);
            xml.empty("feature", &[("enabled", "no"), ("name", "secure-boot")]);
            xml.close("firmware");
        }
    }
    let machine = spec.machine.as_ref().map_or(MACHINE, |machine| machine.as_str());
    match domain_type {
        DomainType::Test => xml.leaf("type", &[], "hvm"),
        DomainType::Kvm | DomainType::Tcg => {
            xml.leaf("type", &[("arch", ARCH), ("machine", machine)], "hvm");
        }
    }
    if let Some(nvram) = &spec.nvram {
        xml.leaf("nvram", &[], &nvram.to_string_lossy());
    }
    match &spec.kernel {
        Some(boot) => {
            xml.leaf("kernel", &[], &boot.kernel.to_string_lossy());
            if let Some(initrd) = &boot.initrd {
                xml.leaf("initrd", &[], &initrd.to_string_lossy());
            }
            xml.leaf("cmdline", &[], &boot.cmdline);
        }
        None => {
            xml.empty("boot", &[("dev", "hd")]);
            // An empty disk boots nothing: then it is the turn of what installs something on it.
            if spec.disks.iter().any(|disk| disk.kind == DiskKind::Cd) {
                xml.empty("boot", &[("dev", "cdrom")]);
            }
        }
    }
    xml.close("os");
}

fn render_cpu(xml: &mut Xml, spec: &DomainSpec, domain_type: DomainType) {
    match &spec.cpu_model {
        Some(mode) if CPU_MODES.contains(&mode.as_str()) => {
            xml.empty("cpu", &[("mode", mode.as_str())]);
        }
        Some(model) => {
            xml.open("cpu", &[("mode", "custom"), ("match", "exact"), ("check", "none")]);
            xml.leaf("model", &[("fallback", "forbid")], model.as_str());
            xml.close("cpu");
        }
        None if domain_type == DomainType::Kvm => xml.empty("cpu", &[("mode", "host-model")]),
        None => {}
    }
}

fn render_devices(xml: &mut Xml, spec: &DomainSpec) {
    xml.open("devices", &[]);
    if has_pcie(spec) {
        // A port takes one device, and no port comes to a guest that runs.
        xml.empty("controller", &[("type", "pci"), ("index", "0"), ("model", "pcie-root")]);
        for _ in 0..spec.disks.len() + spec.cards.len() + OTHER_DEVICES + SPARE_PORTS {
            xml.empty("controller", &[("type", "pci"), ("model", "pcie-root-port")]);
        }
    }
    let mut names = DeviceNames::default();
    for disk in &spec.disks {
        render_disk(xml, disk, spec, &mut names);
    }
    if spec.disks.iter().any(|disk| disk.bus == DiskBus::Scsi) {
        xml.empty("controller", &SCSI_CONTROLLER);
    }
    xml.empty("controller", &[("type", "usb"), ("model", "none")]);
    for card in &spec.cards {
        render_card(xml, card);
    }
    if let Some(log) = &spec.console_log {
        xml.open("serial", &[("type", "pty")]);
        xml.empty("log", &[("file", &log.to_string_lossy()), ("append", "on")]);
        xml.empty("target", &[("port", "0")]);
        xml.close("serial");
    }
    // `qemu-ga` in the guest, if it is there, says who it is and powers off when it is asked to.
    xml.open("channel", &[("type", "unix")]);
    xml.empty("target", &[("type", "virtio"), ("name", "org.qemu.guest_agent.0")]);
    xml.close("channel");
    if spec.display == Display::Vnc {
        // It listens nowhere: whoever may see it is handed in by libvirt.
        xml.open("graphics", &[("type", "vnc")]);
        xml.empty("listen", &[("type", "none")]);
        xml.close("graphics");
        xml.open("video", &[]);
        xml.empty("model", &[("type", VIDEO)]);
        xml.close("video");
    }
    xml.empty("memballoon", &[("model", "virtio")]);
    // A guest without entropy waits at its first boot, when it makes its keys.
    xml.open("rng", &[("model", "virtio")]);
    xml.leaf("backend", &[("model", "random")], "/dev/urandom");
    xml.close("rng");
    xml.close("devices");
}

/// The XML that a disk is attached by while its domain runs.
pub(super) fn disk(disk: &DomainDisk, spec: &DomainSpec, names: &mut DeviceNames) -> String {
    let mut xml = Xml::default();
    render_disk(&mut xml, disk, spec, names);
    xml.into_text()
}

/// What a guest needs before its first SCSI disk.
pub(super) fn scsi_controller() -> String {
    let mut xml = Xml::default();
    xml.empty("controller", &SCSI_CONTROLLER);
    xml.into_text()
}

fn render_disk(xml: &mut Xml, disk: &DomainDisk, spec: &DomainSpec, names: &mut DeviceNames) {
    let is_cd = disk.kind == DiskKind::Cd;
    let bus = if is_cd { cd_bus(spec) } else { bus_name(disk.bus) };
    xml.open("disk", &[("type", "file"), ("device", if is_cd { "cdrom" } else { "disk" })]);
    match disk.kind {
        DiskKind::Own => {
            let cache = ("cache", cache_name(disk.cache));
            let kind = [("name", "qemu"), ("type", "qcow2"), cache, ("discard", "unmap")];
            xml.empty("driver", &kind);
        }
        DiskKind::Seed | DiskKind::Cd => xml.empty("driver", &[("name", "qemu"), ("type", "raw")]),
    }
    xml.empty("source", &[("file", &disk.path.to_string_lossy())]);
    xml.empty("target", &[("dev", &names.next(bus)), ("bus", bus)]);
    if disk.kind != DiskKind::Own {
        xml.empty("readonly", &[]);
    }
    if let Some(name) = &disk.name {
        xml.leaf("serial", &[], serial_of(name));
    }
    xml.close("disk");
}

/// An `interface` on `link` that has `parts` beside that, which are XML.
pub(crate) fn card_on(link: &CardLink, parts: &str) -> String {
    let mut xml = Xml::default();
    open_card(&mut xml, link);
    format!("{}{parts}</interface>", xml.into_text())
}

fn open_card(xml: &mut Xml, link: &CardLink) {
    let (kind, source) = match link {
        CardLink::Bridge(bridge) | CardLink::OpenVswitch(bridge) => {
            ("bridge", Some(("bridge", bridge.as_str())))
        }
        CardLink::Network(network) => ("network", Some(("network", network.as_str()))),
        CardLink::HostDefault | CardLink::User => ("user", None),
    };
    xml.open("interface", &[("type", kind)]);
    if let Some(source) = source {
        xml.empty("source", &[source]);
    }
    if let CardLink::OpenVswitch(_) = link {
        xml.empty("virtualport", &[("type", "openvswitch")]);
    }
}

fn render_card(xml: &mut Xml, card: &DomainCard) {
    open_card(xml, &card.link);
    xml.empty("mac", &[("address", &card.mac.to_string())]);
    if let Some(vlan) = card.vlan {
        xml.open("vlan", &[]);
        xml.empty("tag", &[("id", &vlan.to_string())]);
        xml.close("vlan");
    }
    let model = match card.model {
        CardModel::Virtio => "virtio",
        CardModel::E1000e => "e1000e",
    };
    xml.empty("model", &[("type", model)]);
    // Nobody boots from the network here, and a guest is up sooner without the ROM for it.
    xml.empty("rom", &[("enabled", "no")]);
    xml.close("interface");
}

/// Names of disks as libvirt wants them, by the letters of their bus: those that are taken.
#[derive(Default)]
pub(super) struct DeviceNames(BTreeSet<String>);

impl DeviceNames {
    pub(super) fn without<'a>(taken: impl Iterator<Item = &'a str>) -> Self {
        Self(taken.map(str::to_owned).collect())
    }

    fn next(&mut self, bus: &str) -> String {
        let bus = match bus {
            "virtio" => "vd",
            "ide" => "hd",
            _ => "sd",
        };
        let (one, two) = ('a'..='z', ('a'..='z').flat_map(|a| ('a'..='z').map(move |b| (a, b))));
        let letters = one.map(String::from).chain(two.map(|(a, b)| format!("{a}{b}")));
        let name = letters.map(|letters| format!("{bus}{letters}"));
        let free = name.into_iter().find(|name| !self.0.contains(name));
        let free = free.expect("a VM has at most a few dozen disks");
        self.0.insert(free.clone());
        free
    }
}

const fn bus_name(bus: DiskBus) -> &'static str {
    match bus {
        DiskBus::Virtio => "virtio",
        DiskBus::Scsi => "scsi",
        DiskBus::Sata => "sata",
    }
}

/// Only the old PC has no SATA, and only it and `q35` have anything but SCSI.
fn cd_bus(spec: &DomainSpec) -> &'static str {
    let machine = spec.machine.as_ref().map_or(MACHINE, |machine| machine.as_str());
    match machine {
        _ if machine.contains("q35") => "sata",
        _ if machine.starts_with("pc") => "ide",
        _ => "scsi",
    }
}

fn has_pcie(spec: &DomainSpec) -> bool {
    let machine = spec.machine.as_ref().map_or(MACHINE, |machine| machine.as_str());
    machine.contains("q35") || machine.starts_with("virt")
}

const fn cache_name(cache: DiskCache) -> &'static str {
    match cache {
        DiskCache::Writeback => "writeback",
        DiskCache::None => "none",
        DiskCache::Writethrough => "writethrough",
        DiskCache::Directsync => "directsync",
        DiskCache::Unsafe => "unsafe",
    }
}

#[cfg(target_arch = "aarch64")]
const MACHINE: &str = "virt";
#[cfg(not(target_arch = "aarch64"))]
const MACHINE: &str = "q35";
#[cfg(target_arch = "aarch64")]
const VIDEO: &str = "virtio";
#[cfg(not(target_arch = "aarch64"))]
const VIDEO: &str = "vga";
const ARCH: &str = std::env::consts::ARCH;
/// Models that are no model but a way to follow the host's.
const CPU_MODES: [&str; 3] = ["host-model", "host-passthrough", "maximum"];
const SCSI_CONTROLLER: [(&str, &str); 2] = [("type", "scsi"), ("model", "virtio-scsi")];
/// Balloon, random numbers, SCSI, the guest's agent and a screen.
const OTHER_DEVICES: usize = 5;
/// Disks that a guest can be given while it runs.
const SPARE_PORTS: usize = 4;

impl DomainType {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Kvm => "kvm",
            Self::Tcg => "qemu",
            Self::Test => "test",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hypervisor::KernelBoot;
    use novacron_protocol::{ByteCount, Generation, VcpuCount, VmId};

    fn id() -> VmId {
        "0191e7a0-0000-7000-8000-000000000001".parse().unwrap()
    }

    fn card(link: CardLink, vlan: Option<u16>) -> DomainCard {
        let mac = "52:54:00:12:34:56".parse().unwrap();
        DomainCard { mac, link, vlan, model: CardModel::Virtio }
    }

    fn spec() -> DomainSpec {
        DomainSpec {
            name: "web1".parse().unwrap(),
            revision: Generation(7),
            disks: vec![DomainDisk::own("/vms/web1/disk.qcow2".into())],
            cards: vec![card(CardLink::Network("default".parse().unwrap()), None)],
            console_log: Some("/var/lib/novacron/vms/web1/console.log".into()),
            ..DomainSpec::new(id(), VcpuCount(2), ByteCount::mib(512))
        }
    }

    #[test]
    fn a_disk_takes_the_first_name_that_is_free() {
        let mut names = DeviceNames::without(["vda", "vdc", "sda"].into_iter());
        assert_eq!(["virtio", "virtio", "scsi"].map(|bus| names.next(bus)), ["vdb", "vdd", "sdb"]);
        let all = ('a'..='z').map(|letter| format!("vd{letter}"));
        assert_eq!(DeviceNames(all.collect()).next("virtio"), "vdaa");
    }

    fn rendered(spec: &DomainSpec, domain_type: DomainType) -> String {
        render(spec, domain_type).replace(ARCH, "ARCH").replace(MACHINE, "MACHINE")
    }

    #[test]
    fn a_disk_boots_by_itself() {
        insta::assert_snapshot!("disk_boot", rendered(&spec(), DomainType::Kvm));
    }

    #[test]
    fn a_kernel_boots_directly() {
        let kernel = KernelBoot {
            kernel: "/images/kernel".into(),
            initrd: Some("/images/initrd".into()),
            cmdline: "console=ttyS0 quiet".to_owned(),
        };
        let spec =
            DomainSpec { kernel: Some(kernel), disks: Vec::new(), cards: Vec::new(), ..spec() };
        insta::assert_snapshot!("kernel_boot", rendered(&spec, DomainType::Tcg));
    }

    #[test]
    fn everything_that_can_be_chosen_is_in_the_domain() {
        let bridge = "br0".parse().unwrap();
        let disk = |kind, path: &str| DomainDisk { kind, ..DomainDisk::own(path.into()) };
        let data = DomainDisk {
            bus: DiskBus::Scsi,
            cache: DiskCache::None,
            name: Some("a-name-longer-than-a-serial".parse().unwrap()),
            ..DomainDisk::own("/pool/data.qcow2".into())
        };
        let spec = DomainSpec {
            cpus_max: VcpuCount(4),
            memory_max: ByteCount::gib(2),
            cpu_model: Some("Skylake-Server".parse().unwrap()),
            machine: Some("pc-q35-7.2".parse().unwrap()),
            firmware: Firmware::Uefi,
            nvram: Some("/vms/web1/nvram.fd".into()),
            display: Display::Vnc,
            disks: vec![
                disk(DiskKind::Own, "/vms/web1/disk.qcow2"),
                data,
                disk(DiskKind::Seed, "/vms/web1/seed.iso"),
                disk(DiskKind::Cd, "/images/cd"),
            ],
            cards: vec![
                card(CardLink::OpenVswitch(bridge), Some(12)),
                DomainCard { model: CardModel::E1000e, ..card(CardLink::User, None) },
            ],
            ..spec()
        };
        insta::assert_snapshot!(
            "all_choices",
            render(&spec, DomainType::Kvm).replace(ARCH, "ARCH")
        );
    }
}
