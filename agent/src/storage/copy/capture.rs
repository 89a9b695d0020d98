//! Captures: read-only views of all disks of a VM at one instant, with the ranges that changed
//! since an earlier capture.
//!
//! QEMU serves the disks that a guest has open, and `qemu-nbd` the others. The guest never waits
//! for the reader: data that it overwrites goes to a local scratch file first. A capture ends early
//! if another operation needs the disks or the scratch space runs low.

mod failure;
mod reader;
mod session;
mod writer;

use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use failure::FirstFailure;
use novacron_daemon::Clock;
use novacron_protocol::backup::catalog::BackupConsistency;
use novacron_protocol::storage::replica::{ReplicaFile, ReplicaFileRole};
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::vm::DiskOrigin;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ByteCount, Name, ObjectId, Timestamp, VmId, VolumeId};
use session::{CaptureSession, SessionWatcher, check_reserve};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::DiskCopier;
use super::claims::DiskClaim;
use crate::disk::nbd::QemuNbd;
use crate::disk::tracking::{BitmapEdit, DiskBitmaps, ExportPlan, ExportedDisk};
use crate::disk::{DiskLocation, StorageError, link, qemu_img};
use crate::hypervisor::Hypervisor;
use crate::storage::layout::{CopyPlan, FirmwareState, file_name, replica_file};

pub(crate) use crate::disk::tracking::{FullRead, Tracking};
pub(crate) use failure::{CaptureError, CaptureResult};
pub(crate) use reader::CapturedDisk;

const CLAIM_POLL: Duration = Duration::from_millis(20);

/// All disks and the firmware state of a VM at one instant. Dropping it ends the capture.
pub(crate) struct Capture {
    /// The value for [`Tracking::parent`] once the consumer has stored this capture.
    pub(crate) point: ObjectId,
    pub(crate) at: Timestamp,
    pub(crate) consistency: BackupConsistency,
    pub(crate) disks: Vec<CapturedDisk>,
    pub(crate) firmware: FirmwareState,
    failure: FirstFailure,
    _watcher: SessionWatcher,
}

impl Capture {
    /// Fails with the reason for which the disks cannot be read any longer. Data that was read
    /// before is valid regardless.
    pub(crate) fn check(&self) -> CaptureResult<()> {
        self.failure.check()
    }
}

/// A disk whose changes are being recorded since a new point.
pub(super) struct TrackedDisk {
    file: ReplicaFile,
    location: DiskLocation,
    found: DiskBitmaps,
    /// The bitmap that has the changes since the parent.
    pub(super) changes: Result<String, FullRead>,
    /// See [`ExportedDisk::top_layer`]. The changes are then those since the backing file.
    top_layer: Option<String>,
}

impl DiskCopier {
    /// Captures a running, paused or stopped VM. Blocks while another operation uses its disks.
    /// The capture has no disks if the hypervisor runs no guests.
    pub(crate) fn capture(
        &self,
        vm: &DesiredVm,
        tracking: &Tracking,
        cancellation: &CancellationToken,
    ) -> CaptureResult<Capture> {
        if vm.origin != DiskOrigin::Image || !vm.migration_role.is_resident() || vm.is_rebuilding()
        {
            let text = "the VM is being migrated, cloned, restored or rebuilt";
            return Err(CaptureError::Interrupted(text.to_owned()));
        }
        let preemption = CancellationToken::new();
        let claim = self.await_claim(vm.id, &preemption, cancellation)?;
        let point = ObjectId::from_uuid(Uuid::now_v7());
        let disks = match self.hypervisor.needs_images() {
            true => self.track(vm, tracking, point)?,
            false => Vec::new(),
        };
        self.serve(claim, point, disks, [cancellation.clone(), preemption])
    }

    /// Captures a detached volume as the data disk `name`. Its changes are not tracked.
    pub(crate) fn capture_volume(
        &self,
        id: VolumeId,
        name: Name,
        cancellation: &CancellationToken,
    ) -> CaptureResult<(Volume, Capture)> {
        let preemption = CancellationToken::new();
        let claim = self.await_claim(VmId::from_uuid(id.as_uuid()), &preemption, cancellation)?;
        let (volume, stored) = self.vms.volumes().locate(id)?;
        if volume.size == ByteCount::ZERO {
            return Err(StorageError::Refused(format!("cannot read {}", stored.location())).into());
        }
        let disk = TrackedDisk {
            file: ReplicaFile { role: ReplicaFileRole::Data(name), pool: stored.pool.clone() },
            location: stored.location(),
            found: DiskBitmaps { size_bytes: volume.size.0, ..DiskBitmaps::default() },
            changes: Err(FullRead::NoParent),
            top_layer: None,
        };
        let point = ObjectId::from_uuid(Uuid::now_v7());
        Ok((volume, self.serve(claim, point, vec![disk], [cancellation.clone(), preemption])?))
    }

