//! Per-class byte accounting. The driver holds the data itself.

use std::time::Duration;

use super::bucket::TokenBucket;
use super::deadline::DeadlineQueue;
use super::nanos;
use super::reason::GrantReason;

/// Scheduling state of one class. Offsets count all bytes queued in that class.
#[derive(Debug, Clone)]
pub(super) struct ClassQueue {
    /// Offset after the last queued byte.
    end: u64,
    /// Offset after the last sent byte.
    sent: u64,
    pub(super) blocked: bool,
    pub(super) bucket: Option<TokenBucket>,
    pub(super) deadlines: DeadlineQueue,
    pub(super) last_reason: Option<GrantReason>,
}

impl ClassQueue {
    pub(super) const fn new() -> Self {
        Self {
            end: 0,
            sent: 0,
            blocked: false,
            bucket: None,
            deadlines: DeadlineQueue::new(),
            last_reason: None,
        }
    }

    pub(super) fn handle_queued(&mut self, bytes: u64) {
        self.end = self.end.saturating_add(bytes);
    }

    pub(super) fn handle_dropped(&mut self, bytes: u64) {
        self.end = self.end.saturating_sub(bytes).max(self.sent);
        self.deadlines.handle_dropped(self.sent, self.end);
    }

    pub(super) fn handle_sent(&mut self, now: Duration, bytes: u64) {
        self.sent = self.sent.saturating_add(bytes);
        // Tolerate a driver that sends more than it reported as queued.
        self.end = self.end.max(self.sent);
        self.deadlines.handle_sent(nanos(now), self.sent);
    }

    pub(super) const fn end(&self) -> u64 {
        self.end
    }

    pub(super) const fn sent(&self) -> u64 {
        self.sent
    }

    pub(super) const fn backlog(&self) -> u64 {
        self.end - self.sent
    }

    pub(super) const fn is_waiting(&self) -> bool {
        self.backlog() > 0 && !self.blocked
    }
}
