//! libvirt domains that NovaCron does not manage.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::vm::{VmSpec, VmState};
use crate::{ByteCount, VcpuCount, VmId};

/// An agent's description of a libvirt domain that NovaCron does not manage.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct UnmanagedDomain {
    /// UUID of the domain.
    pub id: VmId,
    /// Domain name in libvirt, which may not be a valid [`Name`](crate::Name).
    pub name: String,
    pub state: VmState,
    pub cpus: VcpuCount,
    pub memory: ByteCount,
    pub disks: Vec<UnmanagedDisk>,
    /// Path of the UEFI variable store, if the VM would keep it. The file may not exist yet.
    pub nvram: Option<String>,
    /// Settings and devices that the VM would lose at its next start.
    pub dropped: Vec<String>,
    /// Whether NovaCron can take over this domain. `Ok` holds the equivalent VM spec, with its
    /// disks in the order of `disks`. `Err` lists what prevents the adoption.
    pub adoption: Result<Box<VmSpec>, Vec<String>>,
}

/// A disk of a libvirt domain that NovaCron does not manage.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UnmanagedDisk {
    /// Target device name, such as `vda`.
    pub device: String,
    /// Path on the host; empty if the disk is not backed by a file.
    pub file: String,
    /// Image format in libvirt's notation, such as `qcow2`.
    pub format: String,
}
