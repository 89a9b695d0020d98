//! Counts the queued and sent bytes of each traffic class. The data itself is buffered by the QUIC
//! driver.

use std::time::Duration;

use super::bucket::TokenBucket;
use super::deadline::DeadlineQueue;
use super::nanos;
use super::reason::GrantReason;

/// Scheduling state of one traffic class. Offsets are positions in the sequence of all bytes ever
/// queued in the class.
#[derive(Debug, Clone)]
pub(super) struct ClassQueue {
    /// Offset after the traffic class's last queued byte: bytes sent plus bytes still waiting.
    end: u64,
    /// Total bytes that this traffic class has sent, which is the offset of its next byte to send.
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
        // Keep the backlog from underflowing if the QUIC driver sends more bytes than it reported
        // as queued.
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
