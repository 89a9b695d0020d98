//! Renders domain XML; see libvirt's "Domain XML format".

use std::collections::BTreeSet;

use novacron_protocol::Name;
use novacron_protocol::vm::{DiskBus, DiskCache, DisplayKind, Firmware, NicModel, serial_of};

use super::domain::{DiskKind, DomainDisk, DomainNic, DomainSpec, NicLink};
use super::xml::XmlWriter;

/// The `type` attribute of a libvirt domain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DomainType {
    Kvm,
    /// QEMU's software emulation.
    Tcg,
    /// libvirt's `test:///` driver, which runs no guests.
    Test,
}

/// XML namespace of NovaCron's element in a domain's metadata.
pub const NAMESPACE: &str = "https://novacron.dev/domain/1";
/// Metadata element that holds the domain's spec revision.
pub const REVISION: &str = "novacron:revision";

/// Renders the domain XML for `spec`.
pub fn render(spec: &DomainSpec, domain_type: DomainType) -> String {
    let mut xml = XmlWriter::default();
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
    // Enable ACPI, so that the guest can be shut down with the virtual power button.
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

/// Renders the XML for an internal snapshot of all writable disks and, if the domain is active, its
/// memory.
pub fn snapshot(name: &Name) -> String {
    let mut xml = XmlWriter::default();
    xml.open("domainsnapshot", &[]);
    xml.leaf("name", &[], name.as_str());
    xml.close("domainsnapshot");
    xml.into_text()
}

fn render_boot(xml: &mut XmlWriter, spec: &DomainSpec, domain_type: DomainType) {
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
            // Fall back to the installer CD while the disk is still empty.
            if spec.disks.iter().any(|disk| disk.kind == DiskKind::Cd) {
                xml.empty("boot", &[("dev", "cdrom")]);
            }
        }
    }
    xml.close("os");
}

