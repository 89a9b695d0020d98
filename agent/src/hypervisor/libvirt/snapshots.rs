//! Snapshots of a domain, kept inside its qcow2 disks and native disks.

mod bitmaps;
mod disk_only;

use std::collections::BTreeMap;
use std::iter::successors;
use std::path::{Path, PathBuf};

use novacron_protocol::vm::VmSnapshot;
use novacron_protocol::{Generation, Timestamp, VmId};
use roxmltree::{Document, Node};
use virt::domain::Domain;
use virt::domain_snapshot::DomainSnapshot;
use virt::error::ErrorNumber;
use virt::sys;

use super::adjust::{attribute, configured_memory_kib, disks};
use super::connection::Connection;
use super::copy::CopyPauses;
use super::{CallError, CallResult, network};
use crate::disk::{DiskLocation, free_in};
use crate::hypervisor::domain_xml::{NAMESPACE, REVISION, host_devices, source};
use crate::hypervisor::migrations::SnapshotMetadata;
use crate::hypervisor::xml::element;
use crate::hypervisor::{DomainDisk, DomainSpec};

/// A file system with less free space than this counts as full.
const FULL_BYTES: u64 = 1 << 20;
/// Text that identifies a hot-plugged vCPU in domain XML. Reverting to a snapshot with such a vCPU
/// crashes QEMU, because libvirt loads the saved state before it adds the vCPU.
const PLUGGED_CPU: &str = "enabled='yes' hotpluggable='yes'";
/// Text that identifies UEFI firmware in a live domain's XML.
const PFLASH: &str = "type='pflash'";

impl Connection {
    pub(super) fn snapshots(&self, vm: VmId) -> CallResult<Vec<VmSnapshot>> {
        let (mut snapshots, mut parents) = (Vec::new(), BTreeMap::new());
        // libvirt's topological order fails while a snapshot is being taken
        // (findings/libvirt-topological-snapshot-list.sh).
        for snapshot in self.domain(vm)?.list_all_snapshots(0)? {
            let (name, xml) = (snapshot.name()?, snapshot.xml_desc(0)?);
            if let Some((_, parent)) = xml.split_once("<parent>") {
                parents.insert(name.clone(), leaf(parent, "name").to_owned());
            }
            snapshots.push(summary(name, &xml));
        }
        // libvirt records whole seconds. Within one second, a parent is older than its children.
        snapshots.sort_by_cached_key(|snapshot| {
            let ancestors = successors(parents.get(&snapshot.name), |name| parents.get(*name));
            (snapshot.taken_at, ancestors.take(parents.len()).count())
        });
        Ok(snapshots)
    }

    pub(super) fn export_snapshots(&self, vm: VmId) -> CallResult<Vec<SnapshotMetadata>> {
        let all = self.domain(vm)?.list_all_snapshots(sys::VIR_DOMAIN_SNAPSHOT_LIST_TOPOLOGICAL)?;
        let export = |snapshot: DomainSnapshot| -> CallResult<SnapshotMetadata> {
            let xml = snapshot.xml_desc(sys::VIR_DOMAIN_SNAPSHOT_XML_SECURE)?;
            let is_current = snapshot.is_current(0)?;
            Ok(SnapshotMetadata { summary: summary(snapshot.name()?, &xml), xml, is_current })
        };
        all.into_iter().map(export).collect()
    }

    pub(super) fn undefine_snapshots(&self, vm: VmId) -> CallResult<()> {
        let all = self.domain(vm)?.list_all_snapshots(sys::VIR_DOMAIN_SNAPSHOT_LIST_TOPOLOGICAL)?;
        for snapshot in all.iter().rev() {
            snapshot.delete(sys::VIR_DOMAIN_SNAPSHOT_DELETE_METADATA_ONLY)?;
        }
        Ok(())
    }

    pub(super) fn redefine_snapshots(&self, vm: VmId, all: &[SnapshotMetadata]) -> CallResult<()> {
        let domain = self.domain(vm)?;
        for SnapshotMetadata { xml, is_current, .. } in all {
            let current = if *is_current { sys::VIR_DOMAIN_SNAPSHOT_CREATE_CURRENT } else { 0 };
            domain.create_snapshot_xml(xml, sys::VIR_DOMAIN_SNAPSHOT_CREATE_REDEFINE | current)?;
        }
        Ok(())
    }

