//! Probes an unresponsive peer at a fixed interval.
//!
//! QUIC doubles its probe timeout, so after a 30 s outage it may wait another 30 s. Regular pings
//! detect recovery at once, and the first ACK triggers retransmission.

use std::time::Duration;

/// Fixed part of the interval between pings to an unresponsive peer; two RTTs are added to it. A
/// ping is about 60 bytes.
const INTERVAL: Duration = Duration::from_millis(500);

/// Timer for pinging a peer that has stopped responding.
#[derive(Debug, Clone, Copy, Default)]
pub struct OutageProbe {
    /// Time of the next ping, unless a packet arrives first.
    ping_at: Option<Duration>,
}

impl OutageProbe {
    /// Records that an ack-eliciting packet was sent and starts the ping timer, unless the timer is
    /// already running.
    pub fn handle_ack_eliciting_sent(&mut self, now: Duration, srtt: Duration) {
        self.ping_at.get_or_insert(now + INTERVAL + srtt * 2);
    }

    /// Stops the ping timer because a packet arrived from the peer.
    pub fn handle_received(&mut self) {
        self.ping_at = None;
    }

    /// Returns whether to send a ping now. Report the ping with
    /// [`Self::handle_ack_eliciting_sent`].
    pub fn handle_timeout(&mut self, now: Duration) -> bool {
        self.ping_at.take_if(|at| *at <= now).is_some()
    }

    /// Returns the time at which to call [`Self::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Duration> {
        self.ping_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn unresponsive_peer_is_pinged_at_fixed_interval() {
        let mut probe = OutageProbe::default();
        probe.handle_ack_eliciting_sent(100 * MS, 50 * MS);
        // Sending another packet does not restart the ping timer.
        probe.handle_ack_eliciting_sent(300 * MS, 50 * MS);
        let mut pings = Vec::new();
        for now in (0..2_500).map(|ms| ms * MS) {
            if probe.handle_timeout(now) {
                pings.push(now.as_millis());
                probe.handle_ack_eliciting_sent(now, 50 * MS);
            }
        }
        assert_eq!(pings, [700, 1_300, 1_900]);
        probe.handle_received();
        assert_eq!(probe.poll_timeout(), None);
    }
}
