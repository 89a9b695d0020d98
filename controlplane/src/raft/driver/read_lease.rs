//! Lease reads: a leader answers without asking while a majority has promised to elect nobody else (Ongaro's thesis,
//! section 6.4.1; decision 26).
//!
//! A heartbeat has the leader's clock in its `index`, which Raft does not use there. The answer has, in the same place,
//! until when on that clock the follower's promise holds. One that promises nothing leaves it 0, as raft-rs does. So
//! members need not agree on a length, and no two clocks are compared.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raft::eraftpb::{Message, MessageType};

/// A promise is kept for longer than it is told, so that clocks may differ in speed by a tenth.
const TOLD_PERCENT: u32 = 90;

/// What one member has promised, and was promised.
#[derive(Debug)]
pub(super) struct ReadLease {
    /// For how long after a heartbeat this member elects nobody; zero where lease reads are off.
    length: Duration,
    started: Instant,
    now: Instant,
    /// `None` in the turn in which a heartbeat came: the process may have stood still since `now` was read.
    heard_at: Option<Instant>,
    /// Term and clock of the newest heartbeat.
    heard: (u64, u64),
    /// Term and end of each follower's promise.
    promises: BTreeMap<u64, (u64, u64)>,
    /// The term in which another was told to take the lead. That may come to it at any time, and needs no promise to end.
    ceded: u64,
}

impl ReadLease {
    /// A member that starts may have promised just before.
    pub(super) fn new(now: Instant, length: Duration) -> Self {
        Self {
            length,
            started: now,
            now,
            heard_at: Some(now),
            heard: (0, 0),
            promises: BTreeMap::new(),
            ceded: 0,
        }
    }

    /// A turn begins.
    pub(super) fn handle_now(&mut self, now: Instant) {
        self.now = now;
        self.heard_at.get_or_insert(now);
    }

    /// Whether Raft, which is in `term`, may see a message: not one that leads to a vote against a promise.
    pub(super) fn admit(&mut self, term: u64, message: &Message) -> bool {
        match message.get_msg_type() {
            _ if self.length.is_zero() => {}
            MessageType::MsgHeartbeat if message.term >= term => {
                self.heard = self.heard.max((message.term, message.index));
                self.heard_at = None;
            }
            MessageType::MsgHeartbeatResponse if message.term == term => {
                self.promises.retain(|_, (of, _)| *of == term);
                self.promises.insert(message.from, (term, message.index));
            }
            MessageType::MsgRequestVote if message.context == raft::CAMPAIGN_TRANSFER => {}
            // The last would have it vote for itself.
            MessageType::MsgRequestVote
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse => {
                return self.heard_at.is_some_and(|at| self.now >= at + self.length);
            }
            _ => {}
        }
        true
    }

    /// Completes a message that leaves.
    pub(super) fn stamp(&mut self, message: &mut Message) {
        match message.get_msg_type() {
            _ if self.length.is_zero() => {}
            MessageType::MsgHeartbeat => message.index = self.clock(),
            MessageType::MsgHeartbeatResponse if message.term == self.heard.0 => {
                let told = self.length * TOLD_PERCENT / 100;
                message.index = self.heard.1.saturating_add(told.as_micros() as u64);
            }
            MessageType::MsgTimeoutNow => self.ceded = message.term,
            _ => {}
        }
    }

    /// Who had elected no successor of the leader of `term` when this turn began.
    pub(super) fn loyal(&self, term: u64) -> impl Iterator<Item = u64> {
        let clock = self.clock();
        let holds = move |(of, end): (u64, u64)| of == term && clock < end && self.ceded != term;
        self.promises.iter().filter(move |(_, promise)| holds(**promise)).map(|(from, _)| *from)
    }

    /// In microseconds. Nobody leads one term in two lives.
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

    /// A leader and a follower that promises for `length`, after a heartbeat; and when that was.
    fn pair(length: Duration) -> (ReadLease, ReadLease, Instant) {
        let now = Instant::now();
        let (mut leader, mut follower) =
            (ReadLease::new(now, 500 * MS), ReadLease::new(now, length));
        pass(MsgHeartbeat, &mut leader, &mut follower);
        pass(MsgHeartbeatResponse, &mut follower, &mut leader);
        (leader, follower, now)
    }

    #[test]
    fn a_leader_counts_on_less_than_each_has_promised_and_in_that_term_only() {
        let (mut leader, _, sent) = pair(100 * MS);
        leader.handle_now(sent + 89 * MS);
        assert_eq!((leader.loyal(TERM).count(), leader.loyal(TERM + 1).count()), (1, 0));
        leader.handle_now(sent + 90 * MS);
        assert_eq!(leader.loyal(TERM).count(), 0);
        assert_eq!(pair(Duration::ZERO).0.loyal(TERM).count(), 0);
    }

    #[test]
    fn a_promise_counts_from_the_next_turn_and_from_a_start() {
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
    fn who_hands_over_has_no_lease_in_that_term_and_its_heir_waits_for_none() {
        let (mut leader, mut follower, _) = pair(100 * MS);
        leader.stamp(&mut message(MsgTimeoutNow));
        pass(MsgHeartbeatResponse, &mut follower, &mut leader);
        assert_eq!(leader.loyal(TERM).count(), 0);
        let context = raft::CAMPAIGN_TRANSFER.into();
        assert!(follower.admit(TERM, &Message { context, ..message(MsgRequestVote) }));
    }
}
