//! Cluster status as seen by one member.

pub mod doctor;
pub mod overview;
pub mod recovery;

use novacron_protocol::cluster::ClusterCounts;
use novacron_protocol::cluster::drill::{BlastRadius, DrillResult, StartDrill};
use novacron_protocol::cluster::upgrade::Upgrade;
use novacron_protocol::{ClusterId, LogIndex, Millis, Name, ObjectId, Term, UtcTime};
use serde::{Deserialize, Serialize};

use crate::member::MemberRef;
use crate::operation::OperationRef;
use crate::resource::ResourceMeta;

/// Response to `GET /cluster`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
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
    /// Background tasks, if the responding member is the leader and the caller may read members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leader_tasks: Vec<LeaderTaskView>,
}

/// A background task of the leader, such as `schedules` or `alerts`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LeaderTaskView {
    pub name: String,
    /// Time since its last pass ended; `null` before the first. Some tasks run only after a change.
    pub last_run_ago_ms: Option<Millis>,
    /// Time for which every pass has failed; `null` if the last one succeeded.
    pub failing_for_ms: Option<Millis>,
    /// The error of the last pass.
    pub error: Option<String>,
}

/// The protocol version that the cluster uses, and the newest one that the responding member
/// supports. The two can differ during a rolling upgrade. An API request is rejected if it needs a
/// newer version than the cluster uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ProtocolVersions {
    /// Protocol version that all members support.
    pub cluster: u16,
    /// Newest protocol version that the responding member supports.
    pub member: u16,
}

/// Response to `GET /health` and `GET /health/ready`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HealthStatus {
    /// Always `ok`; an unhealthy member responds with an error.
    pub status: String,
}

/// A running or past drill. Its name is its id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DrillView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: StartDrill,
    /// The fault in words, such as `isolate host h1`.
    pub summary: String,
    /// Names of the member, hosts or VM to which the fault applies.
    pub targets: Vec<Name>,
    pub affected: BlastRadius,
    /// Whether the drill is in progress, which keeps others from starting.
    pub running: bool,
    /// `null` while the drill runs, and if its client never reported a result.
    pub result: Option<DrillResult>,
}

impl DrillView {
    /// Returns `running`, the outcome, or `expired` if no result was reported in time.
    pub fn state(&self) -> String {
        match &self.result {
            Some(result) => result.outcome.to_string(),
            None => if self.running { "running" } else { "expired" }.to_owned(),
        }
    }
}

/// Response to `GET /upgrade`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UpgradeView {
    /// The current or latest upgrade; `null` if there has been none.
    pub upgrade: Option<Upgrade>,
    /// The running or latest operation: an upgrade, a rollback or a rolling reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<OperationRef>,
}
