//! Virtual machines.

use std::net::IpAddr;

use novacron_protocol::backup::restore::RestoreView;
use novacron_protocol::federation::migration::ClusterMigrationView;
use novacron_protocol::network::status::PortView;
use novacron_protocol::scheduling::dedicated::DedicatedAssignment;
use novacron_protocol::storage::encryption::VmEncryption;
use novacron_protocol::storage::missing::{DiskSource, MissingDisks};
use novacron_protocol::vm::{GuestHealth, PlatformPin, TargetState, VmSpec, VmState, VmStatus};
use novacron_protocol::{ByteCount, HostRef, ImageId, Labels, Name, UtcTime, VmId};
use serde::{Deserialize, Serialize};

use crate::migration::MigrationView;
use crate::operation::{OperationRef, OperationView};
use crate::resource::ResourceMeta;

/// Request body of `POST /vms`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateVm {
    pub name: Name,
    /// Labels to add to `spec.labels`.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    pub spec: VmSpec,
    /// Whether to start the VM after placement.
    #[serde(default)]
    pub start: StartChoice,
}

/// Request body of `POST /vms/{vm}/clone`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CloneVm {
    pub name: Name,
    /// Whether to start the clone once its disks are copied.
    #[serde(default)]
    pub start: StartChoice,
    /// cloud-init network-config of the clone; an empty string selects DHCP. Required if the
    /// source's has a static IP address or a MAC address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_config: Option<String>,
}

/// Whether a new VM is started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum StartChoice {
    #[default]
    Start,
    LeaveStopped,
}

/// Request body of `POST /vms/{vm}/rename`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RenameVm {
    /// The new name.
    pub name: Name,
}

/// Request body of `POST /vms/{vm}/rebuild`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RebuildVm {
    /// The image of the new root disk.
    pub image: ImageId,
}

/// Request body of `POST /vms/{vm}/recover`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecoverVm {
    pub from: DiskSource,
}

/// Request body of `POST /vms/{vm}/snapshots`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TakeSnapshot {
    pub name: Name,
}

/// A snapshot of a VM's disks and, if the VM was running, its memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SnapshotView {
    /// Snapshot name in libvirt; arbitrary text, because snapshots can be created outside NovaCron.
    pub name: String,
    pub taken_at: UtcTime,
    /// The libvirt domain state at the time of the snapshot.
    pub state: String,
}

/// A VM with its spec, placement and last observed state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct VmView {
    #[serde(flatten)]
    pub meta: ResourceMeta<VmId>,
    pub spec: VmSpec,
    pub target: TargetState,
    /// The machine version and CPU that the VM keeps on every host, once it is placed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pin: Option<PlatformPin>,
    /// The NUMA nodes, CPUs and devices that the VM has on its host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dedicated: Option<DedicatedAssignment>,
    /// Whether the VM was stopped to make room for a VM of higher priority.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub preempted: bool,
    /// The restore in progress, also while the VM already runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<RestoreView>,
    /// Set while the VM has failed because its host lacks disks that it once had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing_disks: Option<MissingDisks>,
    /// The VM's host; `null` until the VM is placed.
    pub host: Option<HostRef>,
    /// The site of `host`, or of the host that the VM lost. A cloud host has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// Whether `host` is a cloud host. The cloud then provides the VM's NIC.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub on_cloud_host: bool,
    pub observed: ObservedView,
    /// One-word status of the VM, derived from its requested state, its placement and the state
    /// that its host last reported.
    pub state: VmStatus,
    /// The health of a running guest that has a health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<GuestHealth>,
    /// Name of the image that the VM's host has or downloads for a rebuild.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_image: Option<Name>,
    /// Whether some changes to `spec` take effect only after a restart.
    #[serde(default)]
    pub needs_restart: bool,
    /// Why a change could not be applied to the running guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart_reason: Option<String>,
    /// Name of the image in `spec.image`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_name: Option<Name>,
    /// Size of the root disk: `spec.disk`, or else that of the image's disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_size: Option<ByteCount>,
    /// The operation in progress on the VM, if any.
    pub operation: Option<OperationRef>,
    /// The activities of the VM, such as `migrating` or `being-cloned`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub activities: Vec<String>,
    /// The actions that the VM's state and activities allow now, such as `stop` or `migrate`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_actions: Vec<String>,
    /// The migration in progress, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<MigrationView>,
    /// The migration to or from another cluster. Both clusters list the VM until it ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_migration: Option<ClusterMigrationView>,
    /// The host that takes an HA VM over without the control plane.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<Name>,
    /// Why an HA VM would not restart by itself if its host failed now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unprotected: Option<String>,
    /// Absent if the VM's files are not encrypted, and no policy asks for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<VmEncryption>,
    /// Status of the VM's disk replica, if one exists or is requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<ReplicaView>,
    /// The assigned IP addresses, then the others last seen in the guest, which it controls.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<IpAddr>,
    /// The NICs on managed networks, with their assigned addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortView>,
}

