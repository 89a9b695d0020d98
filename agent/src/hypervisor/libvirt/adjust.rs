//! Applies spec changes to a running guest: vCPU, disk and NIC hot-plug, disk resize, I/O limits,
//! CD media and memory ballooning.

mod media;
mod nics;
mod throttle;

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use novacron_protocol::vm::DiskBus;
use novacron_protocol::{ByteCount, LocalName};
use virt::domain::Domain;
use virt::error::Error;
use virt::sys;

use super::connection::Connection;
use super::{CallError, CallResult, backup, ownership, replaced};
use crate::disk::{DiskLocation, StorageResult, qemu_img};
use crate::hypervisor::domain_xml::{self, source};
use crate::hypervisor::{DiskKind, DomainDisk, DomainSpec};

/// Time allowed for the memory balloon to reach its target size. A guest without a balloon driver
/// always times out.
const BALLOON_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for a guest to release a disk. Some guests wait 5 s in case the unplug is
/// cancelled.
const DETACH_TIMEOUT: Duration = Duration::from_secs(15);
const GUEST_POLL: Duration = Duration::from_millis(100);

impl Connection {
    /// Applies the spec changes that a running guest supports. If other changes need a restart,
    /// returns an error that lists them.
    pub(super) fn adjust(&self, spec: &DomainSpec, bridge: Option<&LocalName>) -> CallResult<()> {
        let domain = self.domain(spec.vm)?;
        if !domain.is_active()? {
            return Ok(());
        }
        let mut deferred = Vec::new();
        let cpus_max = domain.max_vcpus()?;
        let exceeds_max = u64::from(spec.cpus.0) > cpus_max;
        deferred.extend(
            exceeds_max
                .then(|| format!("cpus: the guest was started with a maximum of {cpus_max}")),
        );
        let mut note = |field: &str, done: Result<(), Error>| {
            if let Err(error) = done {
                deferred.push(format!("{field}: {}", error.message()));
            }
        };
        let info = domain.info()?;
        if info.nr_virt_cpu != spec.cpus.0 && !exceeds_max {
            note("cpus", domain.set_vcpus_flags(spec.cpus.0, sys::VIR_DOMAIN_VCPU_LIVE).map(drop));
        }
        let xml = domain.xml_desc(0)?;
        match replaced::check(&xml, spec) {
            Ok(()) => {
                self.claim_disks(spec.vm, spec.epoch, &spec.locations())?;
                let adjusted = adjust_disks(&domain, &xml, spec, &mut note);
                let still_attached = self.record_writers(spec.vm).and(adjusted)?;
                deferred.extend(
                    still_attached
                        .then(|| "disks: the guest did not release a detached disk".to_owned()),
                );
            }
            Err(why) => deferred.push(format!("disks: {why}")),
        }
        deferred
            .extend(media::change(&domain, &xml, spec).iter().map(|why| format!("cdroms: {why}")));
        match nics::change(self, &domain, spec, bridge) {
            Ok(()) => {}
            Err(CallError::Refused(why)) => deferred.push(format!("networks: {why}")),
            Err(CallError::Libvirt(why)) => deferred.push(format!("networks: {}", why.message())),
            Err(error) => return Err(error),
        }
        if let Some(why) = adjust_memory(&domain, &xml, spec)? {
            deferred.push(format!("memory: {why}"));
        }
        match deferred.is_empty() {
            true => Ok(()),
            false => Err(CallError::Refused(deferred.join("; "))),
        }
    }
}

/// Plugs in the memory that the guest with the definition `xml` lacks, and sets its balloon. Returns the
/// reason if the guest does not reach the size of `spec`.
fn adjust_memory(domain: &Domain, xml: &str, spec: &DomainSpec) -> CallResult<Option<String>> {
    let kib = spec.memory.0.div_ceil(1 << 10);
    if configured_memory_kib(&domain.xml_desc(sys::VIR_DOMAIN_XML_INACTIVE)?) == Some(kib) {
        // This memory size is already configured, so do not wait for the balloon. On a guest
        // without a balloon driver, every such wait would time out.
        return Ok(None);
    }
    let max_kib = domain.info()?.max_mem;
    if kib > max_kib && !xml.contains("<maxMemory") {
        return Ok(Some(format!("the guest was started with {} MiB", max_kib >> 10)));
    }
    if kib > max_kib {
        let size = format!("<size unit='KiB'>{}</size>", kib - max_kib);
        let module = format!("<memory model='dimm'><target>{size}<node>0</node></target></memory>");
        let everywhere = sys::VIR_DOMAIN_AFFECT_LIVE | sys::VIR_DOMAIN_AFFECT_CONFIG;
        if let Err(error) = domain.attach_device_flags(&module, everywhere) {
            return Ok(Some(error.message().to_owned()));
        }
    }
    let everywhere = sys::VIR_DOMAIN_MEM_LIVE | sys::VIR_DOMAIN_MEM_CONFIG;
    if let Err(error) = domain.set_memory_flags(kib, everywhere) {
        return Ok(Some(error.message().to_owned()));
    }
    let deadline = Instant::now() + BALLOON_TIMEOUT;
    loop {
        let memory = domain.info()?.memory;
        if memory == kib {
            return Ok(None);
        }
        if Instant::now() > deadline {
            let stays = format!("the guest stays at {} MiB", memory >> 10);
            return Ok(Some(format!("{stays}: its balloon driver is missing or slow")));
        }
        thread::sleep(GUEST_POLL);
    }
}

