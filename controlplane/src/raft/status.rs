//! Types in which the Raft driver reports its own status and the result of each applied command.

use novacron_controlplane_core::outcome::ApplyResult;
use novacron_protocol::{LogIndex, MemberId, Term};

/// Log index and result of an applied command.
#[derive(Debug, Clone)]
pub struct WriteResult {
    pub index: LogIndex,
    pub applied: ApplyResult,
}

/// This member's Raft role and log position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftStatus {
    pub member: MemberId,
    pub term: Term,
    pub leader: Option<MemberId>,
    pub applied: LogIndex,
    pub committed: LogIndex,
    /// Whether this member is the leader and has applied all entries of earlier terms.
    pub ready: bool,
    /// Time of the last message from a leader.
    pub leader_last_seen: std::time::Instant,
}

impl RaftStatus {
    pub(crate) fn idle(member: MemberId, now: std::time::Instant) -> Self {
        Self {
            member,
            term: Term(0),
            leader: None,
            applied: LogIndex(0),
            committed: LogIndex(0),
            ready: false,
            leader_last_seen: now,
        }
    }

    pub fn is_leader(&self) -> bool {
        self.leader == Some(self.member)
    }

    /// Returns whether both statuses have the same leader and term.
    pub(crate) fn has_same_leader(&self, other: &Self) -> bool {
        (self.leader, self.term) == (other.leader, other.term)
    }
}
