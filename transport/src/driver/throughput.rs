//! Measures the bandwidth of a saturated plain TCP tunnel (the fast path).
//!
//! The congestion controller's own estimate converges slowly over TCP. On a slow local link, TCP
//! buffers delay QUIC ACKs by almost a second and deliver them in batches. The controller mistakes
//! the rate within a batch for the link rate.
//!
//! This module instead averages the acknowledged bytes over a longer time. While the TCP buffers
//! are full, that average equals the link rate.

use std::time::Duration;

use novacron_protocol::{Bitrate, ByteCount};

use super::tunnel::TunnelMode;

/// Duration of one throughput measurement, long enough to average out CPU scheduling delays. One
/// ACK may acknowledge 64 KiB, so a measurement spans several ACKs even at 8 Mbit/s.
const SPAN: Duration = Duration::from_millis(500);
/// Minimum bytes in flight for the path to count as saturated.
const FULL_BYTES: u64 = TunnelMode::Plain.queue_bytes_max() as u64;

/// Measures throughput as acknowledged bytes per time, over intervals that start and end with an
/// ACK.
#[derive(Debug, Default)]
pub(super) struct ThroughputMeter {
    /// Start time of the current measurement interval, and the bytes acknowledged since then.
    span: Option<(Duration, ByteCount)>,
    rate: Option<Bitrate>,
}

impl ThroughputMeter {
    /// Records an ACK for `bytes`, after which `in_flight_bytes` remain in flight.
    pub(super) fn handle_acked(&mut self, now: Duration, bytes: u64, in_flight_bytes: u64) {
        if in_flight_bytes < FULL_BYTES {
            *self = Self::default();
            return;
        }
        let (began, acked) = match self.span {
            Some((began, acked)) => (began, acked + ByteCount(bytes)),
            None => (now, ByteCount::ZERO),
        };
        self.span = Some((began, acked));
        let elapsed = now.saturating_sub(began);
        if elapsed >= SPAN {
            *self = Self { span: Some((now, ByteCount::ZERO)), rate: Some(acked / elapsed) };
        }
    }

    /// Returns the measured throughput, or `None` unless the path is saturated and has been for a
    /// whole measurement interval.
    pub(super) fn rate(&self) -> Option<Bitrate> {
        self.rate
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_averages_ack_batches_and_requires_saturation() {
        let (mut throughput, ms) = (ThroughputMeter::default(), Duration::from_millis);
        for batch in 0..=8 {
            assert_eq!(throughput.rate(), None);
            throughput.handle_acked(ms(64 * batch), 64_000, 3 * FULL_BYTES);
        }
        assert_eq!(throughput.rate(), Some(Bitrate::mbit(8)));
        throughput.handle_acked(ms(2_000), 64_000, 0);
        assert_eq!(throughput.rate(), None);
    }
}
