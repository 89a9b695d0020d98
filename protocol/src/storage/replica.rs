//! Disk replicas: copies of a VM's disks on another host, used for failover.
//!
//! The control plane tells one host to send the replica and another to store it. Their agents
//! transfer the data directly ([`wire::call`](crate::wire::call)) and report the result.

use std::net::SocketAddr;
use std::str::FromStr;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::types::repr::serde_as_text;
use crate::types::unit::DurationError;
use crate::{ByteCount, ClusterId, HostId, Millis, Name, ObjectId, Timestamp, VmId};

/// Interval between two replications of a VM's disks, written like `15m`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, derive_more::Display)]
pub struct ReplicationInterval(pub Millis);

/// Tells a host whether it sends or stores the disk replica of one VM.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct DesiredReplica {
    pub vm: VmId,
    pub side: ReplicationSide,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub enum ReplicationSide {
    /// This host runs the VM and replicates its disks to host `to`.
    Sender { to: HostId, address: SocketAddr },
    /// This host stores the replica and accepts updates from host `from`.
    Receiver { from: Option<HostId> },
    /// The replica on this host is no longer used, but may be the only copy of the VM's data. The
    /// host keeps it in the trash, and then reports that it has no replica. The entry belongs to
    /// the given project; `None` is the default project.
    Retain(Option<Name>),
    /// This host runs the VM and replicates its disks to host `to` of a peer cluster. A new,
    /// non-zero `request` asks for a copy now; see [`ReplicaStatus::Synced`].
    PeerSender { cluster: ClusterId, to: HostId, address: SocketAddr, request: u64 },
    /// This host stores the replica of a peer cluster's VM, and accepts updates from that cluster's
    /// host `from`. `disks` gives the pool and the virtual size of each disk that it may send.
    PeerReceiver { cluster: ClusterId, from: Option<HostId>, disks: Vec<(ReplicaFile, ByteCount)> },
}

/// An agent's report on a disk replica that its host sends or stores.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct ObservedReplica {
    pub vm: VmId,
    pub status: ReplicaStatus,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub enum ReplicaStatus {
    /// Point in time that the stored replica reflects; `None` until a full copy exists.
    Receiver(Option<Timestamp>),
    /// Error of the last replication attempt, empty on success. At most `REPLICA_ERROR_LEN_MAX`
    /// bytes.
    Sender(String),
    /// The last replication succeeded, and began after the agent had received this `request` of
    /// [`ReplicationSide::PeerSender`].
    Synced(u64),
}

/// Identifies the content of a replica after and before an update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct ReplicaVersion {
    pub point: ObjectId,
    /// The point that the replica must be at; `None` if the update replaces all disks.
    pub parent: Option<ObjectId>,
}

/// One file of a VM's disk replica: a disk, the UEFI NVRAM or the TPM state.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize, Deserialize)]
pub struct ReplicaFile {
    pub role: ReplicaFileRole,
    /// Storage pool in which to place this replicated file if the VM fails over.
    pub pool: Option<Name>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize, Deserialize)]
pub enum ReplicaFileRole {
    Root,
    Data(Name),
    /// The UEFI variable store.
    Nvram,
    /// The permanent state of the TPM.
    Tpm,
}

impl ReplicaFileRole {
    pub fn is_disk(&self) -> bool {
        matches!(self, Self::Root | Self::Data(_))
    }
}

impl FromStr for ReplicationInterval {
    type Err = DurationError;

    fn from_str(text: &str) -> Result<Self, DurationError> {
        text.parse().map(Self)
    }
}

serde_as_text!(ReplicationInterval);
