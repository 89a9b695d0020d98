//! Scheduling of hypervisor polls, each of which lists all domains.

use std::time::Duration;

use novacron_protocol::types::backoff::Backoff;

/// Schedules hypervisor polls: periodically, and promptly after events, with at most one in flight.
#[derive(Debug, Default)]
pub(super) struct HypervisorPoller {
    /// Sequence number of the latest poll; 0 before the first.
    newest: u64,
    in_flight: bool,
    succeeded: bool,
    failures: u32,
    started_at: Duration,
    due_at: Duration,
    /// The current time, as last passed to the host reconciler by its caller.
    now: Duration,
}

/// Idle poll interval, which bounds the delay caused by a lost libvirt event.
const INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between two reads of all domain states from the hypervisor. Hypervisor events
/// trigger these reads, and the delay lets a burst of events share one read.
const SPACING: Duration = Duration::from_millis(10);
/// Initial and maximum retry delay while the hypervisor is unreachable.
const RETRY: Backoff = Backoff { first: Duration::from_millis(500), max: Duration::from_secs(4) };

impl HypervisorPoller {
    /// Creates a poller whose first poll is due immediately.
    pub(super) fn new(now: Duration) -> Self {
        Self { started_at: now, due_at: now, now, ..Self::default() }
    }

    pub(super) fn handle_now(&mut self, now: Duration) {
        self.now = self.now.max(now);
    }

    pub(super) fn now(&self) -> Duration {
        self.now
    }

    pub(super) fn handle_success(&mut self) {
        self.in_flight = false;
        self.succeeded = true;
        self.failures = 0;
    }

    pub(super) fn handle_failure(&mut self) {
        self.in_flight = false;
        self.due_at = self.now + RETRY.next_delay(&mut self.failures);
    }

    /// Requests a new hypervisor poll as soon as possible.
    pub(super) fn request(&mut self) {
        self.due_at = self.due_at.min(self.now.max(self.started_at + SPACING));
    }

    /// Schedules the next hypervisor poll to start at most `interval` after the previous poll
    /// started.
    pub(super) fn request_within(&mut self, interval: Duration) {
        self.due_at = self.due_at.min(self.started_at + interval);
    }

    /// Returns whether the caller should poll the hypervisor now. If so, records that the poll has
    /// started.
    pub(super) fn poll(&mut self) -> bool {
        let due = !self.in_flight && self.due_at <= self.now;
        if due {
            self.in_flight = true;
            self.newest += 1;
            self.started_at = self.now;
            self.due_at = self.now + INTERVAL;
        }
        due
    }

    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        (!self.in_flight).then_some(self.due_at)
    }

    pub(super) fn newest(&self) -> u64 {
        self.newest
    }

    pub(super) fn has_succeeded(&self) -> bool {
        self.succeeded
    }
}
