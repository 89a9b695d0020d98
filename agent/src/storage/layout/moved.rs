//! The durable record of a disk move, which says which of the disk's two copies is current.

use std::fs;

use bincode::{Decode, Encode};
use novacron_atomic_file::sync_parent;
use novacron_protocol::VmId;
use novacron_protocol::encoding::record;
use novacron_protocol::storage::disk_move::DiskMovePhase;
use novacron_protocol::wire::desired::DesiredVm;

use super::VmFiles;
use crate::disk::{StorageError, StorageResult};
use crate::files::{self, Fsync};

const FILE: &str = "disk-move";
const FORMAT: u16 = 1;

/// How far one attempt to move a disk has come.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) enum MoveProgress {
    /// The attempt has begun and has no copy, or no longer has one.
    Begun,
    /// The original is current, and the copy at this location may be incomplete.
    Copying(String),
    /// The copy is current.
    Switched,
}

impl VmFiles {
    /// Returns the progress of `attempt`, or `None` before it begins and after its cleanup.
    pub(crate) fn move_progress(
        &self,
        vm: VmId,
        attempt: u32,
    ) -> StorageResult<Option<MoveProgress>> {
        Ok(self.read_move(vm)?.filter(|(of, _)| *of == attempt).map(|(_, progress)| progress))
    }

    pub(crate) fn record_move(
        &self,
        vm: VmId,
        attempt: u32,
        now: MoveProgress,
    ) -> StorageResult<()> {
        let bytes = record::encode(FORMAT, &(attempt, now)).map_err(failed)?;
        files::replace(&self.of(vm).join(FILE), &bytes, Fsync::Yes).map_err(failed)
    }

    pub(crate) fn forget_move(&self, vm: VmId) -> StorageResult<()> {
        let path = self.of(vm).join(FILE);
        files::remove(&path).and_then(|()| sync_parent(&path)).map_err(failed)
    }

    /// Fails if the spec of `vm` still names the original of a disk that has moved.
    pub(super) fn check_not_moved(&self, vm: &DesiredVm) -> StorageResult<()> {
        let copying = vm.disk_move.as_ref().filter(|it| it.phase != DiskMovePhase::Cleanup);
        let Some(copying) = copying else { return Ok(()) };
        if self.move_progress(vm.id, copying.attempt)? != Some(MoveProgress::Switched) {
            return Ok(());
        }
        Err(StorageError::Unavailable("a disk of the VM is moving to another pool".to_owned()))
    }

    fn read_move(&self, vm: VmId) -> StorageResult<Option<(u32, MoveProgress)>> {
        let bytes = files::optional(fs::read(self.of(vm).join(FILE))).map_err(failed)?;
        bytes.map(|bytes| record::decode(FORMAT, &bytes).map_err(failed)).transpose()
    }
}

fn failed(error: impl std::error::Error) -> StorageError {
    StorageError::Unavailable(format!("cannot access the record of the disk move: {error}"))
}
