//! Timestamps that accompany our ACKs, for the peer's congestion controller.
//!
//! A rising RTT does not tell the peer which direction is congested. Our timestamps let it separate
//! the delay of its data from the delay of our ACKs. Each timestamp is a QUIC datagram in the same
//! packet as an ACK:
//!
//! ```text
//!   0xc1 | microseconds since the connection began, u64 big-endian
//! ```
//!
//! While we send almost only ACKs, other connections can still congest our direction. Timestamps
//! are then less frequent, because the peer must acknowledge each. On a LAN they are omitted: they
//! would reflect only CPU scheduling delay, which the peer could mistake for congestion.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use quinn_proto::ConnectionStats;

/// First byte of a timestamp datagram. All other datagrams start with a traffic class.
const KIND: u8 = 0xc1;
/// Minimum time between two timestamps. The peer's congestion controller thus gets ten timestamps
/// in each of its measurement intervals.
const INTERVAL: Duration = Duration::from_millis(1);
/// Number of received but unacknowledged bytes at which we expect our next packet to contain an
/// ACK. quinn-proto acknowledges every second packet, and a full packet has at least 1,200 bytes.
const UNACKED_BYTES_MIN: u64 = 2 * 1_200;

/// If we receive at least this many times as many bytes as we send, our traffic is assumed to be
/// only ACKs.
const ACKS_SHARE: u64 = 32;
/// Minimum time and received bytes between two timestamps while we send only ACKs.
const ACKS_INTERVAL: Duration = Duration::from_millis(5);
const ACKS_INTERVAL_BYTES: u64 = 10_000;
/// Paths with a lower base RTT count as a LAN.
const WAN_RTT_MIN: Duration = Duration::from_millis(4);

/// Decides which outgoing ACKs carry a timestamp. The peer's congestion controller uses the
/// timestamps to tell which direction is congested.
#[derive(Debug, Default)]
pub(crate) struct TimestampSender {
    sent_at: Duration,
    /// Value of `received_bytes` when the last timestamp was sent.
    stamped_bytes: u64,
    /// Total UDP bytes received as of the last `is_due` call.
    received_bytes: u64,
    /// Value of `received_bytes` when the last ACK was sent.
    acked_bytes: u64,
    /// Number of ACK frames sent.
    acks: u64,
    /// The connection's total UDP bytes (sent, received) when `is_due` last compared the traffic in
    /// the two directions.
    counted: (u64, u64),
}

impl TimestampSender {
    /// Returns whether the next packet should carry a timestamp. Three conditions must hold:
    ///
    /// - The packet is expected to contain an ACK.
    /// - [`INTERVAL`] has passed since the last timestamp.
    /// - This side is sending data, or the path is a WAN and [`ACKS_INTERVAL`] has passed.
    pub(crate) fn is_due(
        &mut self,
        now: Duration,
        quic: &ConnectionStats,
        base_rtt: Duration,
    ) -> bool {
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
            || base_rtt >= WAN_RTT_MIN
                && now >= self.sent_at + ACKS_INTERVAL
                && self.received_bytes >= self.stamped_bytes + ACKS_INTERVAL_BYTES
    }

    /// Builds the timestamp datagram and records it as sent.
    pub(crate) fn encode(&mut self, now: Duration) -> Bytes {
        (self.sent_at, self.stamped_bytes) = (now, self.received_bytes);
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
        assert!(!sender.is_due(MS(5), &quic, MS(1)));
        (quic.udp_tx.bytes, quic.udp_rx.bytes) = (1_500, 3_000);
        assert!(sender.is_due(MS(5), &quic, MS(1)));
        assert_eq!(parse(&sender.encode(MS(5))), Some(MS(5)));
        quic.frame_tx.acks = 1;
        assert!(!sender.is_due(MS(6), &quic, MS(1)), "all is acknowledged");
        quic.udp_rx.bytes = 6_000;
        assert!(!sender.is_due(MS(5), &quic, MS(1)), "too early");
        quic.udp_tx.bytes = 3_000;
        assert!(sender.is_due(MS(6), &quic, MS(1)));
        (quic.udp_tx.bytes, quic.udp_rx.bytes) = (3_045, 9_000);
        assert!(!sender.is_due(MS(7), &quic, MS(1)), "only an acknowledgement was sent");
    }

    #[test]
    fn a_receiver_sends_occasional_timestamps_except_on_a_lan() {
        let (mut sender, mut quic) = (TimestampSender::default(), ConnectionStats::default());
        quic.udp_rx.bytes = 12_000;
        assert!(!sender.is_due(MS(5), &quic, MS(1)));
        assert!(sender.is_due(MS(5), &quic, MS(40)));
        sender.encode(MS(5));
        assert!(!sender.is_due(MS(10), &quic, MS(40)), "too little data");
        quic.udp_rx.bytes = 24_000;
        assert!(!sender.is_due(MS(9), &quic, MS(40)), "too early");
        assert!(sender.is_due(MS(10), &quic, MS(40)));
    }

    #[test]
    fn other_datagrams_are_not_parsed_as_timestamps() {
        for datagram in [&[][..], &[KIND; 8], &[1; 9], &[KIND; 10]] {
            assert_eq!(parse(datagram), None);
        }
    }
}
