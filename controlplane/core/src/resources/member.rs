//! Control-plane members.

use novacron_protocol::limits::MEMBERS_MAX;
use novacron_protocol::version::Version;
use novacron_protocol::wire::join::MemberAddresses;
use novacron_protocol::{Digest, MemberId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::store::{Object, Spec};

/// A control-plane server.
pub type Member = Object<MemberSpec>;

/// A control-plane member's network addresses and public key hash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberSpec {
    pub addresses: MemberAddresses,
    /// BLAKE3 hash of the member's public key.
    pub key: Digest,
}

/// A control-plane member's Raft role and reachability.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    pub role: MemberRole,
    /// The member that this member joined to replace. The old member is removed once this one has
    /// caught up with the Raft log.
    pub replaces: Option<MemberId>,
    /// The time at which the leader lost contact. `None` while the member is reachable.
    pub unreachable_since: Option<Timestamp>,
}

impl Spec for MemberSpec {
    type Id = MemberId;
    type Status = MemberStatus;
    type Key = ();
    const NOUN: &str = "member";
    const LIMIT: usize = MEMBERS_MAX;
    const SINCE: Version = Version::FIRST;
}

/// A member's role in Raft, in lifecycle order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum MemberRole {
    /// The member's join request was accepted, but the member is not yet in the Raft configuration.
    #[default]
    Joining,
    /// The member receives the Raft log but does not vote.
    Learner,
    Voter,
    /// The member is being removed from the Raft group.
    Leaving,
}
