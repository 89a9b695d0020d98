//! Measures the bandwidth of a saturated TCP fast path.
//!
//! ACP's estimate converges slowly there: on a slow local link, ACKs arrive in batches and queue
//! behind almost a second of TCP buffers, so it mistakes a batch for the link rate. While those
//! buffers are full, the average ACK rate equals the link rate.

use std::time::Duration;

use novacron_protocol::{Bitrate, ByteCount};

use super::tunnel::TunnelMode;

/// Measurement window: several 64 KiB ACK batches at 8 Mbit/s, and longer than scheduling delays.
const SPAN: Duration = Duration::from_millis(500);
/// Minimum bytes in flight for the path to count as saturated.
const FULL_BYTES: u64 = TunnelMode::Plain.queue_bytes_max() as u64;

/// Measures the ACK rate over windows that start and end at an ACK.
#[derive(Debug, Default)]
pub(super) struct ThroughputMeter {
    /// Start of the current window and the bytes acknowledged since.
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

    /// Returns the rate, or `None` unless the path has been saturated for a whole window and still
    /// is.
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
