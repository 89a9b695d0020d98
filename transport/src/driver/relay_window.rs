//! Limits the data in flight of a session that a member relays.
//!
//! Each of the two hops has a congestion controller, which raises its rate only while data waits for it.
//! A third one on top takes that waiting data for congestion and slows down, and all can stay slow for
//! minutes. A relayed session therefore keeps a short backlog on purpose, with a window of twice the
//! bandwidth-delay product as in BBR (Cardwell et al., ACM Queue 14(5), 2016).

use std::time::Duration;

use novacron_protocol::{Bitrate, ByteCount};

/// The backlog at the current rate, which outlasts the scheduling delays of three busy machines.
const BACKLOG: Duration = Duration::from_millis(50);
const WINDOW_MIN: ByteCount = ByteCount(32 << 10);

/// The send window, computed from ACKs. Times are relative to any origin.
#[derive(Debug, Default)]
pub(super) struct RelayWindow {
    /// It never expires, because a later sample includes the backlog.
    rtt_min: Option<Duration>,
    /// The start of the current measurement, and the bytes acknowledged since.
    span: (Duration, ByteCount),
    rate: Bitrate,
    in_flight: ByteCount,
}

impl RelayWindow {
    pub(super) fn handle_sent(&mut self, bytes: ByteCount) {
        self.in_flight += bytes;
    }

    pub(super) fn handle_lost(&mut self, bytes: ByteCount) {
        self.in_flight = self.in_flight.saturating_sub(bytes);
    }

    /// Records an ACK for `bytes`, the last of which were `sent` at that time.
    pub(super) fn handle_acked(&mut self, now: Duration, sent: Duration, bytes: ByteCount) {
        let rtt = now.saturating_sub(sent);
        let rtt_min = *self.rtt_min.insert(self.rtt_min.map_or(rtt, |it| it.min(rtt)));
        self.span.1 += bytes;
        let elapsed = now.saturating_sub(self.span.0);
        if elapsed >= rtt_min + BACKLOG {
            (self.rate, self.span) = (self.span.1 / elapsed, (now, ByteCount::ZERO));
        }
    }

    pub(super) fn set_in_flight(&mut self, bytes: ByteCount) {
        self.in_flight = bytes;
    }

    /// Returns the bytes that may be sent now.
    pub(super) fn available(&self) -> ByteCount {
        let delay = self.rtt_min.unwrap_or_default() * 2 + BACKLOG;
        (WINDOW_MIN + self.rate * delay).saturating_sub(self.in_flight)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Sends for 20 s through a lossless path, and returns the least and the most that waited at its
    /// bottleneck in the second half, in milliseconds.
    fn backlog_ms(packets_per_ms: f64, rtt_ms: u64) -> (f64, f64) {
        const PACKET: ByteCount = ByteCount(1_250);
        let (mut window, ms) = (RelayWindow::default(), Duration::from_millis);
        let (mut waiting, mut passed) = (VecDeque::new(), VecDeque::new());
        let (mut credit, mut range) = (0.0_f64, (f64::MAX, 0.0_f64));
        for now in 0..20_000 {
            while passed.front().is_some_and(|(due, _)| *due <= now) {
                window.handle_acked(ms(now), ms(passed.pop_front().unwrap().1), PACKET);
                window.set_in_flight(ByteCount(PACKET.0 * (waiting.len() + passed.len()) as u64));
            }
            while window.available() >= PACKET {
                window.handle_sent(PACKET);
                waiting.push_back(now);
            }
            credit = credit.fract() + packets_per_ms;
            let count = waiting.len().min(credit as usize);
            passed.extend(waiting.drain(..count).map(|sent| (now + rtt_ms, sent)));
            if now > 10_000 {
                let backlog = waiting.len() as f64 / packets_per_ms;
                range = (range.0.min(backlog), range.1.max(backlog));
            }
        }
        range
    }

    #[test]
    fn slowest_hop_always_has_a_backlog_and_never_a_long_one() {
        for (mbit, rtt_ms) in [(1.0, 1), (5.0, 1), (16.0, 80), (100.0, 300), (500.0, 2)] {
            let (least, most) = backlog_ms(mbit / 10.0, rtt_ms);
            let limit = rtt_ms as f64 + 70.0 + 300.0 / mbit;
            assert!(least >= 40.0 && most <= limit, "{mbit} Mbit/s: {least} to {most} ms");
        }
    }
}
