//! Snapshots of a domain, kept inside its qcow2 disks.

use std::path::Path;

use novacron_protocol::vm::Snapshot;
use novacron_protocol::{Generation, Timestamp, VmId};
use roxmltree::{Document, Node};
use virt::domain::Domain;
use virt::domain_snapshot::DomainSnapshot;
use virt::error::ErrorNumber;
use virt::sys;

use super::CallError;
use super::adjust::{asked_memory, attribute, disks};
use super::connection::Connection;
use super::qemu::Qemu;
use crate::copier::free_in;
use crate::hypervisor::domain_xml::{NAMESPACE, REVISION};
use crate::images::overlay;

/// A file system that has less left is full.
const FULL_BYTES: u64 = 1 << 20;

impl Connection {
    pub(super) fn snapshots(&self, vm: VmId) -> Result<Vec<Snapshot>, CallError> {
        let mut snapshots = Vec::new();
        for snapshot in self.domain(vm)?.list_all_snapshots(0)? {
            let xml = snapshot.xml_desc(0)?;
            let taken_at_s: u64 = leaf(&xml, "creationTime").parse().unwrap_or_default();
            snapshots.push(Snapshot {
                name: snapshot.name()?,
                taken_at: Timestamp(taken_at_s.saturating_mul(1000)),
                state: leaf(&xml, "state").to_owned(),
            });
        }
        snapshots.sort_by_key(|snapshot| snapshot.taken_at);
        Ok(snapshots)
    }

    pub(super) fn take_snapshot(&self, vm: VmId, xml: &str) -> Result<(), CallError> {
        let (domain, name) = (self.domain(vm)?, leaf(xml, "name"));
        if find(&domain, name).is_ok() {
            return Err(CallError::Refused(format!("there is a snapshot {name} already")));
        }
        // libvirt would take it; but to revert it has QEMU load the guest before it has plugged those in.
        if domain.is_active()? && domain.xml_desc(0)?.contains("enabled='yes' hotpluggable='yes'") {
            let why = "it has got CPUs while it ran, and could not be reverted to that; restart or stop it first";
            return Err(CallError::Refused(why.to_owned()));
        }
        let Err(error) = domain.create_snapshot_xml(xml, 0) else { return Ok(()) };
        // QEMU speaks of an I/O error then.
        let xml = domain.xml_desc(0)?;
        let mut files = disks(&xml).filter_map(|disk| attribute(disk, "source", "file"));
        match files.find(|file| free_in(Path::new(file)).is_ok_and(|free| free < FULL_BYTES)) {
            Some(file) => {
                Err(CallError::Refused(format!("no room is left for {file}: {}", error.message())))
            }
            None => Err(error.into()),
        }
    }

    pub(super) fn revert(&self, vm: VmId, name: &str) -> Result<Generation, CallError> {
        let domain = self.domain(vm)?;
        let snapshot = find(&domain, name)?;
        // libvirt would end the guest and revert some of its disks before it finds out.
        let is_gone = |file: &String| overlay::lacks_snapshot(Path::new(file), name);
        if let Some(file) = files_of(&snapshot.xml_desc(0)?).into_iter().find(is_gone) {
            let why = format!("a part of it is in a disk that was detached since: {file}");
            return Err(CallError::Refused(why));
        }
        snapshot.revert(0)?;
        if domain.is_active()? {
            // libvirt leaves a guest as much memory as it had at that moment, when some may have been on its way out.
            let defined = domain.xml_desc(sys::VIR_DOMAIN_XML_INACTIVE)?;
            let asked = asked_memory(&defined)
                .map(|kib| domain.set_memory_flags(kib, sys::VIR_DOMAIN_MEM_LIVE));
            if let Some(Err(error)) = asked {
                tracing::debug!(%vm, %error, "a guest keeps the memory that it had");
            }
        }
        // None is in what was a domain before it was a VM.
        let revision = leaf(&domain.xml_desc(0)?, REVISION).parse().unwrap_or_default();
        Ok(Generation(revision))
    }

