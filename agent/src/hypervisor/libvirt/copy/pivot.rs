//! Switches a running guest to a copy of one of its disks.
//!
//! The guest is paused from before the pivot until the caller has recorded it durably. During that
//! time both disks have the same content, so a crash loses no write, whichever one is used next.

use std::slice;

use novacron_protocol::VmId;
use virt::domain::{Domain, DomainState};
use virt::error::ErrorNumber;
use virt::sys;

use super::{
    CallError, CallResult, Connection, CopyPauses, POLL, QemuMonitor, abort_job, await_ready,
    await_synced, check_not_cancelled, disk_at, disks, end_mirrors, source, start_copies,
    target_of,
};
use crate::disk::{DiskCopy, DiskLocation, StorageResult};

impl Connection {
    /// See [`crate::hypervisor::migrations::MigrationDriver::end_block_copies`].
    pub(in crate::hypervisor::libvirt) fn end_block_copies(
        &self,
        vm: VmId,
    ) -> CallResult<Vec<DiskLocation>> {
        let domain = match self.domain(vm) {
            Err(error) if error.is(ErrorNumber::NoDomain) => return Ok(Vec::new()),
            other => other?,
        };
        if !domain.is_active()? {
            return Ok(Vec::new());
        }
        end_mirrors(&domain, &domain.xml_desc(0)?)?;
        Ok(disks(&domain.xml_desc(0)?).filter_map(source::of_disk).collect())
    }

    /// See [`crate::hypervisor::migrations::MigrationDriver::move_disk`].
    pub(in crate::hypervisor::libvirt) fn move_disk(
        &self,
        vm: VmId,
        copy: &DiskCopy,
        pauses: &CopyPauses,
        should_abort: &dyn Fn() -> bool,
        commit: &dyn Fn() -> StorageResult<()>,
    ) -> CallResult<()> {
        let (domain, copies) = (self.domain(vm)?, slice::from_ref(copy));
        QemuMonitor(&domain).activate_disks()?;
        start_copies(vm, &domain, copies, pauses, should_abort)?;
        await_ready(&domain, copies, should_abort)?;
        self.record_writers(vm)?;
        await_synced(&domain, copies, POLL)?;
        check_not_cancelled(should_abort)?;
        let was_running = domain.state()?.0 == DomainState::Running.into();
        if was_running {
            domain.suspend()?;
        }
        pivot(&domain, copy)?;
        commit()?;
        if was_running {
            domain.resume()?;
        }
        Ok(())
    }
}

fn pivot(domain: &Domain, copy: &DiskCopy) -> CallResult<()> {
    abort_job(domain, &target_of(domain, &copy.from)?, sys::VIR_DOMAIN_BLOCK_JOB_ABORT_PIVOT)?;
    let has_switched = domain.is_active()? && disk_at(&domain.xml_desc(0)?, &copy.to).is_some();
    let failed = || CallError::Refused("the guest did not switch to the copy".to_owned());
    has_switched.then_some(()).ok_or_else(failed)
}
