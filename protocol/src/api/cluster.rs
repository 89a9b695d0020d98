//! Cluster status as seen by one member.

pub mod doctor;
pub mod drill;
pub mod overview;
pub mod upgrade;

use serde::{Deserialize, Serialize};

use crate::api::common::time::UtcTime;
use crate::api::member::MemberRef;
use crate::{ClusterId, LogIndex, Name, Term};

/// Response to `GET /cluster`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ClusterView {
    pub id: ClusterId,
    pub name: Name,
    pub created_at: UtcTime,
    /// The Raft leader; `null` if the responding member knows of none.
    pub leader: Option<MemberRef>,
    pub term: Term,
    /// The member that answered this request. The `committed` and `applied` fields are indexes into
    /// its Raft log.
    pub member: MemberRef,
    pub committed: LogIndex,
    pub applied: LogIndex,
    pub counts: ClusterCounts,
    /// Software version of the responding member.
    pub version: String,
    /// Protocol versions of the cluster and of the responding member.
    #[serde(default)]
    pub protocol: Option<ProtocolVersions>,
}

/// The protocol version that the cluster uses, and the newest one that the responding member
/// supports. The two can differ during a rolling upgrade. An API request is rejected if it needs a
/// newer version than the cluster uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProtocolVersions {
    /// Protocol version that all members support.
    pub cluster: u16,
    /// Newest protocol version that the responding member supports.
    pub member: u16,
}

/// Number of objects of each kind in the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ClusterCounts {
    pub members: u32,
    pub voters: u32,
    pub hosts: u32,
    pub hosts_connected: u32,
    pub vms: u32,
    pub vms_running: u32,
    pub images: u32,
    pub operations_open: u32,
}

/// Response to `GET /health` and `GET /health/ready`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HealthStatus {
    /// Always `ok`; an unhealthy member responds with an error.
    pub status: String,
}
