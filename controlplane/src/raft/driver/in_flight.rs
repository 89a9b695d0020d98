//! Tracks WAL writes that are waiting for fsync, and the Raft messages that must not be sent until
//! those writes are durable.

use std::collections::VecDeque;
use std::time::Instant;

use raft::eraftpb;

/// Queue of raft-rs `Ready` batches awaiting fsync, oldest first.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    queue: VecDeque<PendingReady>,
}

/// A raft-rs `Ready` batch awaiting fsync.
#[derive(Debug)]
pub(super) struct PendingReady {
    pub(super) number: u64,
    /// Raft messages that may be sent only once this `Ready` and all earlier ones are durable.
    pub(super) messages: Vec<eraftpb::Message>,
    needs_disk: bool,
    changes_vote: bool,
    since: Instant,
}

impl InFlight {
    pub(super) fn push(
        &mut self,
        number: u64,
        messages: Vec<eraftpb::Message>,
        needs_disk: bool,
        changes_vote: bool,
        now: Instant,
    ) {
        let since = now;
        self.queue.push_back(PendingReady { number, messages, needs_disk, changes_vote, since });
    }

    /// Returns the time at which the oldest unfinished WAL write was submitted.
    pub(super) fn oldest_write_at(&self) -> Option<Instant> {
        self.queue.iter().find(|pending| pending.needs_disk).map(|pending| pending.since)
    }

    /// Dequeues the oldest raft-rs `Ready` if it is durable. `persisted` is the sequence number of
    /// the last fsynced `Ready`.
    pub(super) fn pop_done(&mut self, persisted: u64) -> Option<PendingReady> {
        let is_done = |pending: &PendingReady| !pending.needs_disk || pending.number <= persisted;
        if self.queue.front().is_some_and(is_done) { self.queue.pop_front() } else { None }
    }

    /// Returns whether a change of vote or term is awaiting fsync.
    pub(super) fn has_vote(&self) -> bool {
        self.queue.iter().any(|pending| pending.changes_vote)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn batches_complete_in_submission_order() {
        let mut in_flight = InFlight::default();
        let [begin, later] = [0, 1].map(|s| Instant::now() + Duration::from_secs(s));
        in_flight.push(1, vec![], true, false, begin);
        in_flight.push(2, vec![], false, false, begin);
        in_flight.push(3, vec![], true, true, later);
        assert!(in_flight.pop_done(0).is_none());
        assert_eq!(in_flight.oldest_write_at(), Some(begin));
        assert!(in_flight.has_vote());
        let done: Vec<u64> =
            std::iter::from_fn(|| in_flight.pop_done(1)).map(|pending| pending.number).collect();
        assert_eq!(done, [1, 2]);
        assert_eq!(in_flight.oldest_write_at(), Some(later));
        assert_eq!(in_flight.pop_done(3).map(|pending| pending.number), Some(3));
        assert!(!in_flight.has_vote());
    }
}
