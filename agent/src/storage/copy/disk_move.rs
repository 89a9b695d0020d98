//! Moves one disk of a VM to another pool, while the guest runs or is off.
//!
//! An attempt copies at most once. If it is interrupted, its [`MoveProgress`] and the disks that
//! the guest has open decide the outcome, so a restarted agent never contradicts an earlier report.

use novacron_agent_core::TaskOutcome;
use novacron_protocol::storage::disk_move::{DiskMove, DiskMovePhase};
use novacron_protocol::wire::desired::DesiredVm;

use super::{DiskCopier, disk};
use crate::backend::PoolDisk;
use crate::disk::{DiskCopy, StorageError, StorageResult, qemu_img};
use crate::hypervisor::{HypervisorError, HypervisorResult};
use crate::storage::layout::MoveProgress;

/// One run of a disk move's current phase.
struct MoveTask<'a> {
    copier: &'a DiskCopier,
    vm: &'a DesiredVm,
    request: &'a DiskMove,
}

impl DiskCopier {
    /// Carries out the current phase of the disk move of `vm`. Blocks until it ends.
    pub(crate) fn move_disk(&self, vm: &DesiredVm, should_abort: &dyn Fn() -> bool) -> TaskOutcome {
        let request = vm.disk_move.as_deref().filter(|_| self.hypervisor.needs_images());
        let Some(request) = request else { return TaskOutcome::Done };
        let _hold = self.hold(vm.id);
        let task = MoveTask { copier: self, vm, request };
        let outcome = match request.phase {
            DiskMovePhase::Copying | DiskMovePhase::Cancelling => task.switch(should_abort),
            DiskMovePhase::Cleanup => task.clean_up(),
        };
        tracing::info!(vm = %vm.id, phase = ?request.phase, ?outcome, "disk move step ended");
        outcome.unwrap_or_else(|unknown| TaskOutcome::Unavailable(unknown.to_string()))
    }
}