/// Returns `currentMemory` from a domain's persistent XML, in KiB.
pub(super) fn configured_memory_kib(defined: &str) -> Option<u64> {
    let (_, rest) = defined.split_once("<currentMemory unit='KiB'>")?;
    rest.split_once('<')?.0.parse().ok()
}

/// Attaches, grows and detaches disks to match `spec`. Returns whether the guest failed to release
/// a disk.
fn adjust_disks(
    domain: &Domain,
    xml: &str,
    spec: &DomainSpec,
    note: &mut impl FnMut(&str, Result<(), Error>),
) -> CallResult<bool> {
    let live: Vec<&str> = disks(xml).collect();
    let own = || spec.disks.iter().filter(|disk| disk.kind == DiskKind::Writable);
    let attach = |xml: &str| domain.attach_device_flags(xml, sys::VIR_DOMAIN_AFFECT_LIVE).map(drop);
    let mut has_scsi = xml.contains("<controller type='scsi'");
    for disk in own() {
        // Name of this disk's field in the VM spec, used as the prefix of error messages.
        let field = &disk.name.as_ref().map_or("disk".to_owned(), |name| format!("disks: {name}"));
        match live.iter().find(|live| source::of_disk(live).as_ref() == Some(&disk.location)) {
            None => {
                // The disk may have been resized while the guest did not have it.
                if let Some(size) = disk.size.filter(|_| !disk.is_linked) {
                    let grown = match &disk.location {
                        DiskLocation::File(path) if !path.exists() => Ok(()),
                        DiskLocation::File(path) => qemu_img::grow(path, size),
                        DiskLocation::Native(native) => native.grow(size),
                    };
                    grown.map_err(|error| CallError::Refused(format!("{field}: {error}")))?;
                }
                if disk.bus == DiskBus::Scsi && !std::mem::replace(&mut has_scsi, true) {
                    // Attach a virtio-scsi controller explicitly, because libvirt's default SCSI
                    // controller cannot be plugged into a PCIe root port.
                    note(field, attach(&domain_xml::scsi_controller(spec, last_free_port(xml))));
                }
                // A guest with pending changes may still have another device at the disk's PCI
                // address. The disk then uses any free address until the next start.
                let anywhere = DomainDisk { pci_slot: None, ..disk.clone() };
                let device = domain_xml::disk(disk, spec);
                ownership::grant(domain, &device)?;
                let anywhere = domain_xml::disk(&anywhere, spec);
                note(
                    field,
                    attach(&device)
                        .or_else(|_| attach_anywhere(domain, xml, &anywhere, disk.pci_slot)),
                );
            }
            Some(live) => {
                let target = attribute(live, "target", "dev").unwrap_or_default();
                let limits_field = if disk.name.is_some() { field.as_str() } else { "root" };
                note(limits_field, throttle::set(domain, target, live, disk.limits));
                let Some(size) = disk.size else { continue };
                if domain.block_info(target, 0)?.capacity < size.0 {
                    let size = grow_device(&disk.location, size)
                        .map_err(|error| CallError::Refused(format!("{field}: {error}")))?;
                    let bytes = sys::VIR_DOMAIN_BLOCK_RESIZE_BYTES;
                    let resize = || domain.block_resize(target, size.0, bytes).map(drop);
                    let mut resized = resize();
                    if resized.as_ref().is_err_and(|it| it.message().contains("is inconsistent")) {
                        backup::remove_inconsistent_bitmaps(domain)?;
                        resized = resize();
                    }
                    note(field, resized);
                }
            }
        }
    }
    let mut detached = Vec::new();
    for disk in live {
        if let Some(location) = source::of_disk(disk).filter(|it| spec.detaching.contains(it)) {
            let requested = domain.detach_device_flags(disk, sys::VIR_DOMAIN_AFFECT_LIVE);
            detached.extend(requested.is_ok().then_some(location));
            note("disks", requested.map(drop));
        }
    }
    Ok(!await_detached(domain, &detached)?)
}

