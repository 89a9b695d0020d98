//! Internal snapshots without memory, for UEFI domains.
//!
//! QEMU cannot save memory in an internal snapshot while the domain has a raw UEFI variable store,
//! and libvirt then refuses the whole snapshot. This module snapshots the disks directly and
//! registers the result with libvirt as a snapshot of a shut-off domain.

use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use virt::domain::Domain;
use virt::sys;

use crate::disk::qemu_img;
use crate::hypervisor::libvirt::qemu::QemuMonitor;
use crate::hypervisor::libvirt::{CallError, CallResult, guest_agent};
use crate::hypervisor::xml::escape;

/// Takes the snapshot `name` of `domain`, whose writable disks are the qcow2 `files`. No disk may
/// have a snapshot of that name yet.
pub(super) fn take(domain: &Domain, name: &str, files: &[PathBuf]) -> CallResult<()> {
    if domain.is_active()? {
        let qemu = QemuMonitor(domain);
        guest_agent::with_frozen_file_systems(domain, || qemu.snapshot_disks(name, files.len()))?;
        return register(domain, name).inspect_err(|_| drop(qemu.delete_snapshot(name)));
    }
    let taken = files
        .iter()
        .try_for_each(|file| qemu_img::add_snapshot(file, name))
        .map_err(|error| CallError::Refused(error.to_string()))
        .and_then(|()| register(domain, name));
    if taken.is_err() {
        for file in files {
            let _ = qemu_img::remove_snapshot(file, name);
        }
    }
    taken
}

fn register(domain: &Domain, name: &str) -> CallResult<()> {
    // Use the live definition if there is one, because only it lists hot-plugged disks.
    let definition =
        domain.xml_desc(sys::VIR_DOMAIN_XML_SECURE | sys::VIR_DOMAIN_XML_MIGRATABLE)?;
    let (name, now_s) = (escape(name), UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
    let xml = format!(
        "<domainsnapshot><name>{name}</name><state>shutoff</state>\
         <creationTime>{now_s}</creationTime><memory snapshot='no'/>{definition}</domainsnapshot>"
    );
    let flags = sys::VIR_DOMAIN_SNAPSHOT_CREATE_REDEFINE | sys::VIR_DOMAIN_SNAPSHOT_CREATE_CURRENT;
    domain.create_snapshot_xml(&xml, flags)?;
    Ok(())
}
