//! Keeps snapshot metadata in a file while libvirt cannot hold it, during a migration.
//!
//! Both hosts write the file before the guest moves. While it exists, it is the complete list of
//! the VM's snapshots. The VM's owner returns it to libvirt after the migration or, if a crash
//! prevented that, before the next snapshot operation.

use std::fs::{self, File};
use std::io;

use novacron_protocol::encoding::record;
use novacron_protocol::vm::VmSnapshot;
use novacron_protocol::{Name, VmId};

use super::{SAVED_SNAPSHOTS, VmFiles};
use crate::files;
use crate::hypervisor::migrations::SnapshotMetadata;
use crate::hypervisor::{Hypervisor, HypervisorError, HypervisorResult};

const FORMAT: u16 = 1;

impl VmFiles {
    /// Lists the VM's snapshots, oldest first.
    pub(crate) fn list_snapshots(
        &self,
        vm: VmId,
        hypervisor: &dyn Hypervisor,
    ) -> HypervisorResult<Vec<VmSnapshot>> {
        let Some(mut saved) = self.saved_snapshots(vm)? else {
            return hypervisor.snapshots().map_or(Ok(Vec::new()), |driver| driver.list(vm));
        };
        saved.sort_by_key(|it| it.summary.taken_at);
        Ok(saved.into_iter().map(|it| it.summary).collect())
    }

    /// Returns the VM's snapshot metadata, wherever it is. Fails if the VM has no domain.
    pub(super) fn snapshot_metadata(
        &self,
        vm: VmId,
        hypervisor: &dyn Hypervisor,
    ) -> HypervisorResult<Vec<SnapshotMetadata>> {
        let (_lock, saved) = (self.lock_snapshots(vm)?, self.saved_snapshots(vm)?);
        Ok(saved.unwrap_or(hypervisor.migrations()?.export_snapshots(vm)?))
    }

    /// Moves the VM's snapshot metadata from libvirt to the file, and returns it. Idempotent.
    pub(crate) fn undefine_snapshots(
        &self,
        vm: VmId,
        hypervisor: &dyn Hypervisor,
    ) -> HypervisorResult<Vec<SnapshotMetadata>> {
        let (driver, _lock) = (hypervisor.migrations()?, self.lock_snapshots(vm)?);
        let all = self.saved_snapshots(vm)?.map_or_else(|| driver.export_snapshots(vm), Ok)?;
        if !all.is_empty() {
            self.save_snapshots(vm, all.clone()).map_err(failed)?;
            driver.undefine_snapshots(vm)?;
        }
        Ok(all)
    }

    /// Like [`Self::undefine_snapshots`] for a VM that may lack its domain or directory, so that the
    /// snapshots can follow their disks to the trash.
    pub(crate) fn release_snapshots(
        &self,
        vm: VmId,
        hypervisor: &dyn Hypervisor,
    ) -> HypervisorResult<()> {
        if !hypervisor.needs_images() || !self.of(vm).is_dir() {
            return Ok(());
        }
        match self.undefine_snapshots(vm, hypervisor) {
            Ok(_) | Err(HypervisorError::NotFound) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Gives the domains in the saved snapshots the name `domain`. A revert would rename the VM's.
    pub(super) fn rename_in_snapshots(&self, vm: VmId, domain: &Name) -> HypervisorResult<()> {
        let Some(mut all) = self.saved_snapshots(vm)? else { return Ok(()) };
        for SnapshotMetadata { xml, .. } in &mut all {
            let document = roxmltree::Document::parse(xml).map_err(failed)?;
            let domains = document
                .root_element()
                .children()
                .filter(|node| node.has_tag_name("domain") || node.has_tag_name("inactiveDomain"));
            let names = domains.flat_map(|it| it.children()).filter(|it| it.has_tag_name("name"));
            for range in Vec::from_iter(names.map(|name| name.range())).into_iter().rev() {
                xml.replace_range(range, &format!("<name>{domain}</name>"));
            }
        }
        self.save_snapshots(vm, all).map_err(failed)
    }

    /// Moves the VM's snapshot metadata from the file, if there is one, to libvirt.
    pub(crate) fn redefine_snapshots(
        &self,
        vm: VmId,
        hypervisor: &dyn Hypervisor,
    ) -> HypervisorResult<()> {
        let Some(dir) = self.lock_snapshots(vm)? else { return Ok(()) };
        let Some(saved) = self.saved_snapshots(vm)? else { return Ok(()) };
        hypervisor.migrations()?.redefine_snapshots(vm, &saved)?;
        files::remove(&self.of(vm).join(SAVED_SNAPSHOTS))
            .and_then(|()| dir.sync_all())
            .map_err(failed)
    }

    /// Durably writes the VM's snapshot metadata to the file.
    pub(crate) fn save_snapshots(&self, vm: VmId, all: Vec<SnapshotMetadata>) -> io::Result<()> {
        let bytes = record::encode(FORMAT, &all).map_err(io::Error::other)?;
        files::replace(&self.of(vm).join(SAVED_SNAPSHOTS), &bytes, files::Fsync::Yes)
    }

    fn saved_snapshots(&self, vm: VmId) -> HypervisorResult<Option<Vec<SnapshotMetadata>>> {
        let bytes = files::optional(fs::read(self.of(vm).join(SAVED_SNAPSHOTS))).map_err(failed)?;
        bytes.map(|bytes| record::decode(FORMAT, &bytes).map_err(failed)).transpose()
    }

    /// Locks the VM's directory, if it exists, to serialize undefining and redefining snapshots.
    fn lock_snapshots(&self, vm: VmId) -> HypervisorResult<Option<File>> {
        let locked = File::open(self.of(vm)).and_then(|dir| dir.lock().map(|()| dir));
        files::optional(locked).map_err(failed)
    }
}

fn failed(error: impl std::error::Error) -> HypervisorError {
    HypervisorError::Refused(format!("cannot access the VM's saved snapshot metadata: {error}"))
}