    /// Replaces our mark on a domain that is on.
    pub(super) fn note_revision(&self, vm: VmId, revision: Generation) -> Result<(), CallError> {
        // libvirt puts all of it into the namespace.
        let mark = format!("<vm><id>{vm}</id><revision>{revision}</revision></vm>");
        let kind = sys::VIR_DOMAIN_METADATA_ELEMENT as i32;
        let (key, uri) = (Some("novacron"), Some(NAMESPACE));
        let live = sys::VIR_DOMAIN_AFFECT_LIVE;
        Ok(self.domain(vm)?.set_metadata(kind, Some(&mark), key, uri, live)?)
    }

    pub(super) fn delete_snapshot(&self, vm: VmId, name: &str) -> Result<(), CallError> {
        let domain = self.domain(vm)?;
        let snapshot = find(&domain, name)?;
        match snapshot.delete(0) {
            // libvirt looks for its disks by their devices' names, which are others once disks have come or gone.
            Err(error)
                if error.code() == ErrorNumber::OperationUnsupported.into()
                    && domain.is_active()? =>
            {
                Qemu(&domain).delete_snapshot(name)?;
                Ok(snapshot.delete(sys::VIR_DOMAIN_SNAPSHOT_DELETE_METADATA_ONLY)?)
            }
            deleted => Ok(deleted?),
        }
    }
}

/// The files that a snapshot described by `xml` is kept in.
fn files_of(xml: &str) -> Vec<String> {
    let Ok(document) = Document::parse(xml) else { return Vec::new() };
    let is_real =
        |it: &Node<'_, '_>| it.has_tag_name("domain") && it.attribute("type") != Some("test");
    let then = document.root_element().children().filter(is_real).flat_map(|it| it.descendants());
    let is_written = |disk: &Node<'_, '_>| !disk.children().any(|it| it.has_tag_name("readonly"));
    let parts =
        then.filter(|it| it.has_tag_name("disk")).filter(is_written).flat_map(|it| it.children());
    let sources = parts.filter(|it| it.has_tag_name("source"));
    sources.filter_map(|it| it.attribute("file")).map(str::to_owned).collect()
}

fn find(domain: &Domain, name: &str) -> Result<DomainSnapshot, CallError> {
    match Domain::lookup_snapshot_by_name(domain, name, 0) {
        Err(error) if error.code() == ErrorNumber::NoDomainSnapshot.into() => {
            Err(CallError::Refused(format!("there is no snapshot {name}")))
        }
        other => Ok(other?),
    }
}

/// The text of the first element `tag`, as libvirt writes elements without attributes.
fn leaf<'a>(xml: &'a str, tag: &str) -> &'a str {
    let text = xml.split_once(&format!("<{tag}>")).map_or("", |(_, rest)| rest);
    text.split_once('<').map_or("", |(text, _)| text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_an_element_is_found() {
        let xml = "<domainsnapshot>\n  <name>a</name>\n  <state>running</state>\n</domainsnapshot>";
        assert_eq!((leaf(xml, "state"), leaf(xml, "creationTime")), ("running", ""));
    }

    #[test]
    fn a_snapshot_is_in_the_disks_that_its_guest_wrote_to() {
        let disk = |file: &str, more: &str| format!("<disk><source file='{file}'/>{more}</disk>");
        let own = disk("/a&amp;b", "<backingStore><source file='/image'/></backingStore>");
        let (seed, earlier) = (disk("/seed", "<readonly/>"), disk("/earlier", ""));
        let xml = format!(
            "<domainsnapshot><domain type='kvm'><devices>{own}{seed}</devices></domain>\
             <inactiveDomain><devices>{earlier}</devices></inactiveDomain></domainsnapshot>"
        );
        assert_eq!(files_of(&xml), ["/a&b"]);
    }
}