/// Grows `disk` to at least `size` if it is a block device, which QEMU cannot do. Returns the size that
/// QEMU must be told.
pub(super) fn grow_device(disk: &DiskLocation, size: ByteCount) -> StorageResult<ByteCount> {
    match disk.native().filter(|_| disk.device().is_some()) {
        Some(device) => device.grow(size).and_then(|()| device.size()).map(|it| it.max(size)),
        None => Ok(size),
    }
}

/// Plugs a `device` without an address into a free root port, or else into the bridge.
fn attach_anywhere(
    domain: &Domain,
    xml: &str,
    device: &str,
    pci_slot: Option<u8>,
) -> Result<(), Error> {
    let attach =
        |device: &str| domain.attach_device_flags(device, sys::VIR_DOMAIN_AFFECT_LIVE).map(drop);
    attach(device)
        .or_else(|error| attach(&domain_xml::on_bridge(device, pci_slot, xml).ok_or(error)?))
}

/// Returns the highest empty PCIe root port in the live domain `xml`. Disks fill the lowest first.
fn last_free_port(xml: &str) -> Option<u8> {
    (1..=u8::MAX).rev().find(|port| {
        xml.contains(&format!("index='{port}' model='pcie-root-port'"))
            && !xml.contains(&format!("bus='{port:#04x}'"))
    })
}

/// Waits for the guest to release the disks at `locations`. Returns `false` on timeout.
fn await_detached(domain: &Domain, locations: &[DiskLocation]) -> CallResult<bool> {
    let deadline = Instant::now() + DETACH_TIMEOUT;
    while !locations.is_empty() {
        let xml = domain.xml_desc(0)?;
        if !disks(&xml).filter_map(source::of_disk).any(|it| locations.contains(&it)) {
            break;
        }
        if Instant::now() > deadline {
            return Ok(false);
        }
        thread::sleep(GUEST_POLL);
    }
    Ok(true)
}

/// Compares the running guest's writable disks (in `xml`) with the disks in the VM's spec
/// (`wanted`). Returns a description of the mismatch, if any. A migration would lose a disk that
/// appears in only one of the two.
pub(super) fn difference(xml: &str, wanted: &[DomainDisk]) -> Option<&'static str> {
    let writable = disks(xml).filter(|disk| !disk.contains("<readonly/>"));
    let live: BTreeSet<_> = writable.filter_map(source::of_disk).collect();
    let own = wanted.iter().filter(|disk| disk.kind == DiskKind::Writable);
    let own: Vec<_> = own.map(|disk| &disk.location).collect();
    if own.iter().any(|location| !live.contains(*location)) {
        return Some("a disk was attached but needs a VM restart to take effect");
    }
    (live.len() > own.len()).then_some(
        "the guest still uses a disk that was detached, or one attached outside NovaCron",
    )
}

/// Returns each `disk` element of domain XML formatted by libvirt.
pub(super) fn disks(xml: &str) -> impl Iterator<Item = &str> {
    const END: &str = "</disk>";
    xml.match_indices("<disk ").filter_map(|(at, _)| {
        let end = xml[at..].find(END)? + END.len();
        Some(&xml[at..at + end])
    })
}

/// Returns an attribute of the first `tag` element, without unescaping it.
pub(super) fn attribute<'a>(xml: &'a str, tag: &str, name: &str) -> Option<&'a str> {
    let (_, element) = xml.split_once(&format!("<{tag} "))?;
    let (element, _) = element.split_once('>')?;
    let (_, value) = element.split_once(&format!("{name}='"))?;
    value.split_once('\'').map(|(value, _)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_are_parsed_with_source_and_target() {
        let xml = "<devices>\n<disk type='file' device='disk'>\n<driver name='qemu'/>\n\
                   <source file='/a&apos;b' index='1'/>\n<target dev='vda' bus='virtio'/>\n</disk>\n\
                   <disk type='file' device='cdrom'><target dev='sda'/><readonly/></disk></devices>";
        let found: Vec<_> = disks(xml)
            .map(|disk| (attribute(disk, "source", "file"), attribute(disk, "target", "dev")))
            .collect();
        assert_eq!(found, [(Some("/a&apos;b"), Some("vda")), (None, Some("sda"))]);
        let wanted =
            ["/a'b", "/logs"].map(|path| DomainDisk::writable(DiskLocation::File(path.into())));
        assert_eq!(difference(xml, &wanted[..1]), None);
        assert!(difference(xml, &wanted).unwrap().contains("was attached"));
        assert!(difference(xml, &[]).unwrap().contains("was detached"));
    }
}
