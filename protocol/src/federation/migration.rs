//! Migration of a VM to another cluster, called a move: the messages between the two control
//! planes, and the API types.
//!
//! The hosts transfer the guest as in any other migration. Each request may be lost, repeated or
//! delayed. See `docs/decisions/0021-migration-between-clusters.md`.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::host::HostPlatform;
use crate::vm::{PlatformPin, TargetState, VmSpec};
use crate::{ClusterId, Generation, HostId, Name, OperationId, VmId};

/// A request about one move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveRequest {
    /// The source's operation, which identifies the move in both clusters.
    pub id: OperationId,
    pub vm: VmId,
    pub step: MoveStep,
}

/// What a [`MoveRequest`] asks for. `host` is the destination host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveStep {
    /// The source asks the destination to reserve a host for the VM.
    Prepare(Box<MoveOffer>),
    /// The source has handed the VM over, and asks whether it has arrived.
    Commit { host: HostId },
    /// An operator has kept the VM in the source. The destination must keep its disks in the trash.
    Withdraw,
    /// The destination asks what has become of the move.
    Query { host: HostId, has_arrived: bool },
}

/// The state of a move in the responding cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveResponse {
    /// Nothing is decided yet. The request must be repeated.
    Pending,
    /// The destination needs the VM's images first.
    ImagesMissing,
    /// The destination does not take the VM.
    Refused { reason: String },
    /// The destination has reserved `host`, whose agent listens on `address`.
    Prepared { host: HostId, address: SocketAddr, warning: Option<String> },
    /// The source will never run the VM again.
    HandedOver,
    /// The destination has the VM in its previous power state.
    Arrived,
    /// The cluster has no record of the move. From a source, this means that the move was aborted,
    /// unless the VM has arrived.
    Unknown,
}

/// A VM as its source cluster describes it. The destination trusts none of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveOffer {
    pub project: Name,
    pub name: Name,
    /// Name of the libvirt domain, which cannot change while the guest runs.
    pub domain_name: Name,
    /// The spec, with the destination's networks and pools. Its user-data is plain text between the
    /// clusters, and encrypted in each of them.
    pub spec: VmSpec,
    pub target: TargetState,
    /// The source host.
    pub host: HostId,
    pub platform: Option<HostPlatform>,
    pub pin: Option<PlatformPin>,
    pub has_secure_boot_keys: Option<bool>,
    pub ports: Vec<OfferedPort>,
    /// Number of this migration. It and the next two counters continue in the destination, because
    /// a host that the VM returns to may remember them.
    pub attempt: u32,
    pub restarts: u32,
    pub actions: u32,
    /// The latest revision of the VM's desired state. The guest and its snapshots record revisions.
    pub revision: Generation,
    /// The revision in which the virtual hardware last changed.
    pub hardware_revision: Generation,
    /// The revision from which the guest was started.
    pub defined_revision: Generation,
}

/// The settings that a guest has from a managed network of the source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedPort {
    /// The NIC's [`slot`](crate::vm::Nic::slot).
    pub slot: u8,
    /// In bytes.
    pub mtu: u16,
    pub addresses: Vec<IpAddr>,
}

/// Tells an agent that the other host in a VM's migration belongs to `cluster`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredMove {
    /// The control plane reads this back after it was restored from a backup.
    pub id: OperationId,
    pub cluster: ClusterId,
}

/// Status of a VM's migration to or from another cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ClusterMigrationView {
    /// The other cluster.
    pub cluster: Name,
    pub phase: ClusterMigrationPhase,
    /// Why the migration cannot end without an operator.
    pub problem: Option<String>,
}

/// Phases of a migration between clusters. The first four occur in the source cluster, and the last
/// two in the destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema, strum::Display, strum::VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum ClusterMigrationPhase {
    /// The destination is getting the VM's images and reserving a host.
    Preparing,
    /// The VM's disks and memory are being copied.
    Transferring,
    /// The source host has not yet reported whether the cancellation succeeded.
    Cancelling,
    /// The destination owns the VM. The source keeps its disks until the VM has arrived.
    HandedOver,
    /// A host is reserved, but runs the VM only after the handover.
    Receiving,
    /// This cluster owns the VM, whose host has not reported it yet.
    Received,
}

impl ClusterMigrationPhase {
    pub const ALL: &[Self] = <Self as strum::VariantArray>::VARIANTS;

    /// Whether this is a phase of the source cluster.
    pub const fn is_outgoing(self) -> bool {
        !matches!(self, Self::Receiving | Self::Received)
    }
}

/// The cluster that an operator declares to be the owner of a migrating VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MigrationOwner {
    /// This cluster keeps the VM. The other cluster must not be running it.
    Here,
    /// This cluster gives the VM up, and keeps its copy of the disks in the trash.
    Peer,
}
