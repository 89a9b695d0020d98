//! Gives QEMU access to [native disks](NativeDisk) in shared pools: libvirt secrets, and the steps of fencing.

use std::path::{Path, PathBuf};
use std::{fs, io};

use novacron_protocol::VmId;
use roxmltree::Document;
use virt::sys;

use super::connection::Connection;
use super::qemu::QemuMonitor;
use super::{CallError, CallResult, ownership};
use crate::disk::native::{self, FenceStep, NativeDisk, NativeSource, NetworkSource};
use crate::disk::{DiskLocation, RUNTIME_DIR};
use crate::files::{self, Fsync};
use crate::hypervisor::domain_xml::source;

/// File that holds the epoch with which this host has claimed the VM's disks.
const EPOCH: &str = "epoch";
/// File that exists while the VM's QEMU has started but is not recorded as a writer.
const STARTING: &str = "starting";

impl Connection {
    /// See [`crate::hypervisor::block::BlockDriver::claim_disks`].
    pub(super) fn claim_disks(
        &self,
        vm: VmId,
        epoch: u64,
        disks: &[DiskLocation],
    ) -> CallResult<()> {
        // The recovery of a site raises the epoch of the guests that have survived.
        let is_running = || self.domain(vm).is_ok_and(|it| it.is_active().unwrap_or(false));
        let from = claimed_epoch(vm)?.filter(|from| *from < epoch && is_running());
        self.open_access(
            from.map_or(FenceStep::Claim, |from| FenceStep::Renew { from }),
            vm,
            epoch,
            disks,
        )
    }

    /// Takes a `step` of fencing that precedes opening `disks`.
    pub(super) fn open_access(
        &self,
        step: FenceStep,
        vm: VmId,
        epoch: u64,
        disks: &[DiskLocation],
    ) -> CallResult<()> {
        if natives(disks).next().is_none() {
            return Ok(());
        }
        native::fence(step, vm, epoch, natives(disks))?;
        let epoch = epoch.to_string();
        files::make_dir(Path::new(RUNTIME_DIR)).map_err(failed)?;
        files::replace(&runtime_file(vm, EPOCH), epoch.as_bytes(), Fsync::No).map_err(failed)?;
        self.define_secrets(disks)
    }

    /// Gives libvirt the keys for `disks`. It keeps them only in memory, and never reveals them.
    fn define_secrets(&self, disks: &[DiskLocation]) -> CallResult<()> {
        for disk in natives(disks) {
            if let Some(id) = disk.passphrase() {
                let xml = format!(
                    "<secret ephemeral='yes' private='yes'><uuid>{id}</uuid>\
                     <usage type='volume'><volume>novacron-{id}</volume></usage></secret>"
                );
                self.define_secret(&xml, &id.read()?)?;
            }
            let NativeSource::Network(NetworkSource { secret, secret_type, .. }) = disk.source()
            else {
                continue;
            };
            let xml = format!(
                "<secret ephemeral='yes' private='yes'><uuid>{secret}</uuid>\
                 <usage type='{secret_type}'><name>novacron-{secret}</name></usage></secret>"
            );
            self.define_secret(&xml, &disk.secret()?)?;
        }
        Ok(())
    }

    /// See [`crate::hypervisor::block::BlockDriver::record_writers`].
    pub(super) fn record_writers(&self, vm: VmId) -> CallResult<()> {
        let Some(epoch) = claimed_epoch(vm)? else { return Ok(()) };
        native::fence(FenceStep::RecordWriters, vm, epoch, natives(&self.sources(vm)?))?;
        files::remove(&runtime_file(vm, STARTING)).map_err(failed)
    }

    /// Starts a domain whose disks are claimed. It stays paused until its clients are recorded.
    pub(super) fn start_recorded(&self, vm: VmId) -> CallResult<()> {
        let domain = self.domain(vm)?;
        if !domain.is_active()? {
            // The secrets and devices from the first claim may be gone.
            let disks = self.sources(vm)?;
            claimed_epoch(vm)?
                .map_or(Ok(()), |epoch| self.open_access(FenceStep::Start, vm, epoch, &disks))?;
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

    /// Adds space to the native disks that have used up theirs, if that is why the guest is paused.
    pub(super) fn make_room(&self, vm: VmId) -> CallResult<()> {
        let disks = self.sources(vm)?;
        if natives(&disks).next().is_some() && QemuMonitor(&self.domain(vm)?).lacks_space()? {
            natives(&disks).try_for_each(NativeDisk::make_room)?;
        }
        Ok(())
    }

    /// Lists the domain's disks, including the targets of block copies.
    fn sources(&self, vm: VmId) -> CallResult<Vec<DiskLocation>> {
        let xml = self.domain(vm)?.xml_desc(0)?;
        let document = Document::parse(&xml)?;
        Ok(document.descendants().filter_map(source::of_node).collect())
    }
}

/// Whether this host has claimed native disks for `vm`.
pub(super) fn is_claimed(vm: VmId) -> bool {
    runtime_file(vm, EPOCH).exists()
}

fn claimed_epoch(vm: VmId) -> CallResult<Option<u64>> {
    let text = files::optional(fs::read_to_string(runtime_file(vm, EPOCH))).map_err(failed)?;
    text.map(|it| it.parse().map_err(|error| failed(io::Error::other(error)))).transpose()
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

fn natives(disks: &[DiskLocation]) -> impl Iterator<Item = &dyn NativeDisk> {
    disks.iter().filter(|disk| disk.raw_device().is_none()).filter_map(DiskLocation::native)
}

fn runtime_file(vm: VmId, extension: &str) -> PathBuf {
    Path::new(RUNTIME_DIR).join(format!("{vm}.{extension}"))
}
