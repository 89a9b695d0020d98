//! The devices and settings that depend on the domain's hardware version. `docs/reference/guest-defaults.md`
//! gives the reasons for each.

use novacron_protocol::Digest;
use novacron_protocol::vm::{Chipset, HardwareVersion, NicModel};
use uuid::Uuid;

use super::pci::PciAddress;
use super::render_pci_device;
use crate::disk::link::DiskFormat;
use crate::disk::tuning::{METADATA_CACHE_BYTES, aio_mode};
use crate::hypervisor::domain::{DomainDisk, DomainNic, DomainSpec, NicLink};
use crate::hypervisor::xml::{Attributes, XmlWriter};

/// Each queue costs a kernel thread on the host and two interrupt vectors in the guest.
const NIC_QUEUES_MAX: u32 = 8;

fn is_tuned(spec: &DomainSpec) -> bool {
    spec.hardware_version >= HardwareVersion::V2
}

pub(super) fn is_tuned_x86(spec: &DomainSpec) -> bool {
    is_tuned(spec) && spec.chipset() != Chipset::Virt
}

/// Renders the children of `domain`.
pub(super) fn render_domain(xml: &mut XmlWriter, spec: &DomainSpec) {
    if is_tuned_x86(spec) {
        // libvirt would generate a new id at every start, because the domain is then redefined. A
        // domain controller takes each new id for a restore.
        let history =
            Digest::of(format!("{} {} {}", spec.vm, spec.epoch, spec.rollbacks).as_bytes());
        let id = Uuid::from_bytes(*history.0.first_chunk().expect("a digest has 32 bytes"));
        xml.leaf("genid", &[], &id.to_string());
    }
}

/// Renders the timers of a KVM guest, which has a paravirtual clock and needs no emulated HPET.
pub(super) fn render_timers(xml: &mut XmlWriter, spec: &DomainSpec, hyperv: bool) {
    if hyperv || is_tuned_x86(spec) {
        xml.empty("timer", &[("name", "rtc"), ("tickpolicy", "catchup")]);
        xml.empty("timer", &[("name", "hpet"), ("present", "no")]);
    }
    if is_tuned_x86(spec) {
        xml.empty("timer", &[("name", "pit"), ("tickpolicy", "delay")]);
    }
    if hyperv {
        xml.empty("timer", &[("name", "hypervclock"), ("present", "yes")]);
    }
}

/// Renders the balloon, the watchdog and the panic device.
pub(super) fn render_devices(xml: &mut XmlWriter, spec: &DomainSpec) {
    let mut balloon = vec![("model", "virtio")];
    // Huge pages are reserved for this guest, and a passed-through device pins all its memory.
    if is_tuned(spec) && spec.binding.hugepages.is_none() && spec.pci_devices.is_empty() {
        balloon.push(("freePageReporting", "on"));
    }
    render_pci_device(xml, "memballoon", &balloon, PciAddress::BALLOON);
    if is_tuned_x86(spec) {
        render_pci_device(
            xml,
            "watchdog",
            &[("model", "i6300esb"), ("action", "reset")],
            PciAddress::watchdog(spec.chipset()),
        );
        // A panic stops the domain, which could cut short the crash dump of a Windows guest.
        if !spec.platform.hyperv {
            xml.empty("panic", &[("model", "isa")]);
        }
    }
}

/// Renders the `driver` of a writable disk, which has the `common` attributes in every version.
pub(super) fn render_disk_driver(
    xml: &mut XmlWriter,
    disk: &DomainDisk,
    spec: &DomainSpec,
    common: Attributes<'_>,
) {
    if !is_tuned(spec) {
        return xml.empty("driver", common);
    }
    // There is no I/O thread. With one, QEMU 7.2 aborted, and guests' disks hung under QEMU 10.0.2.
    let mut attributes = common.to_vec();
    let path = disk.location.any_file().or(disk.location.device());
    attributes.extend(path.map(|_| ("io", aio_mode(disk.cache))));
    xml.open("driver", &attributes);
    if disk.format == DiskFormat::Qcow2 {
        xml.open("metadata_cache", &[]);
        xml.leaf("max_size", &[("unit", "bytes")], &METADATA_CACHE_BYTES.to_string());
        xml.close("metadata_cache");
    }
    xml.close("driver");
}

pub(super) fn render_nic_driver(xml: &mut XmlWriter, nic: &DomainNic, spec: &DomainSpec) {
    let queues = spec.cpus_max.max(spec.cpus).0.min(NIC_QUEUES_MAX);
    let has_tap = !matches!(nic.link, NicLink::HostDefault | NicLink::User);
    if is_tuned(spec) && nic.model == NicModel::Virtio && has_tap && queues > 1 {
        xml.empty("driver", &[("queues", &queues.to_string())]);
    }
}
