//! Reconciles the Raft configuration with the members in the state, one change at a time.
//!
//! A new member starts as a learner and is promoted when it has caught up. A replacement is swapped
//! in by joint consensus, so the number of voters never drops. A leader transfers leadership before
//! it leaves. No member is removed unless the remaining voters have a reachable quorum.

use novacron_protocol::{LogIndex, MemberId};

use crate::resources::member::{Member, MemberRole};
use crate::state::State;

/// Maximum number of log entries by which a Raft learner may lag and still be promoted to voter. A
/// learner can close such a gap within one heartbeat.
const CAUGHT_UP_WITHIN: u64 = 100;

/// A Raft membership change or leadership transfer for the leader to perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipStep {
    AddLearner(MemberId),
    Promote(MemberId),
    /// Promotes the learner `new` to voter and removes the member `old`, using Raft joint
    /// consensus.
    Replace {
        old: MemberId,
        new: MemberId,
    },
    Remove(MemberId),
    /// Transfers leadership to the given member, so that the current leader can leave.
    TransferLeadership(MemberId),
}

/// One Raft member's reachability and replication progress, as seen by the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberProgress {
    pub member: MemberId,
    /// Index of the last Raft log entry known to be replicated on this member (Raft's
    /// `matchIndex`).
    pub matched: LogIndex,
    pub votes: bool,
    /// Whether the member responded within the last election timeout.
    pub is_active: bool,
}

/// Returns the next membership change for the Raft leader to make, if any. `own` is the leader's
/// id, and `group` has each member's replication progress.
pub fn next_step(state: &State, own: MemberId, group: &[MemberProgress]) -> Option<MembershipStep> {
    let group = RaftGroup { own, members: group };
    let unknown = group.members.iter().map(|progress| progress.member);
    // Remove Raft peers that have no member record. This happens if a member is deleted while the
    // configuration change that adds it is in flight.
    let unknown = unknown.filter(|id| *id != own && state.member(*id).is_none());
    let mut unknown = unknown.filter_map(|id| group.removal(id));
    unknown.next().or_else(|| state.members().find_map(|member| group.step(state, member)))
}

/// Chooses the member to which the leader `own` should transfer leadership: the reachable voter
/// with the longest log that is not leaving the cluster.
pub fn successor(state: &State, own: MemberId, group: &[MemberProgress]) -> Option<MemberId> {
    let stays = |id| state.member(id).is_some_and(|member| member.status.role == MemberRole::Voter);
    let candidates = group.iter().filter(|progress| progress.votes && progress.is_active);
    let candidates = candidates.filter(|progress| progress.member != own && stays(progress.member));
    candidates.max_by_key(|progress| progress.matched).map(|progress| progress.member)
}

struct RaftGroup<'a> {
    own: MemberId,
    members: &'a [MemberProgress],
}

impl RaftGroup<'_> {
    fn step(&self, state: &State, member: &Member) -> Option<MembershipStep> {
        match (member.status.role, self.find(member.meta.id)) {
            (MemberRole::Joining | MemberRole::Learner, None) => {
                Some(MembershipStep::AddLearner(member.meta.id))
            }
            (MemberRole::Learner, Some(progress)) if has_caught_up(state, progress) => {
                self.promotion(state, member)
            }
            // Promoting a replacement normally removes the old member too. A leader with no
            // successor must stay until its replacement is a voter, so retire it now.
            (MemberRole::Voter, Some(_)) => self.retire(state, self.replaced_by(member)?),
            (MemberRole::Leaving, Some(_)) => self.retire(state, member.meta.id),
            _ => None,
        }
    }

    fn find(&self, id: MemberId) -> Option<&MemberProgress> {
        self.members.iter().find(|progress| progress.member == id)
    }

    /// Returns the old member that `member` joined to replace, if the old member is still in the
    /// Raft group.
    fn replaced_by(&self, member: &Member) -> Option<MemberId> {
        member.status.replaces.filter(|old| self.find(*old).is_some())
    }

    fn promotion(&self, state: &State, member: &Member) -> Option<MembershipStep> {
        let new = member.meta.id;
        match self.replaced_by(member) {
            None => Some(MembershipStep::Promote(new)),
            Some(old) if old == self.own => {
                let successor = successor(state, self.own, self.members);
                Some(
                    successor
                        .map_or(MembershipStep::Promote(new), MembershipStep::TransferLeadership),
                )
            }
            Some(old) => {
                let votes =
                    |one: &MemberProgress| one.member == new || one.votes && one.member != old;
                let may_go = self.has_quorum(votes) && !self.is_sole_image_holder(state, old);
                may_go.then_some(MembershipStep::Replace { old, new })
            }
        }
    }

    /// Removes member `id`, after a leadership transfer if it is the leader.
    fn retire(&self, state: &State, id: MemberId) -> Option<MembershipStep> {
        match id == self.own {
            true => {
                successor(state, self.own, self.members).map(MembershipStep::TransferLeadership)
            }
            false if self.is_sole_image_holder(state, id) => None,
            false => self.removal(id),
        }
    }

    /// Whether member `id` is reachable and stores a VM image that would be lost if the member were
    /// removed. An image counts as lost unless a member that is staying in the cluster also stores
    /// it.
    fn is_sole_image_holder(&self, state: &State, id: MemberId) -> bool {
        let stays = |other: &MemberId| {
            *other != id
                && state.member(*other).is_some_and(|it| it.status.role != MemberRole::Leaving)
        };
        self.find(id).is_some_and(|one| one.is_active)
            && state
                .images()
                .any(|it| it.status.holders.contains(&id) && !it.status.holders.iter().any(stays))
    }

    fn removal(&self, id: MemberId) -> Option<MembershipStep> {
        self.has_quorum(|one| one.votes && one.member != id).then_some(MembershipStep::Remove(id))
    }

    /// Whether a majority of the voters are reachable. The predicate `votes` decides which members
    /// count as voters.
    fn has_quorum(&self, votes: impl Fn(&MemberProgress) -> bool) -> bool {
        let voters: Vec<&MemberProgress> = self.members.iter().filter(|one| votes(one)).collect();
        voters.iter().filter(|one| one.is_active).count() > voters.len() / 2
    }
}

/// Whether a Raft learner is reachable and current enough to become a voter. An unreachable voter
/// would enlarge the quorum without contributing to it.
fn has_caught_up(state: &State, progress: &MemberProgress) -> bool {
    #[cfg(feature = "planted")]
    if novacron_protocol::planted::is_injected(
        novacron_protocol::planted::InjectedBug::PromoteEarly,
    ) {
        return true;
    }
    let reached = progress.matched.0;
    progress.is_active && reached > 0 && reached + CAUGHT_UP_WITHIN >= state.applied().0
}