    pub(super) fn take_snapshot(&self, vm: VmId, xml: &str, pauses: &CopyPauses) -> CallResult<()> {
        let (domain, name) = (self.domain(vm)?, leaf(xml, "name"));
        if find(&domain, name).is_ok() {
            return Err(CallError::Refused(format!("snapshot {name} already exists")));
        }
        let now = domain.xml_desc(0)?;
        if !host_devices::drives(&Document::parse(&now)?).is_empty() {
            let why = "a snapshot cannot include the host's drive that the VM has";
            return Err(CallError::Refused(why.to_owned()));
        }
        // A revert would resume the guest with devices that may no longer be the VM's.
        if domain.is_active()? && host_devices::are_in(&now) {
            let why = "a running VM with host devices cannot have a snapshot taken; stop it first";
            return Err(CallError::Refused(why.to_owned()));
        }
        let own = || disks(&now).filter(|disk| !disk.contains("<readonly/>"));
        let locations: Vec<DiskLocation> = own().filter_map(source::of_disk).collect();
        let has_memory = domain.is_active()? && !now.contains(PFLASH) && !has_native(&locations);
        if has_memory && now.contains(PLUGGED_CPU) {
            let why = "a snapshot of a guest with hot-plugged CPUs cannot be reverted; \
                       restart or stop the VM first";
            return Err(CallError::Refused(why.to_owned()));
        }
        // Check this before any file is opened as qcow2, because the guest controls a raw file.
        let mut own_files =
            own().filter(|disk| source::of_disk(disk).is_none_or(|it| it.file().is_some()));
        if let Some(raw) = own_files.find(|disk| attribute(disk, "driver", "type") == Some("raw")) {
            let disk = attribute(raw, "target", "dev").unwrap_or_default();
            let why = format!("disk {disk} is raw; migrate or clone the VM to convert it to qcow2");
            return Err(CallError::Refused(why));
        }
        // A disk file can still contain a deleted snapshot, if the disk was detached at the time of
        // the deletion. Do not let a new snapshot reuse that name, because a later revert would
        // restore the old snapshot instead.
        if let Some(file) = locations.iter().find(|it| it.has_snapshot(name) == Some(true)) {
            let why = format!("{file} still contains an old snapshot {name}; choose another name");
            return Err(CallError::Refused(why));
        }
        if has_native(&locations) {
            return disk_only::take((vm, &domain), name, &locations, pauses);
        }
        let create = || domain.create_snapshot_xml(xml, 0).map(drop);
        let mut created = create();
        // libvirt 9.0 refuses to snapshot a shut-off domain that has checkpoints.
        if created.as_ref().is_err_and(|error| error.message().contains("checkpoint"))
            && bitmaps::has_checkpoints(&domain)
        {
            bitmaps::remove_all(&domain, &qcow2_files(&now)?)?;
            created = create();
        }
        let Err(error) = created else { return Ok(()) };
        if error.code() == ErrorNumber::OperationUnsupported.into()
            && error.message().contains("pflash")
        {
            return qcow2_files(&now)
                .and_then(|_| disk_only::take((vm, &domain), name, &locations, pauses));
        }
        // QEMU reports a full disk only as a generic I/O error.
        let is_full = |file: &Path| free_in(file).is_ok_and(|free| free < FULL_BYTES);
        match locations.iter().find(|disk| disk.file().is_some_and(is_full)) {
            Some(file) => Err(CallError::Refused(format!(
                "no disk space is left for {file}: {}",
                error.message()
            ))),
            None => Err(error.into()),
        }
    }

