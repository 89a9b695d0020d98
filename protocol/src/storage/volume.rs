//! Volumes: disks on a host that are not attached to a VM.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::identity::project::DEFAULT_PROJECT;
use crate::{ByteCount, Name, VolumeId};

/// A detached disk in a host's inventory.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Volume {
    pub id: VolumeId,
    /// Display name; not necessarily unique.
    pub name: Name,
    /// Virtual size of the disk.
    pub size: ByteCount,
    /// Storage pool; `None` for the host's default location.
    pub pool: Option<Name>,
    /// The volume's project; `None` for the default project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Name>,
}

impl Volume {
    /// Whether the volume belongs to `project`.
    pub fn is_in(&self, project: &Name) -> bool {
        self.project.as_ref().map_or(DEFAULT_PROJECT, Name::as_str) == project.as_str()
    }
}

/// An idempotent request to a host to change a volume.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub enum VolumeRequest {
    /// Creates an empty volume.
    Create(Volume),
    Grow {
        id: VolumeId,
        size: ByteCount,
    },
    Delete {
        id: VolumeId,
    },
    /// Starts copying a volume to another pool, or waits a few seconds for that copy to end.
    Move {
        id: VolumeId,
        from: Option<Name>,
        to: Option<Name>,
        /// Stops the copy. The request still succeeds if the volume has moved.
        is_cancelled: bool,
    },
    /// Moves a volume to the trash. The entry has the volume's id.
    Trash {
        id: VolumeId,
    },
    /// Brings a volume back from the trash.
    Restore(Volume),
}
