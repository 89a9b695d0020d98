//! Commands on the cluster and its membership.

use novacron_protocol::version::Version;
use novacron_protocol::wire::join::MemberAddresses;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{
    ClusterId, Digest, HostId, LogIndex, MemberId, Millis, Name, Timestamp, TokenId,
};
use serde::{Deserialize, Serialize};

use super::login::NewUser;
use crate::resources::member::MemberSpec;
use crate::resources::token::TokenSpec;
use crate::store::Manifest;

pub type NewMember = Manifest<MemberSpec>;
pub type NewToken = Manifest<TokenSpec>;

/// A command on the cluster as a whole.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterCommand {
    /// Creates the cluster with its first member and administrator.
    Initialise { cluster: ClusterId, name: Name, member: NewMember, admin: NewUser },
    /// Admits a host or member that presents a join token. A retry with the same public key gets
    /// the same result.
    Redeem(Redemption),
    /// Emits an event for a request that failed authentication or authorisation.
    RecordRejection { request: String, reason: String },
    /// Records a backup in the event log. This command is the last Raft log entry that the backup
    /// includes.
    RecordBackup,
    /// Records the time at which each listed member became unreachable. `None` marks a member as
    /// reachable again.
    SetReachability { members: Vec<(MemberId, Option<Timestamp>)> },
    /// Sets how long a control-plane member may be unreachable before it is removed automatically.
    /// `None` disables removal.
    SetAutopilot { remove_dead_after: Option<Millis> },
    /// Validates a request to transfer Raft leadership and records it in the audit log. The
    /// transfer itself happens afterwards, outside the state machine.
    TransferLeadership { to: Option<MemberId> },
    /// Makes `survivor` the only member after a permanent loss of quorum. `last` is the index of
    /// its last log entry. This command is applied offline, without Raft consensus.
    Recover { survivor: MemberId, last: LogIndex },
    /// Moves the only member to other addresses. This command is applied offline too.
    SetMemberAddresses { member: MemberId, addresses: MemberAddresses },
    /// Suspends automatic failover and self-fencing.
    Disarm { reason: String },
    /// Resumes automatic failover and self-fencing.
    Arm,
    /// Finalizes an upgrade, and raises the cluster version to one that all members support.
    Upgrade { to: Version },
    /// Sets the cluster's time back after a leader's clock was ahead.
    CorrectTime { to: Timestamp },
    /// Ends recovery mode. With `force`, also if some hosts have not reported.
    AcceptRestore { force: bool },
    /// Sets the age public key that opens every repository and control-plane backup.
    SetRecoveryKey { public_key: String },
}

impl ClusterCommand {
    pub(super) fn version(&self) -> Version {
        match self {
            Self::Initialise { .. }
            | Self::Redeem(_)
            | Self::RecordRejection { .. }
            | Self::RecordBackup
            | Self::SetReachability { .. }
            | Self::SetAutopilot { .. }
            | Self::TransferLeadership { .. }
            | Self::Recover { .. }
            | Self::SetMemberAddresses { .. }
            | Self::Disarm { .. }
            | Self::Arm
            | Self::SetRecoveryKey { .. }
            | Self::AcceptRestore { .. }
            | Self::CorrectTime { .. }
            | Self::Upgrade { .. } => Version::FIRST,
        }
    }
}

/// A request to join the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redemption {
    pub token: TokenId,
    /// BLAKE3 hash of the join token's secret, as presented by the joining node.
    pub secret: Digest,
    pub role: JoinRole,
    /// BLAKE3 hash of the joining node's public key.
    pub key: Digest,
    pub name: Name,
    /// The id for a new host. Ignored if the host is already known.
    pub host: HostId,
    /// The listen addresses of a new member.
    pub member: Option<MemberAddresses>,
}
