//! Gives a guest that runs what its spec has by now, as far as it takes that without a restart.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use novacron_protocol::vm::DiskBus;
use virt::domain::Domain;
use virt::error::Error;
use virt::sys;

use super::CallError;
use super::connection::Connection;
use super::replaced;
use crate::hypervisor::domain_xml::{self, DeviceNames};
use crate::hypervisor::xml::escape;
use crate::hypervisor::{DiskKind, DomainDisk, DomainSpec};

/// How long a guest may take to hand memory over. One that has no driver for it never does.
const BALLOON_PATIENCE: Duration = Duration::from_secs(5);
/// The same for a disk that is detached: some guests wait 5 s for somebody who thinks better of it.
const DETACH_PATIENCE: Duration = Duration::from_secs(15);
const GUEST_POLL: Duration = Duration::from_millis(100);

impl Connection {
    /// Refuses with all that has to wait for the next start; the rest is done.
    pub(super) fn adjust(&self, spec: &DomainSpec) -> Result<(), CallError> {
        let domain = self.domain(spec.vm)?;
        if !domain.is_active()? {
            return Ok(());
        }
        let mut waits = Vec::new();
        let cpus_max = domain.max_vcpus()?;
        let has_grown_out = u64::from(spec.cpus.0) > cpus_max;
        waits.extend(has_grown_out.then(|| format!("cpus: it was started for {cpus_max} at most")));
        let mut note = |what: &str, done: Result<(), Error>| {
            if let Err(error) = done {
                waits.push(format!("{what}: {}", error.message()));
            }
        };
        let info = domain.info()?;
        if info.nr_virt_cpu != spec.cpus.0 && !has_grown_out {
            note("cpus", domain.set_vcpus_flags(spec.cpus.0, sys::VIR_DOMAIN_VCPU_LIVE).map(drop));
        }
        let xml = domain.xml_desc(0)?;
        match replaced::check(&xml, spec) {
            Ok(()) => {
                let held = adjust_disks(&domain, &xml, spec, &mut note)?;
                waits.extend(held.then(|| "disks: the guest does not let go of one".to_owned()));
            }
            Err(why) => waits.push(format!("disks: {why}")),
        }
        if let Some(why) = adjust_memory(&domain, spec.memory.0.div_ceil(1 << 10))? {
            waits.push(format!("memory: {why}"));
        }
        match waits.is_empty() {
            true => Ok(()),
            false => Err(CallError::Refused(waits.join("; "))),
        }
    }
}

/// Lets the guest's balloon in or out. Says why the guest does not have `kib` of memory then, if it has not.
fn adjust_memory(domain: &Domain, kib: u64) -> Result<Option<String>, CallError> {
    if asked_memory(&domain.xml_desc(sys::VIR_DOMAIN_XML_INACTIVE)?) == Some(kib) {
        // A guest that has not obeyed by now has no driver for it, and is not waited for with every other change.
        return Ok(None);
    }
    let most = domain.info()?.max_mem;
    if kib > most {
        return Ok(Some(format!("the guest was started with {} MiB", most >> 10)));
    }
    let everywhere = sys::VIR_DOMAIN_MEM_LIVE | sys::VIR_DOMAIN_MEM_CONFIG;
    if let Err(error) = domain.set_memory_flags(kib, everywhere) {
        return Ok(Some(error.message().to_owned()));
    }
    let deadline = Instant::now() + BALLOON_PATIENCE;
    loop {
        let memory = domain.info()?.memory;
        if memory == kib {
            return Ok(None);
        }
        if Instant::now() > deadline {
            let stays = format!("the guest stays at {} MiB", memory >> 10);
            return Ok(Some(format!("{stays}: it has no balloon driver, or is slow")));
        }
        thread::sleep(GUEST_POLL);
    }
}

/// The memory, in KiB, that a domain was last told to have.
pub(super) fn asked_memory(defined: &str) -> Option<u64> {
    let (_, rest) = defined.split_once("<currentMemory unit='KiB'>")?;
    rest.split_once('<')?.0.parse().ok()
}

