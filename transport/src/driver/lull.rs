//! Fewer acknowledgements for what an express brings.
//!
//! TCP has acknowledged these packets already, and paces their sender. QUIC's acknowledgement only lets that forget them,
//! and costs both ends as much as a burst does: so one leaves for all that came within [`LULL`].

use std::time::{Duration, Instant};

/// With a timer's millisecond on top, still less than the peer allows.
const LULL: Duration = Duration::from_millis(3);

/// The pause between two acknowledgements.
#[derive(Debug, Default)]
pub(super) struct Lull {
    until: Option<Instant>,
    has_come: bool,
}

impl Lull {
    /// Packets have come. Says whether their acknowledgement waits for [`Self::poll_timeout`].
    pub(super) fn handle_packets(&mut self, now: Instant) -> bool {
        self.has_come = self.until.is_some();
        self.until.get_or_insert(now + LULL);
        self.has_come
    }

    /// When to acknowledge what has come.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.until
    }

    /// All that has come is being acknowledged. The next lull follows as long as packets do.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        if self.until.is_some_and(|until| until <= now) {
            self.until = std::mem::take(&mut self.has_come).then(|| now + LULL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_packets_that_follow_others_wait_and_none_for_longer_than_a_lull() {
        let (mut lull, start) = (Lull::default(), Instant::now());
        assert!(!lull.handle_packets(start));
        assert!(lull.handle_packets(start + LULL / 2));
        assert_eq!(lull.poll_timeout(), Some(start + LULL));
        lull.handle_timeout(start + LULL);
        assert_eq!(lull.poll_timeout(), Some(start + 2 * LULL));
        lull.handle_timeout(start + 2 * LULL);
        assert_eq!(lull.poll_timeout(), None, "nothing came, so no timer runs");
        assert!(!lull.handle_packets(start + 3 * LULL));
    }
}
