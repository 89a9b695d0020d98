//! Recovery plans, their tests and their failovers.

use novacron_protocol::federation::recovery::{RecoveryPlanSpec, RecoveryState};
use novacron_protocol::vm::VmStatus;
use novacron_protocol::{Name, ObjectId, UtcTime, VmId};
use serde::{Deserialize, Serialize};
use strum::Display;

use crate::operation::OperationRef;
use crate::resource::ResourceMeta;

/// Whether a cluster may run the VMs of a recovery plan, or stores their replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Display, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum RecoveryRole {
    Owner,
    Standby,
}

/// A recovery plan as one of its two clusters knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RecoveryPlanView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: RecoveryPlanSpec,
    /// The role of this cluster.
    pub role: RecoveryRole,
    /// Whether the VMs are away from the cluster that created the plan.
    pub failed_over: bool,
    /// Increases with each failover and failback.
    pub epoch: u32,
    pub state: RecoveryState,
    /// What keeps the plan from being ready or from making progress.
    pub problem: Option<String>,
    pub vms: Vec<RecoveryVmView>,
    /// The running or latest failover, failback, test or sync.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<OperationRef>,
}

/// The replica of a VM in a recovery plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RecoveryVmView {
    pub id: VmId,
    pub name: Name,
    /// The replica holds the VM's data as of this time; `null` until it is complete.
    pub replica_at: Option<UtcTime>,
    /// Name of the VM's copy in a test failover.
    pub test_vm: Option<Name>,
    /// State of the VM in this cluster, or else of its test copy.
    pub state: Option<VmStatus>,
}

/// Request for a failover or failback.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct RecoveryFailover {
    /// Take the VMs over without the owner. This loses their writes since the last replica, and
    /// they run in both clusters until the owner is reachable again or has been switched off.
    pub force: bool,
}

/// Request for a test failover.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct RecoveryTest {
    /// Managed network for all NICs of the test VMs. Without it, they have no NICs.
    pub network: Option<Name>,
}