    pub(super) fn revert(&self, spec: &DomainSpec, name: &str) -> CallResult<Generation> {
        let vm = spec.vm;
        let domain = self.domain(vm)?;
        let snapshot = find(&domain, name)?;
        let xml = snapshot.xml_desc(0)?;
        if xml.contains(PLUGGED_CPU) && leaf(&xml, "state") != "shutoff" {
            let why = "QEMU cannot revert to a snapshot taken with hot-plugged CPUs";
            return Err(CallError::Refused(why.to_owned()));
        }
        // The guest would resume on CPUs and hugepages that may belong to another VM by now.
        let resumes = leaf(&xml, "state") != "shutoff" && xml.contains(REVISION);
        if resumes && !spec.binding.matches_snapshot(&xml) {
            let why = "the VM's pinned CPUs, NUMA nodes or hugepages changed since the snapshot";
            return Err(CallError::Refused(why.to_owned()));
        }
        if leaf(&xml, "state") != "shutoff" {
            self.check_attachments(&xml)?;
        }
        // Check that every disk still contains the snapshot. libvirt would notice a missing one
        // only after it has stopped the guest and reverted some of the disks.
        let saved = disks_of(&xml);
        if let Some(file) = saved.iter().find(|disk| was_detached(disk, name, &spec.disks)) {
            let why = format!(
                "part of the snapshot is in a disk that was lost or detached since: {file}"
            );
            return Err(CallError::Refused(why));
        }
        // If a disk has a dirty bitmap, libvirt 9.0 and 11.3 stop the guest, revert some of the
        // disks and then fail.
        let files: Vec<PathBuf> =
            saved.iter().filter_map(DiskLocation::file).map(PathBuf::from).collect();
        if !files.is_empty() {
            bitmaps::remove_all(&domain, &files)?;
        }
        if has_native(&saved) {
            // A degraded LVM pool would refuse only after other disks have been reverted.
            disk_only::prepare(&saved)?;
            self.claim_disks(vm, spec.epoch, &spec.locations())?;
            self.destroy(vm)?;
            disk_only::revert(name, &saved)?;
            return Ok(Generation(leaf(&xml, REVISION).parse().unwrap_or_default()));
        }
        // A guest gets a new generation id only in a new QEMU process, which libvirt must be told to
        // start.
        let has_genid = xml.contains("<genid") || domain.xml_desc(0)?.contains("<genid");
        snapshot.revert(if has_genid { sys::VIR_DOMAIN_SNAPSHOT_REVERT_FORCE } else { 0 })?;
        if domain.is_active()? {
            // Reapply the balloon target, because the snapshot may have caught the balloon in
            // mid-change.
            let defined = domain.xml_desc(sys::VIR_DOMAIN_XML_INACTIVE)?;
            let result = configured_memory_kib(&defined)
                .map(|kib| domain.set_memory_flags(kib, sys::VIR_DOMAIN_MEM_LIVE));
            if let Some(Err(error)) = result {
                tracing::debug!(%vm, %error, "cannot restore the balloon target after a revert");
            }
        }
        // A snapshot taken before NovaCron adopted the domain has no spec revision in its metadata,
        // so use 0.
        let revision = leaf(&domain.xml_desc(0)?, REVISION).parse().unwrap_or_default();
        Ok(Generation(revision))
    }

    /// Fails unless this host has the bridges, libvirt networks and CDs with which the guest in the
    /// snapshot `xml` resumes. libvirt would notice only after it has killed the running guest.
    fn check_attachments(&self, xml: &str) -> CallResult<()> {
        let Ok(document) = Document::parse(xml) else { return Ok(()) };
        let is_real =
            |it: &Node<'_, '_>| it.has_tag_name("domain") && it.attribute("type") != Some("test");
        let devices =
            document.root_element().children().filter(is_real).flat_map(|it| it.descendants());
        for device in devices {
            let source = |attribute: &str| element(device, "source")?.attribute(attribute);
            let missing = match (device.attribute("device"), source("network"), source("bridge")) {
                (Some("cdrom"), ..) => source("file")
                    .filter(|file| !Path::new(file).exists())
                    .map(|_| "a CD".to_owned()),
                (_, Some(name), _) => {
                    (!self.activate_network(name)?).then(|| format!("the libvirt network {name}"))
                }
                (_, _, Some(name)) => {
                    (!network::has_interface(name)).then(|| format!("the bridge {name}"))
                }
                _ => None,
            };
            if let Some(part) = missing {
                return Err(CallError::Refused(format!(
                    "the guest had {part} at the time of the snapshot that this host now lacks; give the VM that network or CD again first"
                )));
            }
        }
        Ok(())
    }

    /// Updates the VM's spec revision in an active domain's live metadata.
    pub(super) fn record_revision(&self, vm: VmId, revision: Generation) -> CallResult<()> {
        // Omit the `novacron:` namespace prefix here, because libvirt adds it to every element.
        let mark = format!("<vm><id>{vm}</id><revision>{revision}</revision></vm>");
        let kind = sys::VIR_DOMAIN_METADATA_ELEMENT as i32;
        let (key, uri) = (Some("novacron"), Some(NAMESPACE));
        let live = sys::VIR_DOMAIN_AFFECT_LIVE;
        Ok(self.domain(vm)?.set_metadata(kind, Some(&mark), key, uri, live)?)
    }

    pub(super) fn delete_snapshot(&self, vm: VmId, name: &str) -> CallResult<()> {
        let domain = self.domain(vm)?;
        let snapshot = find(&domain, name)?;
        // libvirt 9.0 deletes the snapshot but reports an error, if the stored definition in a
        // child snapshot lacks one of its disks.
        let delete = |flags| match snapshot.delete(flags) {
            Err(_) if matches!(find(&domain, name), Err(CallError::Refused(_))) => Ok(()),
            deleted => deleted.map_err(CallError::from),
        };
        let saved = disks_of(&snapshot.xml_desc(0)?);
        if saved.is_empty() || !(domain.is_active()? || has_native(&saved)) {
            return delete(0);
        }
        // Delete a running domain's snapshot through QEMU. libvirt 9.0 fails after disks were
        // attached or detached. With UEFI, it reports success but leaves the data in the disks.
        disk_only::delete(&domain, name, &saved)?;
        delete(sys::VIR_DOMAIN_SNAPSHOT_DELETE_METADATA_ONLY)
    }
}

