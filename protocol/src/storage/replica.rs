//! Disk replicas: copies of a VM's disks on another host, used for failover.
//!
//! The control plane tells one host to send the replica and another to store it. Their agents
//! transfer the data directly ([`wire::call`](crate::wire::call)) and report the result.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::str::FromStr;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::storage::missing::DiskIds;
use crate::types::repr::serde_as_text;
use crate::types::unit::DurationError;
use crate::{
    ByteCount, ClusterId, Digest, HostId, Millis, Name, ObjectId, OperationId, Timestamp, VmId,
};

/// The TCP ports of synchronous replicas. A host uses one for each disk that it sends or stores.
pub const SYNC_PORTS: Range<u16> = 21_000..22_000;

/// When a VM's writes reach its replica, written like `15m` or `sync`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, derive_more::Display)]
pub enum Replication {
    /// Copies of the disks are sent at this interval.
    Every(Millis),
    /// A write completes when both hosts have it.
    #[display("sync")]
    Sync,
}

impl Replication {
    pub const fn interval(self) -> Option<Millis> {
        match self {
            Self::Every(interval) => Some(interval),
            Self::Sync => None,
        }
    }
}

/// A request to the host of a synchronous replica to connect its copies of `disks`.
#[derive(Clone, PartialEq, Eq, Encode, Decode, derive_more::Debug)]
#[debug("ReplicaConnection({vm})")]
pub struct ReplicaConnection {
    pub vm: VmId,
    /// The addresses of the caller and the callee.
    pub addresses: (IpAddr, IpAddr),
    /// A new random key, with which the two kernels authenticate each other.
    pub secret: u128,
    /// The time without an answer after which a connection counts as lost.
    pub timeout: Millis,
    /// Whether the caller may have writes that the replica lacks. Its disks then win.
    pub has_diverged: bool,
    /// At most `REPLICA_FILES_MAX`.
    pub disks: Vec<ReplicaDisk>,
}

/// One disk of a [`ReplicaConnection`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ReplicaDisk {
    pub file: ReplicaFile,
    pub size: ByteCount,
    /// Two copies with the same id know which of their blocks differ.
    pub pair: ObjectId,
    /// The caller's port, one of [`SYNC_PORTS`].
    pub port: u16,
    /// Whether the copy must forget what it knows about the differences, and compare all blocks.
    pub restarts: bool,
}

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
    /// Like `Receiver`, for a complete replica that is known to be a copy of `disks`.
    Stored { at: Timestamp, disks: ReplicatedDisks },
    /// Like `Sender`, while a disk has failed and only the synchronous replica has the VM's last writes.
    Ahead(String),
}

/// Identifies the disks that a replica is a copy of, or that a VM has now.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct ReplicatedDisks {
    /// A hash of each disk's name, pool and id. A report on all replicas of a host must stay small.
    pub hashes: BTreeSet<u64>,
    /// See [`DesiredVm::rollbacks`](crate::wire::desired::DesiredVm::rollbacks).
    pub rollbacks: u32,
    /// The latest restore that was requested on the VM's host, which alone knows of it.
    pub local_restore: Option<OperationId>,
    /// What a replica lacks according to the VM's host.
    pub known_gap: Option<ReplicaGap>,
}

/// Why a VM cannot fail over to a complete replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[derive(derive_more::Display)]
pub enum ReplicaGap {
    #[display("its replica lacks a disk that was attached or moved")]
    MissingDisk,
    #[display("its replica is older than a restore or revert of its disks")]
    Rollback,
}

impl ReplicatedDisks {
    /// Describes a root disk in `root_pool`, and `data_disks`, each with its name and pool.
    pub(crate) fn new<'a>(
        root_pool: Option<&Name>,
        data_disks: impl Iterator<Item = (&'a Name, Option<&'a Name>)>,
        ids: &DiskIds,
        rollbacks: u32,
    ) -> Self {
        let hash = |name: &str, pool: Option<&Name>, id: Option<&OperationId>| {
            let (pool, id) = (pool.map_or("", Name::as_str), id.map(ToString::to_string));
            let text = format!("{name} {pool} {}", id.unwrap_or_default());
            let digest = Digest::of(text.as_bytes());
            u64::from_le_bytes(std::array::from_fn(|at| digest.0[at]))
        };
        let data = data_disks.map(|(name, pool)| hash(name.as_str(), pool, ids.0.get(name)));
        let hashes = data.chain([hash("", root_pool, None)]).collect();
        Self { hashes, rollbacks, ..Self::default() }
    }

    /// Returns what keeps a replica of these disks from taking the place of the `current` ones.
    pub fn gap_to(&self, current: &Self) -> Option<ReplicaGap> {
        let is_rolled_back = self.known_gap == Some(ReplicaGap::Rollback)
            || self.rollbacks < current.rollbacks
            || current.local_restore.is_some_and(|id| self.local_restore != Some(id));
        if is_rolled_back {
            return Some(ReplicaGap::Rollback);
        }
        (!current.hashes.is_subset(&self.hashes)).then_some(ReplicaGap::MissingDisk)
    }

    /// Whether a standby host may start a VM from a replica of these disks. The spec that it knows
    /// may be old, so a further disk in the replica may be one that the VM needs.
    pub fn suits_standby(&self, known: &Self) -> bool {
        self.known_gap.or(self.gap_to(known)).is_none() && self.hashes == known.hashes
    }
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

impl FromStr for Replication {
    type Err = DurationError;

    fn from_str(text: &str) -> Result<Self, DurationError> {
        if text == "sync" { Ok(Self::Sync) } else { text.parse().map(Self::Every) }
    }
}

serde_as_text!(Replication);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::VcpuCount;
    use crate::vm::{DataDisk, VmSpec};

    fn id(n: u128) -> OperationId {
        OperationId::from_uuid(uuid::Uuid::from_u128(n))
    }

    /// Describes a VM whose data disk, if any, has this id and pool.
    fn disks(data: Option<(u128, Option<&str>)>) -> ReplicatedDisks {
        let mut spec = VmSpec::new(VcpuCount(1), ByteCount::mib(64), None);
        let mut ids = DiskIds::default();
        if let Some((n, pool)) = data {
            let mut disk = DataDisk::new("data".parse().unwrap(), ByteCount::mib(8));
            disk.pool = pool.map(|pool| pool.parse().unwrap());
            ids.0.insert(disk.name.clone(), id(n));
            spec.disks.push(disk);
        }
        spec.replicated_disks(&ids, 0)
    }

    #[test]
    fn replica_must_have_every_disk_and_follow_every_rollback() {
        let replica = disks(Some((1, None)));
        assert!(replica.suits_standby(&replica));
        for (current, gap) in [
            (disks(None), None),
            (disks(Some((2, None))), Some(ReplicaGap::MissingDisk)),
            (disks(Some((1, Some("fast")))), Some(ReplicaGap::MissingDisk)),
            (ReplicatedDisks { rollbacks: 1, ..replica.clone() }, Some(ReplicaGap::Rollback)),
            (
                ReplicatedDisks { local_restore: Some(id(3)), ..replica.clone() },
                Some(ReplicaGap::Rollback),
            ),
        ] {
            assert_eq!(replica.gap_to(&current), gap, "{current:?}");
            assert!(!replica.suits_standby(&current), "{current:?}");
        }
    }
}
