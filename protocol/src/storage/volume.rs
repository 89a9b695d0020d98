//! Volumes: disks on a host that are not attached to a VM.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{ByteCount, Name, VolumeId};

/// A detached disk in a host's inventory.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Volume {
    pub id: VolumeId,
    /// Display name; not necessarily unique.
    pub name: Name,
    /// Virtual size of the disk.
    pub size: ByteCount,
    /// Storage pool; `None` for the host's default location.
    pub pool: Option<Name>,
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
}
