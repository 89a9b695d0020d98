//! What a full express carries.
//!
//! ACP only looks on there, and is slow to learn: on a link that is near and narrow, acknowledgements come for two large
//! packets at once and wait behind most of a second of TCP's buffers, so that it takes a lump for the link until several
//! such round trips have passed. But while those buffers are full, what is acknowledged is what the link carries.

use std::time::Duration;

use novacron_protocol::{Bitrate, ByteCount};

use super::tunnel::Wrap;

/// Several lumps of 64 KiB at 8 Mbit/s, and longer than a busy processor keeps anybody waiting.
const SPAN: Duration = Duration::from_millis(500);
/// With less in flight TCP may have had nothing to send.
const FULL_BYTES: u64 = Wrap::Plain.queue_bytes_max() as u64;

/// Counts from one acknowledgement to another, so that no lump is cut in two.
#[derive(Debug, Default)]
pub(super) struct Throughput {
    /// When the span began, and what was acknowledged since.
    span: Option<(Duration, ByteCount)>,
    rate: Option<Bitrate>,
}

impl Throughput {
    /// An acknowledgement has brought `bytes`, and left `in_flight_bytes`.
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

    /// `None` unless it has been full for a span, and still is.
    pub(super) fn rate(&self) -> Option<Bitrate> {
        self.rate
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lumps_are_not_taken_for_the_link_nor_is_what_an_empty_one_carries() {
        let (mut throughput, ms) = (Throughput::default(), Duration::from_millis);
        for lump in 0..=8 {
            assert_eq!(throughput.rate(), None);
            throughput.handle_acked(ms(64 * lump), 64_000, 3 * FULL_BYTES);
        }
        assert_eq!(throughput.rate(), Some(Bitrate::mbit(8)));
        throughput.handle_acked(ms(2_000), 64_000, 0);
        assert_eq!(throughput.rate(), None);
    }
}