/// A replica of a VM's disks on another host, used for failover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReplicaView {
    /// The host that stores the replica of the VM's disks; `null` while no host can store it.
    pub host: Option<HostRef>,
    /// The disk replica holds the VM's data as of this time; `null` until the first full copy
    /// completes.
    pub at: Option<UtcTime>,
    /// Why the replica of the VM's disks is missing or out of date.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The last reported state of a VM. A VM on an unreachable host is unknown, never assumed stopped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum ObservedView {
    /// The VM is not placed, or its host has not reported it yet.
    Absent,
    Known {
        state: VmState,
        at: UtcTime,
        /// Why the VM has failed or is still preparing, or how its domain has drifted from the
        /// spec.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<String>,
    },
    /// The VM's host is unreachable; `last` is the last reported state.
    Unknown { since: UtcTime, last: Option<VmState> },
}

/// Response (202) to an asynchronous VM request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct VmAccepted {
    pub operation: OperationView,
    /// The VM that the request acts on; `null` if it has already been deleted.
    pub vm: Option<VmView>,
    /// Likely mistakes and side effects of the request, which do not prevent it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// Response to `POST /vms?dry_run=true`: the placement that the VM would get.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct VmDryRun {
    /// The chosen host; `null` if the VM would stay pending.
    pub host: Option<HostRef>,
    /// The price on that host; `null` unless its host group has prices.
    pub cost: Option<novacron_protocol::scheduling::cost::CostEstimate>,
    pub explanation: PlacementExplanation,
    /// Likely mistakes and side effects of the request, which do not prevent it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// Explanation of a placement decision, with an evaluation of each host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PlacementExplanation {
    /// The VM's host; `null` while the VM is pending.
    pub placed_on: Option<HostRef>,
    /// One-sentence summary of the placement decision.
    pub summary: String,
    /// Up to `limit` evaluated hosts, best first.
    pub hosts: Vec<HostEvaluation>,
    /// Number of hosts that can run the VM, including those that the request's `limit` omits from
    /// `hosts`.
    pub feasible: u32,
    pub infeasible: u32,
}

/// The scheduler's evaluation of one host for a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostEvaluation {
    pub host: HostRef,
    /// Placement score from 0 to 1000; `null` if the host cannot run the VM or the caller may not
    /// read hosts.
    pub score: Option<u32>,
    /// One sentence that gives the host's placement score or explains why it cannot run the VM.
    pub summary: String,
    /// Components of the score; empty if the host cannot run the VM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<ScorePart>,
    /// All reasons why the host cannot run the VM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filter_reasons: Vec<String>,
}

/// One weighted component of a placement score.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ScorePart {
    pub name: String,
    /// Score of this component, from 0 to 1000.
    pub permille: u32,
    pub weight: u32,
    pub text: String,
}