impl MoveTask<'_> {
    /// Switches the VM to a copy of the disk, or leaves it on the original. Fails if it is unknown
    /// which happened.
    fn switch(&self, should_abort: &dyn Fn() -> bool) -> HypervisorResult<TaskOutcome> {
        let mut reason = "the copy was interrupted".to_owned();
        if self.progress()?.is_none() && self.request.phase == DiskMovePhase::Copying {
            self.record(MoveProgress::Begun)?;
            match self.copy(should_abort) {
                Ok(()) => return Ok(TaskOutcome::Done),
                Err(error) => reason = error.to_string(),
            }
        }
        let has_switched = match self.progress()? {
            None | Some(MoveProgress::Begun) => return Ok(TaskOutcome::Rejected(reason)),
            Some(MoveProgress::Switched) => true,
            Some(MoveProgress::Copying(copy)) => {
                let open = self.copier.hypervisor.migrations()?.end_block_copies(self.vm.id)?;
                open.iter().any(|location| location.unique_name() == copy)
            }
        };
        if has_switched {
            self.record(MoveProgress::Switched)?;
            return Ok(TaskOutcome::Done);
        }
        if let Err(error) = self.destination().and_then(|copy| self.remove(&copy)) {
            reason = format!("{reason}; an incomplete copy may remain: {error}");
        }
        self.record(MoveProgress::Begun)?;
        Ok(TaskOutcome::Rejected(reason))
    }

    fn copy(&self, should_abort: &dyn Fn() -> bool) -> HypervisorResult<()> {
        let (DiskCopier { hypervisor, images, .. }, vm) = (self.copier, self.vm);
        let (from, to) = (self.source()?, self.destination()?);
        let missing = || HypervisorError::Refused("the disk does not exist yet".to_owned());
        let size = from.size()?.ok_or_else(missing)?;
        self.prepare(&from, &to)?;
        let image = vm.boot_disk().filter(|_| from.name.is_none());
        let base = image.map(|image| (image.clone(), images.path(image.digest)));
        let (driver, source) = (hypervisor.migrations()?, from.location().resolve().0);
        let is_open = driver.end_block_copies(vm.id)?.contains(&source);
        self.record(MoveProgress::Copying(to.location().unique_name()))?;
        let commit = || self.record(MoveProgress::Switched);
        let running = self.copier.vms.dirs().copies.begin(vm.id.as_uuid(), should_abort);
        if !is_open {
            to.backend.import(&to.key, &from.location(), base.as_ref(), &running)?;
            // QEMU locks a device in its private /dev, so no lock has kept a guest from starting.
            if source.device().is_some() && from.backend.is_open(&from.key) {
                return Err(HypervisorError::Refused("the guest was started meanwhile".to_owned()));
            }
            return Ok(commit()?);
        }
        // Only between files does QEMU know what the copy can leave to the base image.
        let overlay = source.file().filter(|_| base.is_some() && to.location().file().is_some());
        let is_thin = overlay.map_or(Ok(false), qemu_img::has_backing_file).map_err(disk)?;
        let (is_shared, base) = (to.backend.is_shared(), base.filter(|_| is_thin));
        let copy = DiskCopy { from: source, to: to.location(), is_shared, base };
        to.create_for_guest(copy.base.as_ref(), size)?;
        if let Some(path) = copy.to.file().filter(|_| image.is_some() && !is_thin) {
            // Migrations and clones fill a root disk's unallocated clusters from its image.
            qemu_img::mark_zero(path, size)?;
        }
        hypervisor.block()?.claim_disks(vm.id, vm.epoch, &[copy.from.clone(), copy.to.clone()])?;
        driver.move_disk(vm.id, &copy, &running, &commit)
    }

    /// Checks that the move loses nothing, and removes dirty bitmaps, which are not copied.
    fn prepare(&self, from: &PoolDisk, to: &PoolDisk) -> HypervisorResult<()> {
        let DiskCopier { hypervisor, vms, images, .. } = self.copier;
        let refuse = |text: String| Err(HypervisorError::Refused(text));
        if to.exists()? {
            return refuse(format!("{} exists already; remove or rename it", to.location()));
        }
        if !vms.list_snapshots(self.vm.id, &**hypervisor)?.is_empty() {
            return refuse("the VM has snapshots, which would be lost".to_owned());
        }
        hypervisor.block()?.check_disks(&vms.domain_spec(self.vm, images)?)?;
        // This fails while a job of QEMU is using the disks.
        hypervisor.block()?.open_disks(self.vm.id)?;
        to.check_room_for(from)?;
        self.copier.stop_tracking(self.vm).or_else(|error| refuse(error.to_string()))
    }

    /// Deletes the original, at most once: after a reboot the request may be long outdated.
    fn clean_up(&self) -> HypervisorResult<TaskOutcome> {
        let (DiskCopier { hypervisor, vms, images, .. }, vm) = (self.copier, self.vm);
        if self.progress()? != Some(MoveProgress::Switched) {
            return Ok(TaskOutcome::Done);
        }
        vms.add_pools(vm.id, &self.request.to.iter().collect()).map_err(disk)?;
        self.copier.share_snapshots(vm);
        let original = self
            .source()
            .ok()
            .and_then(|it| Some(it.location().resolve().0).filter(|at| at.file().is_some()));
        let removed = self.destination().and_then(|copy| match copy.exists()? {
            true => self.remove(&self.source()?),
            false => Err(StorageError::Refused(format!("{} is missing", copy.location()))),
        });
        // After a live move, libvirt has updated the definition itself.
        if hypervisor.live_definition(vm.id) == Ok(None) {
            let spec = vms.domain_spec(vm, images).map_err(HypervisorError::from);
            // The definition names the original, which stays if it belonged to an adopted domain.
            let defined = spec.and_then(|mut spec| {
                spec.detaching.extend(original);
                hypervisor.define(&spec)
            });
            if let Err(error) = defined {
                tracing::warn!(vm = %vm.id, %error, "cannot redefine the domain after a disk move");
            }
        }
        vms.forget_move(vm.id)?;
        Ok(removed.map_or_else(|it| TaskOutcome::Rejected(it.to_string()), |()| TaskOutcome::Done))
    }

    /// Deletes the copy that the spec does not name, and its folder if that is empty.
    fn remove(&self, unused: &PoolDisk) -> StorageResult<()> {
        let vms = &self.copier.vms;
        unused.backend.remove(&unused.key)?;
        vms.add_pools(self.vm.id, &unused.pool.iter().collect()).map_err(disk)?;
        vms.leave_pools(&DesiredVm { disk_move: None, ..self.vm.clone() })
    }

    fn source(&self) -> StorageResult<PoolDisk> {
        self.copier.vms.disk(self.vm.id, self.request.disk.as_ref(), self.request.from.as_ref())
    }

    fn destination(&self) -> StorageResult<PoolDisk> {
        self.copier.vms.disk(self.vm.id, self.request.disk.as_ref(), self.request.to.as_ref())
    }

    fn progress(&self) -> StorageResult<Option<MoveProgress>> {
        self.copier.vms.move_progress(self.vm.id, self.request.attempt)
    }

    fn record(&self, progress: MoveProgress) -> StorageResult<()> {
        self.copier.vms.record_move(self.vm.id, self.request.attempt, progress)
    }
}
