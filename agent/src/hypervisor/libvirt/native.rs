//! Gives QEMU access to RBD images: libvirt secrets, and the steps of [`fencing`].

use std::collections::BTreeSet;
use std::{fs, io};

use novacron_protocol::VmId;
use roxmltree::Document;
use virt::sys;

use super::connection::Connection;
use super::{CallError, CallResult, ownership};
use crate::backend::rbd::fencing;
use crate::backend::rbd::image::RbdImage;
use crate::backend::rbd::pool::{RUNTIME_DIR, runtime_file};
use crate::disk::DiskLocation;
use crate::files::{self, Fsync};
use crate::hypervisor::domain_xml::source;

/// File that holds the epoch with which this host has claimed the VM's images.
const EPOCH: &str = "epoch";
/// File that exists while the VM's QEMU has started but is not recorded as a writer.
const STARTING: &str = "starting";

impl Connection {
    /// See [`crate::hypervisor::Hypervisor::claim_disks`].
    pub(super) fn claim_disks(
        &self,
        vm: VmId,
        epoch: u64,
        disks: &[DiskLocation],
    ) -> CallResult<()> {
        let images: Vec<_> = disks.iter().filter_map(DiskLocation::image).cloned().collect();
        if images.is_empty() {
            return Ok(());
        }
        fencing::claim(vm, epoch, &images)?;
        let epoch = epoch.to_string();
        files::replace(&runtime_file(vm, EPOCH), epoch.as_bytes(), Fsync::No).map_err(failed)?;
        self.define_secrets(&images)
    }

    /// Gives libvirt the keys for `images`. It keeps them only in memory, and never reveals them.
    pub(super) fn define_secrets<'a>(
        &self,
        images: impl IntoIterator<Item = &'a RbdImage>,
    ) -> CallResult<()> {
        for pool in images.into_iter().map(|image| &image.pool).collect::<BTreeSet<_>>() {
            let id = pool.id;
            let xml = format!(
                "<secret ephemeral='yes' private='yes'><uuid>{id}</uuid>\
                 <usage type='ceph'><name>novacron-{id}</name></usage></secret>"
            );
            self.define_secret(&xml, &pool.key()?)?;
        }
        Ok(())
    }

    /// See [`crate::hypervisor::Hypervisor::record_writers`].
    pub(super) fn record_writers(&self, vm: VmId) -> CallResult<()> {
        let epoch = files::optional(fs::read_to_string(runtime_file(vm, EPOCH))).map_err(failed)?;
        let Some(epoch) = epoch else { return Ok(()) };
        let epoch = epoch.parse().map_err(|error| failed(io::Error::other(error)))?;
        fencing::record_writers(vm, epoch, &self.rbd_images(vm)?)?;
        files::remove(&runtime_file(vm, STARTING)).map_err(failed)
    }

    /// Starts a domain whose images are claimed. It stays paused until its clients are recorded.
    pub(super) fn start_recorded(&self, vm: VmId) -> CallResult<()> {
        let domain = self.domain(vm)?;
        if !domain.is_active()? {
            self.define_secrets(&self.rbd_images(vm)?)?;
            ownership::grant(&domain, &domain.xml_desc(0)?)?;
            fs::write(runtime_file(vm, STARTING), []).map_err(failed)?;
            domain.create_with_flags(sys::VIR_DOMAIN_START_PAUSED)?;
        }
        self.complete_start(vm).and_then(|()| self.resume(vm))
    }

    /// Records the clients of a guest that has not run yet, or destroys it if that fails.
    pub(super) fn complete_start(&self, vm: VmId) -> CallResult<()> {
        if !runtime_file(vm, STARTING).exists() {
            return Ok(());
        }
        self.record_writers(vm).inspect_err(|_| drop(self.destroy(vm)))
    }

    /// Lists the domain's RBD images, including the targets of block copies.
    fn rbd_images(&self, vm: VmId) -> CallResult<Vec<RbdImage>> {
        let xml = self.domain(vm)?.xml_desc(0)?;
        let document = Document::parse(&xml)?;
        let sources = document.descendants().filter_map(source::of_node);
        Ok(sources.filter_map(|source| source.image().cloned()).collect())
    }
}

/// Whether this host has claimed RBD images for `vm`.
pub(super) fn is_claimed(vm: VmId) -> bool {
    runtime_file(vm, EPOCH).exists()
}

/// Removes this host's files about a VM that has left it.
pub(super) fn forget(vm: VmId) {
    for kind in [STARTING, EPOCH] {
        let _ = files::remove(&runtime_file(vm, kind));
    }
}

fn failed(error: io::Error) -> CallError {
    CallError::Refused(format!("cannot access the VM's files in {RUNTIME_DIR}: {error}"))
}
