//! Prepares the files that update a VM's replica.
//!
//! If the changes of all disks since the replica are known, each disk yields a *patch*: a qcow2
//! file in which only the changed clusters are allocated. Otherwise the disks are copied. Both are
//! local files, so a slow link does not keep the VM's disks claimed.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use novacron_daemon::Clock;
use novacron_protocol::storage::replica::{ReplicaFile, ReplicaFileRole};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ByteCount, ObjectId, Timestamp};
use novacron_repository::DiskSource as _;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::capture::{CaptureError, Tracking};
use super::claims::DiskClaim;
use super::{DiskCopier, FileStamp, check_free_space};
use crate::disk::qemu_img;
use crate::files::{Fsync, replace, restrict_access};
use crate::storage::layout::file_name;

const CONSUMER: &str = "replica";

/// The files that bring a replica to one point in time.
#[derive(Debug)]
pub(crate) struct ReplicaUpdate {
    pub(crate) at: Timestamp,
    pub(crate) point: ObjectId,
    /// If set, the disk files are patches for the replica of this point.
    pub(crate) parent: Option<ObjectId>,
    pub(crate) files: Vec<(ReplicaFile, PathBuf)>,
    /// Modification time and size of each source file, read before the copy started.
    pub(crate) file_stamps: Vec<FileStamp>,
}

impl DiskCopier {
    /// Writes the update for a replica that is at the point `parent`.
    /// [`Self::remove_replication_copy`] deletes the files. Returns `None` if another operation on
    /// the VM, such as a start or migration, prevents or interrupts the copying.
    pub(crate) fn take_replication_copy(
        &self,
        vm: &DesiredVm,
        parent: Option<ObjectId>,
        clock: Clock,
        cancellation: &CancellationToken,
    ) -> Result<Option<ReplicaUpdate>, CaptureError> {
        let Some(claim) = self.claims.copy(vm.id, cancellation) else { return Ok(None) };
        let Some(_writer) = self.outgoing.between_copies(vm.id) else { return Ok(None) };
        // Remove files left by an earlier copy, because the destination disks must start empty.
        self.vms.remove_outgoing(vm.id)?;
        let update = self.write_update(vm, claim, parent, clock, cancellation);
        if cancellation.is_cancelled() || update.is_err() {
            let _ = self.vms.remove_outgoing(vm.id);
        }
        if cancellation.is_cancelled() { Ok(None) } else { update.map(Some) }
    }

    fn write_update(
        &self,
        vm: &DesiredVm,
        claim: DiskClaim,
        parent: Option<ObjectId>,
        clock: Clock,
        cancellation: &CancellationToken,
    ) -> Result<ReplicaUpdate, CaptureError> {
        let (mut files, mut copies) = (Vec::new(), Vec::new());
        for (file, copy) in self.vms.outgoing(vm, &self.images)? {
            files.push((file, copy.to.location().require_file()?.to_owned()));
            copies.push(copy);
        }
        let point = ObjectId::from_uuid(Uuid::now_v7());
        let disks = self.track(vm, &Tracking { consumer: CONSUMER.to_owned(), parent }, point)?;
        let file_stamps = self.file_stamps(vm)?;
        let known = disks.iter().filter(|disk| disk.changes.is_ok()).count();
        let parent = parent.filter(|_| known == copies.len());
        let (at, firmware) = if parent.is_some() {
            let tokens = [cancellation.clone(), cancellation.clone()];
            let (capture, at) = (self.serve(claim, point, disks, tokens)?, clock.timestamp());
            for (disk, (_, path)) in capture.disks.iter().zip(&files) {
                qemu_img::create_temporary(path, disk.size())?;
                restrict_access(path);
                disk.write_to(&path.clone().into(), true, &|| false)?;
            }
            (at, capture.firmware)
        } else {
            check_free_space(&copies, ByteCount::ZERO)?;
            let at = clock.timestamp();
            (at, self.fill(&copies, &Arc::new(claim), vm.id, cancellation, &|| false)?)
        };
        for (role, content) in
            [(ReplicaFileRole::Nvram, firmware.nvram), (ReplicaFileRole::Tpm, firmware.tpm)]
        {
            let Some(content) = content else { continue };
            let dir = files.first().and_then(|(_, path)| path.parent());
            let path = dir.unwrap_or(Path::new("/")).join(file_name(&role));
            replace(&path, &content, Fsync::No)?;
            files.push((ReplicaFile { role, pool: None }, path));
        }
        Ok(ReplicaUpdate { at, point, parent, files, file_stamps })
    }
}
