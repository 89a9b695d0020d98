//! Members of the control plane.

use novacron_protocol::{DialAddress, MemberId, Millis, Name, UtcTime};
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// Reference to a member by id and name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MemberRef {
    pub id: MemberId,
    pub name: Name,
}

/// A control-plane member and its Raft role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MemberView {
    #[serde(flatten)]
    pub meta: ResourceMeta<MemberId>,
    pub role: MemberRole,
    /// Whether the responding member considers this member the leader.
    pub leader: bool,
    /// QUIC address, for members and agents.
    #[schema(value_type = String)]
    pub cluster_address: DialAddress,
    /// HTTPS address, for clients.
    #[schema(value_type = String)]
    pub api_address: DialAddress,
    /// When the member became unreachable from the leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreachable_since: Option<UtcTime>,
    /// The existing member that this member is replacing. The existing member is removed once this
    /// member has caught up with the Raft log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<MemberId>,
}

/// Request body of `POST /cluster/leadership`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TransferLeadership {
    /// The new leader. Defaults to the voter with the most up-to-date log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<MemberId>,
}

/// Response to `POST /cluster/leadership`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LeadershipTransferred {
    pub from: MemberRef,
    pub to: MemberRef,
    /// Duration of the leadership transfer, measured by the responding member.
    pub took_ms: Millis,
}

/// Settings for the automatic removal of dead members (`GET` and `PUT /cluster/autopilot`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AutopilotSettings {
    /// Time after which an unreachable member is removed, from 1 minute to 1 year. A member is
    /// removed only if at least three voters remain. `null` disables automatic removal.
    pub remove_dead_after_ms: Option<Millis>,
}

/// Smallest allowed value of `remove_dead_after_ms`, long enough that a rebooting member is not
/// removed.
pub const DEAD_AFTER_MIN: Millis = Millis(60_000);
pub const DEAD_AFTER_MAX: Millis = Millis(366 * 24 * 3_600 * 1_000);

/// A member's role in the Raft group. The roles are listed in the order in which a member passes
/// through them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum MemberRole {
    /// Admitted to the cluster, but not yet in the Raft group.
    Joining,
    /// Replicates the Raft log without voting.
    Learner,
    Voter,
    /// Being removed from the Raft group.
    Leaving,
}