/// Whether the disk that was at `file` when `snapshot` was taken has left the VM. An adopted disk
/// keeps its path when it is detached, and may now hold the data of another VM.
fn was_detached(file: &DiskLocation, snapshot: &str, attached: &[DomainDisk]) -> bool {
    attached.iter().all(|disk| disk.location != *file) || file.has_snapshot(snapshot) == Some(false)
}

fn has_native(disks: &[DiskLocation]) -> bool {
    disks.iter().any(|disk| disk.native().is_some())
}

/// Returns the writable disks in a domain's `xml`. Fails unless all of them are qcow2 files.
fn qcow2_files(xml: &str) -> CallResult<Vec<PathBuf>> {
    let file = |disk: &str| {
        let document = Document::parse(disk).ok()?;
        let path = element(document.root_element(), "source")?.attribute("file")?;
        (attribute(disk, "driver", "type") == Some("qcow2")).then(|| PathBuf::from(path))
    };
    let files: Option<_> =
        disks(xml).filter(|disk| !disk.contains("<readonly/>")).map(file).collect();
    files.ok_or_else(|| CallError::Refused("snapshots need qcow2 disk files".to_owned()))
}

fn summary(name: String, xml: &str) -> VmSnapshot {
    let taken_at_s: u64 = leaf(xml, "creationTime").parse().unwrap_or_default();
    let taken_at = Timestamp(taken_at_s.saturating_mul(1000));
    VmSnapshot { name, taken_at, state: leaf(xml, "state").to_owned() }
}

/// Returns the disks that contain the internal snapshot described by `xml`.
fn disks_of(xml: &str) -> Vec<DiskLocation> {
    let Ok(document) = Document::parse(xml) else { return Vec::new() };
    let of = |disk, tag, attribute: &str| element(disk, tag)?.attribute(attribute);
    let inside = document.descendants().filter(|it| it.attribute("snapshot") == Some("internal"));
    let devices: Vec<&str> = inside.filter_map(|it| it.attribute("name")).collect();
    let is_real =
        |it: &Node<'_, '_>| it.has_tag_name("domain") && it.attribute("type") != Some("test");
    let then = document.root_element().children().filter(is_real).flat_map(|it| it.descendants());
    let kept = then.filter(|it| of(*it, "target", "dev").is_some_and(|dev| devices.contains(&dev)));
    kept.filter_map(source::of_node).collect()
}

fn find(domain: &Domain, name: &str) -> CallResult<DomainSnapshot> {
    match Domain::lookup_snapshot_by_name(domain, name, 0) {
        Err(error) if error.code() == ErrorNumber::NoDomainSnapshot.into() => {
            Err(CallError::Refused(format!("there is no snapshot {name}")))
        }
        other => Ok(other?),
    }
}

/// Returns the text of the first `tag` element that has no attributes.
fn leaf<'a>(xml: &'a str, tag: &str) -> &'a str {
    let text = xml.split_once(&format!("<{tag}>")).map_or("", |(_, rest)| rest);
    text.split_once('<').map_or("", |(text, _)| text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::qemu_img;

    #[test]
    fn disk_that_keeps_its_path_and_snapshot_can_still_be_detached() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("adopted.qcow2");
        qemu_img::ensure_empty(&file, novacron_protocol::ByteCount::mib(1)).unwrap();
        qemu_img::add_snapshot(&file, "old").unwrap();
        let file = DiskLocation::File(file);
        assert!(!was_detached(&file, "old", &[DomainDisk::writable(file.clone())]));
        assert!(was_detached(&file, "old", &[]));
    }

    #[test]
    fn the_text_of_an_element_is_found() {
        let xml = "<domainsnapshot>\n  <name>a</name>\n  <state>running</state>\n</domainsnapshot>";
        assert_eq!((leaf(xml, "state"), leaf(xml, "creationTime")), ("running", ""));
    }

    #[test]
    fn snapshot_files_come_from_the_definition_at_snapshot_time() {
        let disk = |dev: &str, file: &str| {
            let below = "<backingStore><source file='/image'/></backingStore>";
            format!("<disk><source file='{file}'/>{below}<target dev='{dev}'/></disk>")
        };
        let (own, seed, earlier) =
            (disk("vda", "/a&amp;b"), disk("vdb", "/seed"), disk("vda", "/c"));
        let xml = format!(
            "<domainsnapshot><disks><disk name='vda' snapshot='internal'/><disk name='vdb' snapshot='no'/></disks>\
             <domain type='kvm'><devices>{own}{seed}</devices></domain>\
             <inactiveDomain><devices>{earlier}</devices></inactiveDomain></domainsnapshot>"
        );
        assert_eq!(disks_of(&xml), [DiskLocation::File("/a&b".into())]);
    }
}
