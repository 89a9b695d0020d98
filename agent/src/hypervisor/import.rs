//! Converts the XML of an unmanaged domain to a VM spec, so that NovaCron can adopt the domain.
//!
//! At the VM's next start, its XML is regenerated from the spec. Settings that the spec cannot
//! express are reported as *dropped*, by their libvirt names. Those without which the guest could
//! not boot or read its data are *blockers*.

mod allowlist;
mod devices;
pub(crate) mod remote;

use std::path::Path;

use novacron_protocol::vm::unmanaged::UnmanagedDisk;
use novacron_protocol::vm::{BootDevice, ClockOffset, CpuTopology, Firmware, VmSpec};
use novacron_protocol::{ByteCount, VcpuCount};
use roxmltree::{Document, Node};
use serde::de::DeserializeOwned;

use super::domain_xml::DomainType;
use super::xml::{element, elements};
use crate::disk::link::DiskFormat;

/// The result of converting an unmanaged domain's XML.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ImportedDomain {
    pub(super) spec: VmSpec,
    /// The domain's disk files. Without blockers, they correspond to `spec.disks`.
    pub(super) disks: Vec<UnmanagedDisk>,
    /// Reasons why the domain cannot be adopted.
    pub(super) blockers: Vec<String>,
    /// Settings and devices that the VM would lose.
    pub(super) dropped: Vec<String>,
}

/// Returns the virtual size of a disk file, or the reason why it cannot be adopted.
pub(super) type DiskSizer<'a> = &'a dyn Fn(&Path, DiskFormat) -> Result<ByteCount, String>;

/// Converts a domain's persistent XML, as formatted by libvirt.
pub(super) fn read(
    xml: &str,
    kind: DomainType,
    measure: DiskSizer<'_>,
) -> Result<ImportedDomain, String> {
    let document = Document::parse(xml).map_err(|error| error.to_string())?;
    let mut spec = VmSpec::new(VcpuCount(1), ByteCount::ZERO, None);
    spec.networks.clear();
    spec.boot_order.clear();
    let mut imported =
        ImportedDomain { spec, disks: Vec::new(), blockers: Vec::new(), dropped: Vec::new() };
    imported.read_domain(document.root_element(), kind, measure);
    if imported.spec.boot_order.is_empty() {
        imported.boot_from(BootDevice::Disk);
    }
    if imported.disks.is_empty() {
        imported.blockers.push("no disk to boot from".to_owned());
    }
    let spec = &imported.spec;
    let errors = spec.errors().into_iter().chain(spec.normalized(None, false).err());
    imported.blockers.extend(errors.map(|error| format!("{}: {}", error.field, error.message)));
    imported.dropped.sort();
    imported.dropped.dedup();
    Ok(imported)
}

impl ImportedDomain {
    fn read_domain(&mut self, domain: Node<'_, '_>, kind: DomainType, measure: DiskSizer<'_>) {
        match domain.attribute("type").unwrap_or_default() {
            same if same == kind.as_str() => {}
            other @ ("kvm" | "qemu") => self.dropped.push(format!("domain type={other}")),
            other => self.blockers.push(format!("domain type {other} is not supported")),
        }
        for part in elements(domain).filter(|it| !it.has_tag_name("devices")) {
            self.dropped.extend(allowlist::unlisted(part));
            match part.tag_name().name() {
                "title" | "description" => {
                    let words = text(part).split(char::is_control).collect::<Vec<_>>().join(" ");
                    // 256 characters fit the spec's limit in any script.
                    self.spec.description = words.chars().take(256).collect();
                }
                "memory" => self.spec.memory = size(part),
                "currentMemory" => {
                    let all = std::mem::replace(&mut self.spec.memory, size(part));
                    self.spec.memory_max = Some(all).filter(|all| *all != self.spec.memory);
                }
                "vcpu" => self.read_vcpu(part),
                "os" => self.read_os(part),
                "features" => self.spec.hyperv = element(part, "hyperv").map(|_| true),
                "cpu" => self.read_cpu(part),
                "clock" if part.attribute("offset") == Some("localtime") => {
                    self.spec.clock = Some(ClockOffset::Localtime);
                }
                "launchSecurity" => {
                    self.blockers.push("launchSecurity is not supported".to_owned());
                }
                _ => {}
            }
        }
        if let Some(devices) = element(domain, "devices") {
            self.read_devices(devices, measure);
        }
    }

