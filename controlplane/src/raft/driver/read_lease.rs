//! Lease reads: the leader serves reads locally while a quorum has promised not to elect another
//! leader (Ongaro's thesis, section 6.4.1).
//!
//! The leader puts its current time in a heartbeat's otherwise unused `index` field. The follower
//! adds the duration of its promise and returns the sum in the response's `index` field. A value of
//! 0, the raft-rs default, means no promise.
//!
//! The sum is an expiry time on the leader's own clock. Members therefore need neither synchronized
//! clocks nor the same lease length.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raft::eraftpb::{Message, MessageType};

/// Safety margin of the Raft read lease. After a heartbeat, a follower refuses to vote for a fixed
/// time. The leader relies on only this percentage of that time, which allows for 10 % drift
/// between their clocks.
const ADVERTISED_PERCENT: u32 = 90;

/// One member's state for the Raft read lease.
///
/// After each heartbeat, a follower promises not to vote in an election for a short time. On a
/// follower, this type enforces that promise. On the leader, it records when each follower's
/// promise expires.
#[derive(Debug)]
pub(super) struct ReadLease {
    /// How long after a heartbeat this member refuses to vote. Zero disables lease reads.
    length: Duration,
    started: Instant,
    now: Instant,
    /// When the leader's latest heartbeat arrived. This member refuses to vote until
    /// `heartbeat_at + length`.
    ///
    /// A new heartbeat sets this field to `None`, and the next Raft driver iteration fills in the
    /// current time. Using `self.now` on arrival would be unsafe: if the process was suspended,
    /// that time is too old, and the member would vote too early.
    heartbeat_at: Option<Instant>,
    /// The latest Raft heartbeat received, as (term, send time). The send time is in microseconds
    /// on the leader's clock.
    last_heartbeat: (u64, u64),
    /// The read leases that followers have granted to this leader, as follower ID to (term,
    /// expiry). The follower will not vote in an election before the expiry, which is in
    /// microseconds on the leader's clock.
    promises: BTreeMap<u64, (u64, u64)>,
    /// The latest term in which this member started a leadership transfer.
    ///
    /// The read lease must not be used for the rest of that term. The lease relies on followers
    /// refusing to vote, but they do not refuse the target of a transfer.
    transfer_term: u64,
}

impl ReadLease {
    /// Creates the read lease state. The member initially refuses to vote until `now + length`. It
    /// may have granted the leader a read lease just before restarting, and such grants are not
    /// saved to disk.
    pub(super) fn new(now: Instant, length: Duration) -> Self {
        Self {
            length,
            started: now,
            now,
            heartbeat_at: Some(now),
            last_heartbeat: (0, 0),
            promises: BTreeMap::new(),
            transfer_term: 0,
        }
    }

    /// Updates the current time at the start of each Raft driver iteration.
    pub(super) fn handle_now(&mut self, now: Instant) {
        self.now = now;
        self.heartbeat_at.get_or_insert(now);
    }

    /// Returns whether `message` may be passed to raft-rs. Election messages are blocked while the
    /// leader holds a read lease from this member. `term` is this member's current term.
    pub(super) fn admit(&mut self, term: u64, message: &Message) -> bool {
        match message.get_msg_type() {
            _ if self.length.is_zero() => {}
            MessageType::MsgHeartbeat if message.term >= term => {
                self.last_heartbeat = self.last_heartbeat.max((message.term, message.index));
                self.heartbeat_at = None;
            }
            MessageType::MsgHeartbeatResponse if message.term == term => {
                self.promises.retain(|_, (of, _)| *of == term);
                self.promises.insert(message.from, (term, message.index));
            }
            MessageType::MsgRequestVote if message.context == raft::CAMPAIGN_TRANSFER => {}
            // This member must not vote while the leader holds a read lease from it, not even for
            // itself. Pre-vote responses are therefore blocked too, because they could make this
            // member a candidate.
            MessageType::MsgRequestVote
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse => {
                return self.heartbeat_at.is_some_and(|at| self.now >= at + self.length);
            }
            _ => {}
        }
        true
    }

