//! Pings a quiet peer, and detects one that has stopped responding.
//!
//! QUIC's idle timeout is fixed by the handshake, and must exceed the interval of the pings. These
//! timers can change during a session, and notice a lost peer soon after the first unanswered packet.

use std::time::Duration;

/// What [`KeepAlive`] asks its caller to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeepAliveAction {
    Ping,
    /// End the session, because the peer has not responded.
    Abandon,
}

/// The timers of one session. By default it has none.
#[derive(Debug, Clone, Copy, Default)]
pub struct KeepAlive {
    /// Time without a packet from the peer after which it is pinged.
    pub interval: Option<Duration>,
    /// Time for which the peer may leave a packet unanswered.
    pub timeout: Option<Duration>,
    received_at: Duration,
    /// Send time of the first ack-eliciting packet since the last received packet.
    unanswered_since: Option<Duration>,
}

impl KeepAlive {
    pub fn handle_received(&mut self, now: Duration) {
        (self.received_at, self.unanswered_since) = (now, None);
    }

    pub fn handle_ack_eliciting_sent(&mut self, now: Duration) {
        self.unanswered_since.get_or_insert(now);
    }

    /// Returns the time since the last received packet, unless a sent one waits for its answer.
    pub fn idle_for(&self, now: Duration) -> Option<Duration> {
        self.unanswered_since.is_none().then(|| now.saturating_sub(self.received_at))
    }

    /// Returns the action that is due at time `now`, if any.
    pub fn handle_timeout(&mut self, now: Duration) -> Option<KeepAliveAction> {
        self.poll_timeout().filter(|due| *due <= now)?;
        Some(match self.unanswered_since.replace(now) {
            Some(_) => KeepAliveAction::Abandon,
            None => KeepAliveAction::Ping,
        })
    }

    /// Returns the time at which to call [`Self::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Duration> {
        match self.unanswered_since {
            Some(since) => Some(since + self.timeout?),
            None => Some(self.received_at + self.interval?),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn only_an_unanswered_packet_starts_the_timeout() {
        let (interval, timeout) = (Some(25 * SECOND), Some(10 * SECOND));
        let mut timers = KeepAlive { interval, timeout, ..KeepAlive::default() };
        assert_eq!(timers.handle_timeout(24 * SECOND), None);
        assert_eq!(timers.handle_timeout(25 * SECOND), Some(KeepAliveAction::Ping));
        timers.handle_received(26 * SECOND);
        assert_eq!(timers.poll_timeout(), Some(51 * SECOND));
        timers.handle_ack_eliciting_sent(30 * SECOND);
        timers.handle_ack_eliciting_sent(39 * SECOND);
        assert_eq!(timers.handle_timeout(40 * SECOND), Some(KeepAliveAction::Abandon));
    }
}
