//! Snapshots without memory, for domains with UEFI or native disks.
//!
//! QEMU cannot save memory in an internal snapshot while the domain has a raw UEFI variable store,
//! and libvirt then refuses the whole snapshot. This module snapshots the disks directly and
//! registers the result with libvirt as a snapshot of a shut-off domain.
//!
//! libvirt 9.0 cannot take, revert or delete snapshots of RBD images at all.

use std::time::UNIX_EPOCH;

use novacron_protocol::VmId;
use virt::domain::Domain;
use virt::sys;

use crate::disk::link::DiskFormat;
use crate::disk::native::NativeDisk;
use crate::disk::{DiskLocation, StorageResult};
use crate::hypervisor::libvirt::copy::CopyPauses;
use crate::hypervisor::libvirt::qemu::QemuMonitor;
use crate::hypervisor::libvirt::{CallError, CallResult, guest_agent};
use crate::hypervisor::xml::escape;

/// Takes the snapshot `name` of `domain`, whose writable `disks` are qcow2 files or native disks. No
/// disk may have a snapshot of that name yet.
pub(super) fn take(
    (vm, domain): (VmId, &Domain),
    name: &str,
    disks: &[DiskLocation],
    pauses: &CopyPauses,
) -> CallResult<()> {
    let add = |disk: &DiskLocation| disk.add_snapshot(name);
    let devices = Vec::from_iter(disks.iter().filter(|disk| disk.raw_device().is_some()));
    let add_each = || {
        QemuMonitor(domain).snapshot_disks(name, disks.len() - devices.len())?;
        Ok(devices.iter().copied().try_for_each(add)?)
    };
    // A raw block device cannot take part in QEMU's transaction, so only a pause gives one instant.
    let add_live = || match devices.is_empty() {
        true => add_each(),
        false => pauses.while_paused(vm, domain, add_each),
    };
    let taken = match domain.is_active()? {
        true => {
            natives(disks).try_for_each(NativeDisk::reserve_snapshot)?;
            prepare(disks)?;
            guest_agent::with_frozen_file_systems(domain, add_live)
        }
        false => disks.iter().try_for_each(add).map_err(CallError::from),
    };
    taken.and_then(|()| register(domain, name)).inspect_err(|_| drop(delete(domain, name, disks)))
}

/// Fails if the pool of one of `disks` is in no state to change it.
pub(super) fn prepare(disks: &[DiskLocation]) -> StorageResult<()> {
    natives(disks).try_for_each(NativeDisk::prepare_change)
}

fn natives(disks: &[DiskLocation]) -> impl Iterator<Item = &dyn NativeDisk> {
    disks.iter().filter_map(DiskLocation::native)
}

/// Returns the `disks` of an inactive domain to the snapshot `name`.
pub(super) fn revert(name: &str, disks: &[DiskLocation]) -> StorageResult<()> {
    disks.iter().try_for_each(|disk| disk.revert(name))
}

/// Deletes the snapshot `name` from those of `disks` that have it.
pub(super) fn delete(domain: &Domain, name: &str, disks: &[DiskLocation]) -> CallResult<()> {
    if !domain.is_active()? {
        return Ok(disks.iter().try_for_each(|disk| disk.remove_snapshot(name))?);
    }
    let mut raw = natives(disks).filter(|it| it.format() == DiskFormat::Raw);
    raw.try_for_each(|it| it.remove_snapshot(name))?;
    QemuMonitor(domain).delete_snapshot(name)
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
