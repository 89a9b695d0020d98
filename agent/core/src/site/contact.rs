//! Tracks which of a host's peers answer, and since when.

use std::time::Duration;

/// A run of messages from one node, without a gap of `timeout` or more.
#[derive(Debug, Clone, Copy)]
pub(super) struct Contact {
    pub(super) since: Duration,
    /// When the run ends, unless another message arrives.
    pub(super) until: Duration,
}

impl Contact {
    /// Returns the run after a message at time `now`.
    pub(super) fn extended(before: Option<Self>, now: Duration, timeout: Duration) -> Self {
        let since = before.filter(|run| now < run.until).map_or(now, |run| run.since);
        Self { since, until: now + timeout }
    }
}

/// The latest answer of a voter.
#[derive(Debug, Clone, Copy)]
pub(super) struct VoterAnswer {
    pub(super) contact: Contact,
    pub(super) installation: u64,
    /// Whether this host can rely on the voter for its lease.
    pub(super) is_willing: bool,
    /// Whether the voter has stored a record of this installation. Until then, it may still claim
    /// VMs from the record of an earlier one.
    pub(super) knows_installation: bool,
}

/// The earliest of the times at which a decision could change.
#[derive(Debug, Clone, Copy)]
pub(super) struct Deadlines {
    pub(super) now: Duration,
    pub(super) next: Duration,
}

impl Deadlines {
    /// Returns whether `at` has passed, and otherwise notes it.
    pub(super) fn has_passed(&mut self, at: Duration) -> bool {
        if at > self.now {
            self.next = self.next.min(at);
        }
        at <= self.now
    }
}