    fn read_vcpu(&mut self, vcpu: Node<'_, '_>) {
        let all = VcpuCount(text(vcpu).parse().unwrap_or_default());
        let current = vcpu.attribute("current").and_then(|text| text.parse().ok()).map(VcpuCount);
        self.spec.cpus = current.unwrap_or(all);
        self.spec.cpus_max = Some(all).filter(|all| *all != self.spec.cpus);
    }

    fn read_os(&mut self, os: Node<'_, '_>) {
        if let Some(arch) = setting(os, "type", "arch").filter(|it| *it != std::env::consts::ARCH) {
            self.blockers.push(format!("architecture {arch} differs from the host's"));
        }
        if element(os, "kernel").is_some() {
            self.blockers.push("the domain boots a kernel file on the host".to_owned());
        }
        self.spec.machine = self.require("machine", setting(os, "type", "machine"));
        if os.attribute("firmware") == Some("efi")
            || setting(os, "loader", "type") == Some("pflash")
        {
            self.spec.firmware = Firmware::Uefi;
            let feature = os.descendants().find(|it| it.attribute("name") == Some("secure-boot"));
            self.spec.secure_boot = feature.map(|it| it.attribute("enabled") == Some("yes"));
        } else if let Some(loader) = element(os, "loader") {
            self.blockers.push(format!("custom firmware {} is not supported", text(loader)));
        }
        for device in elements(os).filter_map(|it| it.attribute("dev")) {
            if let Some(kind) = parse(if device == "hd" { "disk" } else { device }) {
                self.boot_from(kind);
            }
        }
    }

    fn boot_from(&mut self, kind: BootDevice) {
        if !self.spec.boot_order.contains(&kind) {
            self.spec.boot_order.push(kind);
        }
    }

    fn read_cpu(&mut self, cpu: Node<'_, '_>) {
        let model = match cpu.attribute("mode") {
            Some("custom") | None => element(cpu, "model").map(text),
            mode => mode,
        };
        self.spec.cpu_model = self.require("cpu", model);
        let count = |name| setting(cpu, "topology", name)?.parse().ok();
        let counts = count("cores").zip(count("threads"));
        self.spec.topology = counts.map(|(cores, threads)| CpuTopology { cores, threads });
    }

    /// Parses the value of the setting `name`. An unsupported value is a blocker.
    fn require<T: DeserializeOwned>(&mut self, name: &str, value: Option<&str>) -> Option<T> {
        let value = value?;
        let parsed = parse(value);
        self.blockers.extend(parsed.is_none().then(|| format!("{name} {value} is not supported")));
        parsed
    }

    /// Parses the value of the setting `name`. An unsupported value is dropped.
    fn keep<T: DeserializeOwned>(&mut self, name: &str, value: Option<&str>) -> Option<T> {
        let value = value?;
        let parsed = parse(value);
        self.dropped.extend(parsed.is_none().then(|| format!("{name}={value}")));
        parsed
    }
}

/// Parses a value of a VM spec, which uses libvirt's names for buses and models.
fn parse<T: DeserializeOwned>(text: &str) -> Option<T> {
    serde_json::from_value(text.into()).ok()
}

/// Returns the attribute `name` of the first child `tag`.
fn setting<'a>(node: Node<'a, '_>, tag: &str, name: &str) -> Option<&'a str> {
    element(node, tag)?.attribute(name)
}

fn text<'a>(node: Node<'a, '_>) -> &'a str {
    node.text().unwrap_or_default().trim()
}

/// Parses a size, which libvirt always writes in KiB.
fn size(node: Node<'_, '_>) -> ByteCount {
    ByteCount(text(node).parse::<u64>().unwrap_or_default().saturating_mul(1024))
}

#[cfg(test)]
mod tests;
