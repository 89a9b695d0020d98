//! Coalesces QUIC ACKs on the TCP fast path.
//!
//! TCP already acknowledges and paces the tunnelled packets. A QUIC ACK only lets the sender free
//! its buffers, yet costs as much CPU time as a burst of data, so only one ACK is sent per
//! [`ACK_DELAY`].

use std::time::{Duration, Instant};

/// How long QUIC ACKs are delayed while packets travel through a plain TCP tunnel. The delay must
/// stay below the peer's requested `max_ack_delay`, even if the timer fires a millisecond late.
const ACK_DELAY: Duration = Duration::from_millis(3);

/// The delayed ACK timer.
#[derive(Debug, Default)]
pub(crate) struct DelayedAck {
    until: Option<Instant>,
    has_unacked: bool,
}

impl DelayedAck {
    /// Records that packets arrived. Returns `true` if their ACK should be delayed until the time
    /// given by [`Self::poll_timeout`].
    pub(crate) fn handle_packets(&mut self, now: Instant) -> bool {
        self.has_unacked = self.until.is_some();
        self.until.get_or_insert(now + ACK_DELAY);
        self.has_unacked
    }

    /// Returns the time at which the delayed ACK is due.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.until
    }

    /// Handles expiry of the delayed ACK timer, and restarts the timer if packets arrived while it
    /// was running.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        if self.until.is_some_and(|until| until <= now) {
            self.until = std::mem::take(&mut self.has_unacked).then(|| now + ACK_DELAY);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_packet_is_acked_immediately_and_later_ones_within_delay() {
        let (mut delayed_ack, start) = (DelayedAck::default(), Instant::now());
        assert!(!delayed_ack.handle_packets(start));
        assert!(delayed_ack.handle_packets(start + ACK_DELAY / 2));
        assert_eq!(delayed_ack.poll_timeout(), Some(start + ACK_DELAY));
        delayed_ack.handle_timeout(start + ACK_DELAY);
        assert_eq!(delayed_ack.poll_timeout(), Some(start + 2 * ACK_DELAY));
        delayed_ack.handle_timeout(start + 2 * ACK_DELAY);
        assert_eq!(delayed_ack.poll_timeout(), None, "the timer stops when idle");
        assert!(!delayed_ack.handle_packets(start + 3 * ACK_DELAY));
    }
}
