//! The choice of a cluster for a new VM.

use novacron_protocol::identity::project::QuotaUsage;
use novacron_protocol::scheduling::cost::CostEstimate;
use novacron_protocol::{HostRef, Name, ObjectId, UtcTime};
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// Room for a future VM of the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReservationView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    /// `null` if the host has been removed.
    pub host: Option<HostRef>,
    /// What the reservation adds to the project's quota usage.
    pub usage: QuotaUsage,
    /// The VM's price on that host; `null` unless its host group has prices.
    pub cost: Option<CostEstimate>,
    pub expires_at: UtcTime,
}

/// Response to `POST /federation/placements`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct GlobalPlacement {
    /// The chosen cluster; `null` in a dry run if no cluster can take the VM.
    pub cluster: Option<Name>,
    /// The reservation in that cluster; `null` in a dry run.
    pub reservation: Option<ReservationView>,
    /// Every cluster that was considered, best first.
    pub clusters: Vec<ClusterEvaluation>,
}

/// How well one cluster suits a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ClusterEvaluation {
    pub cluster: Name,
    /// Why the cluster cannot take the VM; `null` if it can.
    pub refusal: Option<String>,
    /// From 0 to 1000; `null` if the cluster cannot take the VM or the caller may not read hosts.
    pub score: Option<u32>,
    /// The host that the cluster would choose.
    pub host: Option<Name>,
    /// The free share of the cluster's CPUs or memory, whichever is smaller, from 0 to 1000.
    pub free_permille: Option<u32>,
    pub cost: Option<CostEstimate>,
    /// Round-trip time from the responding member.
    pub rtt_ms: Option<u64>,
}
