//! Timestamps sent with ACKs. They let the peer's congestion controller tell whether its data or
//! our ACKs were delayed in a queue.
//!
//! ```text
//!   0xc1 | microseconds since the connection began, u64 big-endian
//! ```
//!
//! An ACK is sent for every second packet received. A timestamp is a QUIC datagram in the same
//! packet as an ACK.
//!
//! An endpoint that sends little besides ACKs omits timestamps, because so little traffic builds no
//! queue. Its timestamps would show only CPU scheduling delay, which the peer could mistake for
//! queueing.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use quinn_proto::ConnectionStats;

/// First byte of a timestamp datagram. All other datagrams start with a traffic class.
const KIND: u8 = 0xc1;
/// Minimum time between two timestamps. The peer's congestion controller thus gets ten timestamps
/// in each of its measurement intervals.
const INTERVAL: Duration = Duration::from_millis(1);
/// quinn-proto is expected to send an ACK once it has received this many bytes since its last ACK.
/// The value is two packets of QUIC's minimum MTU.
const UNACKED_BYTES_MIN: u64 = 2 * 1_200;

/// A side is considered to send only ACKs if its sent bytes are at most `1 / ACKS_SHARE` of its
/// received bytes.
const ACKS_SHARE: u64 = 32;

/// Decides when to attach a timestamp to an ACK for the peer's congestion controller.
#[derive(Debug, Default)]
pub(crate) struct TimestampSender {
    sent_at: Duration,
    /// Total UDP bytes received as of the last `is_due` call.
    received_bytes: u64,
    /// Value of `received_bytes` when the last ACK was sent.
    acked_bytes: u64,
    /// Number of ACK frames sent.
    acks: u64,
    /// Bytes sent and received as of the last decision whether to send a timestamp.
    counted: (u64, u64),
}

impl TimestampSender {
    /// Returns whether the next packet should carry a timestamp: the interval has passed and the
    /// packet will contain an ACK.
    pub(crate) fn is_due(&mut self, now: Duration, quic: &ConnectionStats) -> bool {
        if quic.frame_tx.acks != self.acks {
            (self.acks, self.acked_bytes) = (quic.frame_tx.acks, self.received_bytes);
        }
        self.received_bytes = quic.udp_rx.bytes;
        if self.received_bytes < self.acked_bytes + UNACKED_BYTES_MIN
            || now < self.sent_at + INTERVAL
        {
            return false;
        }
        let counted = (quic.udp_tx.bytes, quic.udp_rx.bytes);
        let (sent, received) = std::mem::replace(&mut self.counted, counted);
        (counted.0 - sent) * ACKS_SHARE > counted.1 - received
    }

    /// Builds the timestamp datagram and records it as sent.
    pub(crate) fn encode(&mut self, now: Duration) -> Bytes {
        self.sent_at = now;
        let mut out = BytesMut::with_capacity(1 + 8);
        out.put_u8(KIND);
        out.put_u64(u64::try_from(now.as_micros()).unwrap_or(u64::MAX));
        out.freeze()
    }
}

/// Parses a timestamp datagram. Returns `None` for any other datagram.
pub(crate) fn parse(datagram: &[u8]) -> Option<Duration> {
    let (kind, micros) = datagram.split_first()?;
    let micros = <[u8; 8]>::try_from(micros).ok().filter(|_| *kind == KIND)?;
    Some(Duration::from_micros(u64::from_be_bytes(micros)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    #[test]
    fn timestamps_are_sent_every_millisecond_under_bidirectional_load() {
        let (mut sender, mut quic) = (TimestampSender::default(), ConnectionStats::default());
        quic.udp_rx.bytes = 1_500;
        assert!(!sender.is_due(MS(5), &quic));
        (quic.udp_tx.bytes, quic.udp_rx.bytes) = (1_500, 3_000);
        assert!(sender.is_due(MS(5), &quic));
        assert_eq!(parse(&sender.encode(MS(5))), Some(MS(5)));
        quic.frame_tx.acks = 1;
        assert!(!sender.is_due(MS(6), &quic), "all is acknowledged");
        quic.udp_rx.bytes = 6_000;
        assert!(!sender.is_due(MS(5), &quic), "too early");
        quic.udp_tx.bytes = 3_000;
        assert!(sender.is_due(MS(6), &quic));
        (quic.udp_tx.bytes, quic.udp_rx.bytes) = (3_045, 9_000);
        assert!(!sender.is_due(MS(7), &quic), "only an acknowledgement was sent");
    }

    #[test]
    fn other_datagrams_are_not_parsed_as_timestamps() {
        for datagram in [&[][..], &[KIND; 8], &[1; 9], &[KIND; 10]] {
            assert_eq!(parse(datagram), None);
        }
    }
}
