//! Volumes: disks that are not attached to a VM.

use serde::{Deserialize, Serialize};

use crate::api::host::HostRef;
use crate::api::vm::VmRef;
use crate::{ByteCount, Name, VolumeId};

/// A detached disk on a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VolumeView {
    pub id: VolumeId,
    /// Name given at creation, or derived from the former VM and disk. Not necessarily unique.
    pub name: Name,
    /// Virtual size of the disk.
    pub size: ByteCount,
    /// Storage pool; `null` for the host's default location.
    pub pool: Option<Name>,
    pub host: HostRef,
    /// The VM that attaches this volume at its next start.
    pub vm: Option<VmRef>,
}

/// Request body of `POST /volumes`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CreateVolume {
    pub name: Name,
    pub size: ByteCount,
    /// Id or name of the host that stores the volume.
    pub host: String,
    /// Storage pool on that host.
    #[serde(default)]
    pub pool: Option<Name>,
}

/// Request body of `POST /volumes/{volume}/resize`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ResizeVolume {
    /// New size. Volumes cannot shrink.
    pub size: ByteCount,
}
