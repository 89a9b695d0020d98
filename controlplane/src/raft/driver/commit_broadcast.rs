//! Delays the broadcast of the commit index so that it can piggyback on the next append.
//!
//! By default, raft-rs sends a separate message for every new commit index. Under steady writes,
//! these messages and their responses make up half of all traffic. The delay must be short, because
//! reads on followers wait for the commit index.

use std::time::{Duration, Instant};

use novacron_protocol::LogIndex;

/// How long the leader waits for an append message that can carry a new commit index. After this
/// delay, it sends the commit index to the followers in a separate message.
const DELAY_MAX: Duration = Duration::from_millis(2);

/// Tracks whether the leader still has to send its commit index to the followers.
#[derive(Debug, Default)]
pub(super) struct CommitBroadcast {
    committed: LogIndex,
    /// Highest commit index sent in any message.
    sent: LogIndex,
    due: Option<Instant>,
}

impl CommitBroadcast {
    /// Records that a message carrying commit index `committed` was sent.
    pub(super) fn handle_sent(&mut self, committed: LogIndex) {
        self.sent = self.sent.max(committed);
    }

    /// Records the leader's current commit index.
    pub(super) fn handle_committed(&mut self, now: Instant, committed: LogIndex) {
        self.committed = committed;
        self.due = (committed > self.sent).then(|| self.due.unwrap_or(now + DELAY_MAX));
    }

    /// Returns whether the commit index must be broadcast now.
    pub(super) fn poll_due(&mut self, now: Instant) -> bool {
        let is_due = self.due.take_if(|due| *due <= now).is_some();
        if is_due {
            // Mark the commit index as sent. This normally happens when a message goes out, but a
            // leader without followers sends no messages. Such a leader would otherwise schedule
            // the same broadcast forever.
            self.sent = self.committed;
        }
        is_due
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_index_piggybacks_on_appends_or_is_sent_after_delay() {
        let (mut broadcast, now) = (CommitBroadcast::default(), Instant::now());
        broadcast.handle_committed(now, LogIndex(5));
        broadcast.handle_sent(LogIndex(5));
        broadcast.handle_committed(now, LogIndex(5));
        assert_eq!(broadcast.poll_timeout(), None, "an append carried the commit index");

        broadcast.handle_committed(now, LogIndex(6));
        let later = now + DELAY_MAX / 2;
        broadcast.handle_committed(later, LogIndex(7));
        assert!(!broadcast.poll_due(later));
        assert!(broadcast.poll_due(now + DELAY_MAX), "a later commit must not extend the delay");
    }
}
