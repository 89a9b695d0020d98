//! Tracks unreachable Raft members and, if the operator enables it, removes them from the cluster.
//!
//! The time at which a member became unreachable is replicated, so it survives leader changes. A
//! new leader gives each member the full failure detection timeout before marking it unreachable.
//! If the leader has never received a message from a member, it waits at least ten minutes before
//! removing that member. Removal always leaves at least three voters and a reachable quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_protocol::{MemberId, Millis, Timestamp};

use crate::command::{ClusterCommand, Command};
use crate::controllers::membership::MemberProgress;
use crate::resources::member::{Member, MemberRole, MemberSpec};
use crate::state::State;

/// Automatic removal must leave at least this many voters. A smaller Raft group cannot survive the
/// failure of a voter.
const VOTERS_MIN: usize = 3;
/// Minimum time that a new Raft leader waits before automatically removing a member from which it
/// has received no message. After a cluster-wide outage, machines may boot minutes apart.
const STARTUP_GRACE: Duration = Duration::from_secs(600);

/// The leader's view of member reachability. `now` is monotonic time.
#[derive(Debug, Clone)]
pub struct Autopilot {
    timeout: Duration,
    /// Monotonic time at which this member became the Raft leader.
    since: Duration,
    last_seen: BTreeMap<MemberId, Duration>,
}

impl Autopilot {
    /// Creates the controller. A member counts as unreachable after `timeout` without a message.
    pub fn new(now: Duration, timeout: Duration) -> Self {
        Self { timeout, since: now, last_seen: BTreeMap::new() }
    }

    /// Records which members Raft currently considers active.
    pub fn handle_group(&mut self, now: Duration, group: &[MemberProgress]) {
        let active = group.iter().filter(|progress| progress.is_active);
        self.last_seen.extend(active.map(|progress| (progress.member, now)));
    }

    /// Returns a command that records member reachability or removes a dead member, if either is
    /// needed. `at` is wall-clock time.
    pub fn reconcile(&self, now: Duration, at: Timestamp, state: &State) -> Option<Command> {
        let members: Vec<_> = state
            .members()
            .filter_map(|member| self.reachability_change(now, at, member))
            .collect();
        match members.is_empty() {
            true => self.removal(now, at, state),
            false => Some(ClusterCommand::SetReachability { members }.into()),
        }
    }

    /// Returns the new value for `member`'s `unreachable_since` if its reachability differs from
    /// that in the replicated state.
    fn reachability_change(
        &self,
        now: Duration,
        at: Timestamp,
        member: &Member,
    ) -> Option<(MemberId, Option<Timestamp>)> {
        if member.status.role == MemberRole::Joining {
            return None;
        }
        let unseen_for = self.unseen_for(now, member.meta.id);
        let change = match member.status.unreachable_since {
            None if unseen_for >= self.timeout => {
                Some(Timestamp(at.0.saturating_sub(Millis::from(unseen_for).0)))
            }
            Some(_) if self.has_seen(member.meta.id) && unseen_for < self.timeout => None,
            _ => return None,
        };
        Some((member.meta.id, change))
    }

    fn has_seen(&self, member: MemberId) -> bool {
        self.last_seen.contains_key(&member)
    }

    /// Time since the last message from a member, or since the start of this leadership.
    fn unseen_for(&self, now: Duration, member: MemberId) -> Duration {
        now.saturating_sub(self.last_seen.get(&member).copied().unwrap_or(self.since))
    }

    /// Picks one member that has been unreachable for long enough and is safe to remove.
    fn removal(&self, now: Duration, at: Timestamp, state: &State) -> Option<Command> {
        let grace_period = state.remove_dead_after()?;
        if state.members().any(|member| member.status.role == MemberRole::Leaving) {
            return None;
        }
        let is_missed = |member: &Member| match self.has_seen(member.meta.id) {
            true => self.unseen_for(now, member.meta.id) >= grace_period.into(),
            false => self.unseen_for(now, member.meta.id) >= STARTUP_GRACE,
        };
        let is_dead = |member: &&Member| {
            is_missed(member)
                && member.status.unreachable_since.is_some_and(|since| at - since >= grace_period)
        };
        let is_safe = |member: &&Member| {
            let remaining = state.voters_without(member.meta.id);
            remaining.all >= VOTERS_MIN && remaining.has_quorum()
        };
        let dead = state.members().filter(is_dead).find(is_safe)?;
        Some(Command::delete::<MemberSpec>(dead.meta.id, None))
    }
}