fn render_cpu(xml: &mut XmlWriter, spec: &DomainSpec, domain_type: DomainType) {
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

fn render_devices(xml: &mut XmlWriter, spec: &DomainSpec) {
    xml.open("devices", &[]);
    if has_pcie(spec) {
        // Create spare PCIe root ports now: each device needs its own port, and ports cannot be
        // hot-plugged.
        xml.empty("controller", &[("type", "pci"), ("index", "0"), ("model", "pcie-root")]);
        for _ in 0..spec.disks.len() + spec.nics.len() + OTHER_DEVICES + SPARE_PORTS {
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
    for nic in &spec.nics {
        render_nic(xml, nic);
    }
    if let Some(log) = &spec.console_log {
        xml.open("serial", &[("type", "pty")]);
        xml.empty("log", &[("file", &log.to_string_lossy()), ("append", "on")]);
        xml.empty("target", &[("port", "0")]);
        xml.close("serial");
    }
    // Channel for `qemu-ga`, which reports the guest's identity and handles shutdown requests.
    xml.open("channel", &[("type", "unix")]);
    xml.empty("target", &[("type", "virtio"), ("name", "org.qemu.guest_agent.0")]);
    xml.close("channel");
    if spec.display == DisplayKind::Vnc {
        // VNC has no listening socket; clients are passed in through libvirt.
        xml.open("graphics", &[("type", "vnc")]);
        xml.empty("listen", &[("type", "none")]);
        xml.close("graphics");
        xml.open("video", &[]);
        xml.empty("model", &[("type", VIDEO)]);
        xml.close("video");
    }
    xml.empty("memballoon", &[("model", "virtio")]);
    // Without an entropy source, key generation stalls the guest's first boot.
    xml.open("rng", &[("model", "virtio")]);
    xml.leaf("backend", &[("model", "random")], "/dev/urandom");
    xml.close("rng");
    xml.close("devices");
}

/// Renders the XML for hot-plugging a disk.
pub(super) fn disk(disk: &DomainDisk, spec: &DomainSpec, names: &mut DeviceNames) -> String {
    let mut xml = XmlWriter::default();
    render_disk(&mut xml, disk, spec, names);
    xml.into_text()
}

/// Renders the controller that must be attached before the first SCSI disk.
pub(super) fn scsi_controller() -> String {
    let mut xml = XmlWriter::default();
    xml.empty("controller", &SCSI_CONTROLLER);
    xml.into_text()
}

fn render_disk(xml: &mut XmlWriter, disk: &DomainDisk, spec: &DomainSpec, names: &mut DeviceNames) {
    let is_cd = disk.kind == DiskKind::Cd;
    let bus = if is_cd { cd_bus(spec) } else { bus_name(disk.bus) };
    xml.open("disk", &[("type", "file"), ("device", if is_cd { "cdrom" } else { "disk" })]);
    match disk.kind {
        DiskKind::Writable => {
            let cache = ("cache", cache_name(disk.cache));
            let kind = [("name", "qemu"), ("type", "qcow2"), cache, ("discard", "unmap")];
            xml.empty("driver", &kind);
        }
        DiskKind::Seed | DiskKind::Cd => xml.empty("driver", &[("name", "qemu"), ("type", "raw")]),
    }
    xml.empty("source", &[("file", &disk.path.to_string_lossy())]);
    xml.empty("target", &[("dev", &names.next(bus)), ("bus", bus)]);
    if disk.kind != DiskKind::Writable {
        xml.empty("readonly", &[]);
    }
    if let Some(name) = &disk.name {
        xml.leaf("serial", &[], serial_of(name));
    }
    xml.close("disk");
}

/// Renders an `interface` element on `link`, with the XML in `parts` as additional children.
pub(crate) fn nic_on(link: &NicLink, parts: &str) -> String {
    let mut xml = XmlWriter::default();
    open_nic(&mut xml, link);
    format!("{}{parts}</interface>", xml.into_text())
}

fn open_nic(xml: &mut XmlWriter, link: &NicLink) {
    let (kind, source) = match link {
        NicLink::Bridge(bridge) | NicLink::OpenVswitch(bridge) => {
            ("bridge", Some(("bridge", bridge.as_str())))
        }
        NicLink::Network(network) => ("network", Some(("network", network.as_str()))),
        NicLink::HostDefault | NicLink::User => ("user", None),
    };
    xml.open("interface", &[("type", kind)]);
    if let Some(source) = source {
        xml.empty("source", &[source]);
    }
    if let NicLink::OpenVswitch(_) = link {
        xml.empty("virtualport", &[("type", "openvswitch")]);
    }
}

fn render_nic(xml: &mut XmlWriter, nic: &DomainNic) {
    open_nic(xml, &nic.link);
    xml.empty("mac", &[("address", &nic.mac.to_string())]);
    if let Some(vlan) = nic.vlan {
        xml.open("vlan", &[]);
        xml.empty("tag", &[("id", &vlan.to_string())]);
        xml.close("vlan");
    }
    let model = match nic.model {
        NicModel::Virtio => "virtio",
        NicModel::E1000e => "e1000e",
    };
    xml.empty("model", &[("type", model)]);
    // Network boot is not supported, and guests boot faster without the PXE ROM.
    xml.empty("rom", &[("enabled", "no")]);
    xml.close("interface");
}

/// Allocator of disk target names such as `vda` and `sdb`. The set contains the names that are
/// already taken.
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

/// Returns the bus for CD drives: SATA on `q35`, IDE on i440FX and SCSI on other machine types.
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
/// Values of `cpu_model` that name a libvirt CPU mode instead of a model.
const CPU_MODES: [&str; 3] = ["host-model", "host-passthrough", "maximum"];
const SCSI_CONTROLLER: [(&str, &str); 2] = [("type", "scsi"), ("model", "virtio-scsi")];
/// PCIe ports for the balloon, RNG, SCSI controller, guest agent channel and video device.
const OTHER_DEVICES: usize = 5;
/// Spare PCIe ports for hot-plugged disks.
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

    fn nic(link: NicLink, vlan: Option<u16>) -> DomainNic {
        let mac = "52:54:00:12:34:56".parse().unwrap();
        DomainNic { mac, link, vlan, model: NicModel::Virtio }
    }

    fn spec() -> DomainSpec {
        DomainSpec {
            name: "web1".parse().unwrap(),
            revision: Generation(7),
            disks: vec![DomainDisk::writable("/vms/web1/disk.qcow2".into())],
            nics: vec![nic(NicLink::Network("default".parse().unwrap()), None)],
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
    fn renders_disk_boot() {
        insta::assert_snapshot!("disk_boot", rendered(&spec(), DomainType::Kvm));
    }

    #[test]
    fn renders_direct_kernel_boot() {
        let kernel = KernelBoot {
            kernel: "/images/kernel".into(),
            initrd: Some("/images/initrd".into()),
            cmdline: "console=ttyS0 quiet".to_owned(),
        };
        let spec =
            DomainSpec { kernel: Some(kernel), disks: Vec::new(), nics: Vec::new(), ..spec() };
        insta::assert_snapshot!("kernel_boot", rendered(&spec, DomainType::Tcg));
    }

    #[test]
    fn renders_every_option() {
        let bridge = "br0".parse().unwrap();
        let disk = |kind, path: &str| DomainDisk { kind, ..DomainDisk::writable(path.into()) };
        let data = DomainDisk {
            bus: DiskBus::Scsi,
            cache: DiskCache::None,
            name: Some("a-name-longer-than-a-serial".parse().unwrap()),
            ..DomainDisk::writable("/pool/data.qcow2".into())
        };
        let spec = DomainSpec {
            cpus_max: VcpuCount(4),
            memory_max: ByteCount::gib(2),
            cpu_model: Some("Skylake-Server".parse().unwrap()),
            machine: Some("pc-q35-7.2".parse().unwrap()),
            firmware: Firmware::Uefi,
            nvram: Some("/vms/web1/nvram.fd".into()),
            display: DisplayKind::Vnc,
            disks: vec![
                disk(DiskKind::Writable, "/vms/web1/disk.qcow2"),
                data,
                disk(DiskKind::Seed, "/vms/web1/seed.iso"),
                disk(DiskKind::Cd, "/images/cd"),
            ],
            nics: vec![
                nic(NicLink::OpenVswitch(bridge), Some(12)),
                DomainNic { model: NicModel::E1000e, ..nic(NicLink::User, None) },
            ],
            ..spec()
        };
        insta::assert_snapshot!(
            "all_choices",
            render(&spec, DomainType::Kvm).replace(ARCH, "ARCH")
        );
    }
}
