//! Publishes the driver's state, status and follower progress, and logs leader changes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use novacron_controlplane_core::controllers::membership::MemberProgress;
use novacron_protocol::{LogIndex, MemberId, Term};
use raft::StateRole;

use super::{Driver, Outbound};
use crate::raft::proposals::ProposeRejection;
use crate::raft::status::RaftStatus;

/// State for logging the three steps of a leader change: election started, leader elected, writes
/// resumed.
#[derive(Debug)]
pub(super) struct StatusLog {
    role: StateRole,
    /// The most recent time at which this member knew that the cluster had a working Raft leader.
    led_until: Instant,
}

impl StatusLog {
    pub(super) fn new(now: Instant) -> Self {
        Self { role: StateRole::Follower, led_until: now }
    }
}

impl<O: Outbound> Driver<O> {
    /// Returns the replication progress of every member, or an empty list on a follower.
    pub(super) fn progress(&self) -> Vec<MemberProgress> {
        if !self.is_leader() {
            return Vec::new();
        }
        let group = self.node.raft.prs();
        let inactivity_max = self.tick * self.options.election_ticks as u32;
        let is_active = |id| {
            let last_seen = self.last_seen.get(&id);
            id == self.options.member
                || last_seen.is_some_and(|at| self.now.duration_since(*at) < inactivity_max)
        };
        let mut progress: Vec<MemberProgress> = group
            .iter()
            .map(|(id, progress)| MemberProgress {
                member: MemberId(*id),
                matched: LogIndex(progress.matched),
                votes: group.conf().voters().contains(*id),
                is_active: is_active(MemberId(*id)),
            })
            .collect();
        progress.sort_unstable_by_key(|progress| progress.member);
        progress
    }

    /// Publishes the cluster state, the Raft status and the followers' replication progress to
    /// other tasks. If this member has just lost leadership, also fails all pending proposals and
    /// reads.
    pub(super) fn publish(&mut self) {
        let (raft, leads) = (&self.node.raft, self.is_leader());
        let status = RaftStatus {
            member: self.options.member,
            term: Term(raft.term),
            leader: self.leader(),
            applied: self.state.applied(),
            committed: LogIndex(raft.raft_log.committed),
            // A new leader's cluster state may be outdated until it has applied all log entries of
            // earlier terms. It is not reported as ready before then.
            ready: leads && raft.apply_to_current_term(),
            leader_last_seen: self.leader_last_seen,
        };
        if self.state_tx.borrow().applied() != status.applied {
            self.state_tx.send_replace(Arc::new(self.state.clone()));
        }
        let before = *self.status_tx.borrow();
        if before.leader == Some(self.options.member) && !leads {
            self.waiters.fail_all(&ProposeRejection::Lost);
        }
        self.log_status_change(before, status);
        self.last_seen.retain(|id, _| self.node.raft.prs().get(id.0).is_some());
        let progress = self.progress();
        self.progress_tx.send_if_modified(|current| {
            let changed = !membership_fields(current).eq(membership_fields(&progress));
            *current = progress;
            changed
        });
        // Many tasks watch the status, so notify them only when leadership changes.
        self.status_tx.send_if_modified(|current| {
            let before = std::mem::replace(current, status);
            !before.has_same_leader(&status) || before.ready != status.ready
        });
    }

    fn log_status_change(&mut self, before: RaftStatus, now: RaftStatus) {
        let role = self.node.raft.state;
        let is_candidate = matches!(role, StateRole::PreCandidate | StateRole::Candidate);
        let was_candidate =
            matches!(self.status_log.role, StateRole::PreCandidate | StateRole::Candidate);
        let term = now.term;
        if is_candidate && !was_candidate {
            self.metrics.elections.inc();
            let unreachable_ms = millis(self.now.duration_since(self.leader_last_seen));
            let leader = before.leader.map(|id| id.0);
            tracing::info!(%term, ?leader, unreachable_ms, "leader is unreachable; starting an election");
        }
        if before.leader != now.leader {
            self.metrics.leader_changes.inc();
            match now.leader {
                Some(leader) => tracing::info!(%term, %leader, "leader elected"),
                // A candidate has already logged that the leader is unreachable.
                None if is_candidate => {}
                None => tracing::info!(%term, "cluster has no leader"),
            }
        }
        if now.ready && !before.ready {
            let gap_ms = millis(self.now.duration_since(self.status_log.led_until));
            let applied = now.applied;
            tracing::info!(%term, %applied, gap_ms, "became leader; accepting writes");
        }
        if now.leader.is_some() && before.leader == now.leader {
            self.status_log.led_until =
                if now.is_leader() { self.now } else { self.leader_last_seen };
        }
        self.status_log.role = role;
    }
}

/// Returns the fields that the leader uses to decide on Raft membership changes: each member's ID,
/// whether it votes, and whether it is active. For a learner, the match index is included too,
/// because a learner is promoted once it has caught up.
fn membership_fields(
    group: &[MemberProgress],
) -> impl Iterator<Item = (MemberId, bool, bool, Option<LogIndex>)> {
    group
        .iter()
        .map(|one| (one.member, one.votes, one.is_active, (!one.votes).then_some(one.matched)))
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