    /// Writes the read lease timestamp into an outgoing Raft message. In a heartbeat, the leader
    /// writes its current time. In a heartbeat response, the follower writes the time at which the
    /// lease expires.
    pub(super) fn stamp(&mut self, message: &mut Message) {
        match message.get_msg_type() {
            _ if self.length.is_zero() => {}
            MessageType::MsgHeartbeat => message.index = self.clock(),
            MessageType::MsgHeartbeatResponse if message.term == self.last_heartbeat.0 => {
                let advertised = self.length * ADVERTISED_PERCENT / 100;
                message.index = self.last_heartbeat.1.saturating_add(advertised.as_micros() as u64);
            }
            MessageType::MsgTimeoutNow => self.transfer_term = message.term,
            _ => {}
        }
    }

    /// Returns the followers that have granted this leader a read lease in `term`. Leases that had
    /// expired by the start of this driver iteration are excluded.
    pub(super) fn grantors(&self, term: u64) -> impl Iterator<Item = u64> {
        let clock = self.clock();
        let holds =
            move |(of, end): (u64, u64)| of == term && clock < end && self.transfer_term != term;
        self.promises.iter().filter(move |(_, promise)| holds(**promise)).map(|(from, _)| *from)
    }

    /// Returns the microseconds since the Raft driver started.
    ///
    /// A restart resets this clock, which is safe. A read lease is valid only within one term, and
    /// a restarted member can lead only in a new term.
    fn clock(&self) -> u64 {
        self.now.duration_since(self.started).as_micros() as u64
    }
}

#[cfg(test)]
mod tests {
    use MessageType::{
        MsgHeartbeat, MsgHeartbeatResponse, MsgRequestPreVoteResponse, MsgRequestVote,
        MsgTimeoutNow,
    };

    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const TERM: u64 = 7;

    fn message(msg_type: MessageType) -> Message {
        Message { msg_type, term: TERM, from: 2, ..Message::default() }
    }

    fn pass(kind: MessageType, from: &mut ReadLease, to: &mut ReadLease) {
        let mut message = message(kind);
        from.stamp(&mut message);
        assert!(to.admit(TERM, &message));
    }

    /// Simulates one Raft heartbeat and its response. Returns the leader's lease state, the
    /// follower's lease state and the time of the heartbeat. `length` is the lease duration
    /// configured on the follower.
    fn pair(length: Duration) -> (ReadLease, ReadLease, Instant) {
        let now = Instant::now();
        let (mut leader, mut follower) =
            (ReadLease::new(now, 500 * MS), ReadLease::new(now, length));
        pass(MsgHeartbeat, &mut leader, &mut follower);
        pass(MsgHeartbeatResponse, &mut follower, &mut leader);
        (leader, follower, now)
    }

    #[test]
    fn leader_lease_is_shorter_than_promise_and_limited_to_its_term() {
        let (mut leader, _, sent) = pair(100 * MS);
        leader.handle_now(sent + 89 * MS);
        assert_eq!((leader.grantors(TERM).count(), leader.grantors(TERM + 1).count()), (1, 0));
        leader.handle_now(sent + 90 * MS);
        assert_eq!(leader.grantors(TERM).count(), 0);
        assert_eq!(pair(Duration::ZERO).0.grantors(TERM).count(), 0);
    }

    #[test]
    fn promise_starts_at_next_turn_and_at_startup() {
        let (_, follower, sent) = pair(100 * MS);
        let next = sent + 5_000 * MS;
        for mut member in [follower, ReadLease::new(next, 100 * MS)] {
            for (ms, votes) in [(0, false), (99, false), (100, true)] {
                member.handle_now(next + ms * MS);
                for kind in [MsgRequestVote, MsgRequestPreVoteResponse] {
                    assert_eq!(member.admit(TERM, &message(kind)), votes, "{kind:?} after {ms} ms");
                }
            }
        }
    }

    #[test]
    fn leadership_transfer_voids_lease_and_bypasses_promises() {
        let (mut leader, mut follower, _) = pair(100 * MS);
        leader.stamp(&mut message(MsgTimeoutNow));
        pass(MsgHeartbeatResponse, &mut follower, &mut leader);
        assert_eq!(leader.grantors(TERM).count(), 0);
        let context = raft::CAMPAIGN_TRANSFER.into();
        assert!(follower.admit(TERM, &Message { context, ..message(MsgRequestVote) }));
    }
}