/// Attaches disks that are new, grows those that should be larger, and detaches those that should leave. Says
/// whether the guest holds on to something.
fn adjust_disks(
    domain: &Domain,
    xml: &str,
    spec: &DomainSpec,
    note: &mut impl FnMut(&str, Result<(), Error>),
) -> Result<bool, CallError> {
    let live: Vec<&str> = disks(xml).collect();
    let mut names =
        DeviceNames::without(live.iter().filter_map(|disk| attribute(disk, "target", "dev")));
    let own = || spec.disks.iter().filter(|disk| disk.kind == DiskKind::Own);
    let attach = |xml: &str| domain.attach_device_flags(xml, sys::VIR_DOMAIN_AFFECT_LIVE).map(drop);
    let mut has_scsi = xml.contains("<controller type='scsi'");
    for disk in own() {
        let path = disk.path.to_string_lossy();
        // By the field of the spec that it is in.
        let what = &disk.name.as_ref().map_or("disk".to_owned(), |name| format!("disks: {name}"));
        match live.iter().find(|live| attribute(live, "source", "file") == Some(&escape(&path))) {
            None => {
                if disk.bus == DiskBus::Scsi && !std::mem::replace(&mut has_scsi, true) {
                    // By itself libvirt would add one that fits no free port.
                    note(what, attach(&domain_xml::scsi_controller()));
                }
                note(what, attach(&domain_xml::disk(disk, spec, &mut names)));
            }
            Some(_) => {
                let Some(size) = disk.size else { continue };
                if domain.block_info(&path, 0)?.capacity < size.0 {
                    let bytes = sys::VIR_DOMAIN_BLOCK_RESIZE_BYTES;
                    note(what, domain.block_resize(&path, size.0, bytes).map(drop));
                }
            }
        }
    }
    let mut detached = Vec::new();
    for disk in live {
        let path = attribute(disk, "source", "file").unwrap_or_default();
        if spec.leaving.iter().any(|own| escape(&own.to_string_lossy()) == path) {
            let asked = domain.detach_device_flags(disk, sys::VIR_DOMAIN_AFFECT_LIVE);
            detached.extend(asked.is_ok().then_some(path));
            note("disks", asked.map(drop));
        }
    }
    Ok(!are_gone(domain, &detached)?)
}

/// Waits until the guest has let go of the disks at `paths`, if it does.
fn are_gone(domain: &Domain, paths: &[&str]) -> Result<bool, CallError> {
    let deadline = Instant::now() + DETACH_PATIENCE;
    while !paths.is_empty() {
        let xml = domain.xml_desc(0)?;
        let is_there =
            |path: &&str| disks(&xml).any(|it| attribute(it, "source", "file") == Some(path));
        if !paths.iter().any(is_there) {
            break;
        }
        if Instant::now() > deadline {
            return Ok(false);
        }
        thread::sleep(GUEST_POLL);
    }
    Ok(true)
}

/// Why a guest with the disks in `xml` cannot be sent as one with those in `wanted`: what one of them lacks would
/// be lost.
pub(super) fn difference(xml: &str, wanted: &[DomainDisk]) -> Option<&'static str> {
    let writable = disks(xml).filter(|disk| !disk.contains("<readonly/>"));
    let live: BTreeSet<_> = writable.filter_map(|disk| attribute(disk, "source", "file")).collect();
    let own = wanted.iter().filter(|disk| disk.kind == DiskKind::Own);
    let own: Vec<_> = own.map(|disk| escape(&disk.path.to_string_lossy())).collect();
    if own.iter().any(|path| !live.contains(path.as_str())) {
        return Some("its guest gets a disk that was attached at its next start only");
    }
    (live.len() > own.len())
        .then_some("its guest has a disk that was detached, or that somebody else attached")
}

/// Each `disk` element of a domain's XML, as libvirt writes it.
pub(super) fn disks(xml: &str) -> impl Iterator<Item = &str> {
    const END: &str = "</disk>";
    xml.match_indices("<disk ").filter_map(|(at, _)| {
        let end = xml[at..].find(END)? + END.len();
        Some(&xml[at..at + end])
    })
}

/// An attribute of the first element `tag`, still escaped.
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
    fn disks_are_found_with_what_they_stand_on() {
        let xml = "<devices>\n<disk type='file' device='disk'>\n<driver name='qemu'/>\n\
                   <source file='/a&apos;b' index='1'/>\n<target dev='vda' bus='virtio'/>\n</disk>\n\
                   <disk type='file' device='cdrom'><target dev='sda'/><readonly/></disk></devices>";
        let found: Vec<_> = disks(xml)
            .map(|disk| (attribute(disk, "source", "file"), attribute(disk, "target", "dev")))
            .collect();
        assert_eq!(found, [(Some("/a&apos;b"), Some("vda")), (None, Some("sda"))]);
        let wanted = ["/a'b", "/logs"].map(|path| DomainDisk::own(path.into()));
        assert_eq!(difference(xml, &wanted[..1]), None);
        assert!(difference(xml, &wanted).unwrap().contains("was attached"));
        assert!(difference(xml, &[]).unwrap().contains("was detached"));
    }
}
