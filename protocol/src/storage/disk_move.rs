//! Moves of a VM's disks between storage pools.
//!
//! The VM's host copies one disk and switches the VM to the copy. The control plane then changes
//! the disk's pool in the spec, and only after that does the host delete the original.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::Name;

/// The move of one disk, as part of its VM's desired state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskMove {
    /// Identifies the move among those of its VM. A host starts each attempt at most once.
    pub attempt: u32,
    /// Name of the data disk; `None` for the root disk.
    pub disk: Option<Name>,
    /// The source pool; `None` for the host's default location.
    pub from: Option<Name>,
    /// The destination pool; `None` for the host's default location.
    pub to: Option<Name>,
    pub phase: DiskMovePhase,
}

/// The step of a [`DiskMove`] that the host must carry out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub enum DiskMovePhase {
    /// Copy the disk and switch to the copy. The spec names the source pool.
    Copying,
    /// Give up, unless the VM has already switched.
    Cancelling,
    /// Delete the original. The spec names the destination pool.
    Cleanup,
}

/// The final result of one phase of a [`DiskMove`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct DiskMoveOutcome {
    pub attempt: u32,
    pub phase: DiskMovePhase,
    /// Why the VM did not switch, or why the original remains. At most `TEXT_LEN_MAX` bytes.
    pub error: Option<String>,
}

impl DiskMove {
    /// Whether `outcome` ends the current phase. The end of a copy also answers its cancellation.
    pub fn is_answered_by(&self, outcome: &DiskMoveOutcome) -> bool {
        let is_cleanup = |phase| phase == DiskMovePhase::Cleanup;
        outcome.attempt == self.attempt && is_cleanup(outcome.phase) == is_cleanup(self.phase)
    }
}

/// Request body of `POST /vms/{vm}/move-disks`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MoveDisks {
    /// The destination pool; `null` for the host's default disk location.
    pub pool: Option<Name>,
    /// The disk to move: the name of a data disk, or `root`. By default, all disks move.
    pub disk: Option<Name>,
}
