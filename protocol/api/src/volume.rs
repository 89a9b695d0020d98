//! Volumes: disks that are not attached to a VM.

use novacron_protocol::{ByteCount, HostRef, Labels, Name, VmRef, VolumeId};
use serde::{Deserialize, Serialize};

use crate::operation::OperationRef;
use crate::resource::ResourceManifest;

/// A detached disk on a host or in a shared pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct VolumeView {
    pub id: VolumeId,
    /// Name of the volume, not necessarily unique. A volume that was detached from a VM is named
    /// after that VM and disk.
    pub name: Name,
    pub project: Name,
    /// Always empty: hosts store no labels for volumes.
    pub labels: Labels,
    pub spec: VolumeSpec,
    /// `null` for a volume in a shared pool.
    pub host: Option<HostRef>,
    /// The VM whose spec refers to this volume, if any. The volume is attached when that VM next
    /// starts.
    pub vm: Option<VmRef>,
    /// The running or latest move to another pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<OperationRef>,
}

/// Request body of `POST /volumes`.
pub type CreateVolume = ResourceManifest<VolumeSpec>;

/// Size and location of a volume. Only the size can change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeSpec {
    /// Virtual size of the disk.
    pub size: ByteCount,
    /// Id or name of the host that stores the volume. Ignored for a shared pool.
    #[serde(default)]
    pub host: Option<String>,
    /// Storage pool that holds the volume; `null` for the host's default disk location.
    #[serde(default)]
    pub pool: Option<Name>,
}

/// Request body of `POST /volumes/{volume}/resize`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ResizeVolume {
    /// New size. Volumes cannot shrink.
    pub size: ByteCount,
}

/// Request body of `POST /volumes/{volume}/move`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MoveVolume {
    /// The destination pool; `null` for the host's default disk location.
    pub pool: Option<Name>,
    /// Id or name of the host that copies the volume, and stores it if `pool` is not shared. The
    /// default is the volume's host.
    pub host: Option<String>,
}