    /// Captures those sources of `copies` that the guest has open, and returns their plans in the order
    /// of the capture's disks.
    pub(super) fn capture_open<'a>(
        &self,
        copies: &'a [CopyPlan],
        claim: &Arc<DiskClaim>,
        cancellation: &CancellationToken,
    ) -> CaptureResult<(Vec<&'a CopyPlan>, Capture)> {
        let vm = claim.vm();
        self.end_capture(vm)?;
        let open = move |hypervisor: &dyn Hypervisor| {
            hypervisor.block().map_or(Ok(<_>::default()), |driver| driver.open_disks(vm))
        };
        let (mut open, mut plans, mut disks) = (self.call(open)?, Vec::new(), Vec::new());
        for copy in copies {
            let location = copy.from.location();
            let Some(found) = open.remove(&location.resolve().0) else { continue };
            // A disk that was flattened or restored does not read as its image where it is unallocated.
            let overlay = location.file().filter(|_| copy.base.is_some());
            let is_thin = overlay.map_or(Ok(false), qemu_img::has_backing_file)?;
            let top_layer =
                found.node.as_ref().filter(|_| is_thin).map(|node| format!("{node}-top"));
            let (file, changes) = (replica_file(&copy.from), Err(FullRead::NoParent));
            disks.push(TrackedDisk { file, location, found, changes, top_layer });
            plans.push(copy);
        }
        let (point, tokens) =
            (ObjectId::from_uuid(Uuid::nil()), [cancellation.clone(), cancellation.clone()]);
        Ok((plans, self.serve(Arc::clone(claim), point, disks, tokens)?))
    }

    fn await_claim(
        &self,
        vm: VmId,
        preemption: &CancellationToken,
        cancellation: &CancellationToken,
    ) -> CaptureResult<DiskClaim> {
        let mut was_held = false;
        while !cancellation.is_cancelled() {
            was_held |= self.claims.is_held(vm);
            match self.claims.copy(vm, preemption) {
                // The VM may have other disks or another host by now.
                Some(_) if was_held => return Err(CaptureError::preempted()),
                Some(claim) => return Ok(claim),
                None => thread::sleep(CLAIM_POLL),
            }
        }
        Err(CaptureError::Cancelled)
    }

    /// Starts a dirty bitmap for `point` on each disk. The caller must have a claim.
    ///
    /// The bitmap suits any copy that is taken afterwards, because listing too many changes is
    /// harmless.
    pub(super) fn track(
        &self,
        vm: &DesiredVm,
        tracking: &Tracking,
        point: ObjectId,
    ) -> CaptureResult<Vec<TrackedDisk>> {
        self.end_capture(vm.id)?;
        let mut disks = Vec::new();
        for (file, location, found) in self.bitmaps(vm)? {
            let (edit, changes) = found.plan(&file_name(&file.role), tracking, point);
            // The agent may be unable to write to an adopted disk, but can still read it.
            if let Err(error) = self.edit_bitmaps(vm.id, &location, &found, edit) {
                tracing::warn!(vm = %vm.id, %error, "cannot track the changes of a disk");
            }
            disks.push(TrackedDisk { file, location, found, changes, top_layer: None });
        }
        Ok(disks)
    }

    /// Removes the VM's dirty bitmaps before a migration. They do not reach the destination, and
    /// QEMU 7.2 and 10.0 may never store them again if the migration is cancelled.
    pub(crate) fn stop_tracking(&self, vm: &DesiredVm) -> CaptureResult<()> {
        if !self.vms.is_tracked(vm.id) {
            return Ok(());
        }
        for (_, location, found) in self.bitmaps(vm)? {
            self.edit_bitmaps(vm.id, &location, &found, found.plan_removal())?;
        }
        Ok(())
    }

    fn bitmaps(
        &self,
        vm: &DesiredVm,
    ) -> CaptureResult<Vec<(ReplicaFile, DiskLocation, DiskBitmaps)>> {
        let disks = self.vms.captured_disks(vm)?;
        let spec = self.vms.domain_spec(vm, &self.images)?;
        let mut open = self.call(move |hypervisor| {
            let driver = hypervisor.block()?;
            driver.check_disks(&spec).and_then(|()| driver.open_disks(spec.vm))
        })?;
        let describe = |(file, location): (ReplicaFile, DiskLocation)| {
            let found = match (open.remove(&location.resolve().0), &location) {
                (Some(found), _) => found,
                (None, DiskLocation::File(path)) => qemu_img::bitmaps(path)?,
                (None, DiskLocation::Native(disk)) => {
                    DiskBitmaps { size_bytes: disk.size()?.0, ..DiskBitmaps::default() }
                }
            };
            Ok((file, location, found))
        };
        disks.into_iter().map(describe).collect()
    }

    fn edit_bitmaps(
        &self,
        vm: VmId,
        location: &DiskLocation,
        found: &DiskBitmaps,
        edit: BitmapEdit,
    ) -> CaptureResult<()> {
        self.vms.mark_tracked(vm)?;
        if found.node.is_none() {
            // A native disk has bitmaps only in the memory of a running QEMU.
            let Some(path) = location.file() else { return Ok(()) };
            return Ok(qemu_img::edit_bitmaps(&link::resolve(path).0, &edit)?);
        }
        let found = found.clone();
        Ok(self.call(move |hypervisor| hypervisor.block()?.edit_bitmaps(vm, &found, &edit))?)
    }

    /// Fixes the content of `disks` and makes it readable. `tokens` are the caller's cancellation
    /// and the one that `claim` fires.
    pub(super) fn serve(
        &self,
        claim: impl Into<Arc<DiskClaim>>,
        point: ObjectId,
        disks: Vec<TrackedDisk>,
        tokens: [CancellationToken; 2],
    ) -> CaptureResult<Capture> {
        let claim = claim.into();
        let (vm, failure) = (claim.vm(), FirstFailure::default());
        let mut session = CaptureSession::new(self.clone(), claim);
        let plan = self.plan_export(vm, &disks)?;
        let (mut consistency, mut guest_socket) = (BackupConsistency::Stopped, PathBuf::new());
        if let Some(plan) = plan {
            session.scratch = plan.disks.iter().map(|disk| disk.scratch.clone()).collect();
            guest_socket.clone_from(&plan.socket);
            consistency =
                match self.call(move |hypervisor| hypervisor.block()?.begin_export(vm, &plan))? {
                    true => BackupConsistency::Frozen,
                    false => BackupConsistency::Crash,
                };
        }
        let (at, firmware) = (Clock::start().timestamp(), self.vms.firmware(vm)?);
        let mut captured = Vec::new();
        for TrackedDisk { file, location, found, changes, top_layer } in disks {
            let mut socket = guest_socket.clone();
            if found.node.is_none() {
                let server = QemuNbd::read_only(&location, changes.as_deref().ok())?;
                socket = server.socket();
                session.servers.push(server);
            }
            captured.push(CapturedDisk::new(
                file.role,
                socket,
                found,
                changes,
                top_layer,
                failure.clone(),
            ));
        }
        let _watcher = session.watch(tokens, failure.clone())?;
        Ok(Capture { point, at, consistency, disks: captured, firmware, failure, _watcher })
    }

    /// Creates the files with which QEMU serves the disks that it has open, if there are any.
    fn plan_export(&self, vm: VmId, tracked: &[TrackedDisk]) -> CaptureResult<Option<ExportPlan>> {
        let mut disks = Vec::new();
        for TrackedDisk { file, found, changes, top_layer, .. } in tracked {
            let Some(node) = found.node.clone() else { continue };
            let scratch = self.vms.make_scratch(vm, file.pool.as_ref(), found.size_bytes)?;
            check_reserve(&scratch)?;
            disks.push(ExportedDisk {
                node,
                scratch,
                bitmap: changes.clone().ok(),
                top_layer: top_layer.clone(),
            });
        }
        if disks.is_empty() {
            return Ok(None);
        }
        let socket = self.vms.make_capture_socket(vm)?;
        Ok(Some(ExportPlan { socket, freeze_marker: self.vms.freeze_marker(vm), disks }))
    }
}
