//! Hedging: sends small urgent messages twice, so that a lost packet does not cost a round trip.
//!
//! ```text
//! sent on the stream ──────────────> stream ─────┐
//!   └─ max(2 ms, srtt / 8) later ──> datagram ───┴─> Sequencer: deduplicates and reorders
//! ```
//!
//! A retransmission adds at least one RTT, whereas the copy adds an eighth. The delay keeps one
//! loss burst from dropping both packets. Only `lease` and `command` messages of up to 1 KiB are
//! hedged, only on new or recently lossy paths, and for at most 5 % extra traffic.
//!
//! Sequence numbers on the stream are implicit: both ends count each class's messages from 0. A
//! datagram carries the class, the sequence number and the message.
//!
//! The driver reports sent messages and path statistics to [`Hedge`], and drains
//! [`Hedge::poll_copy`] when [`Hedge::poll_timeout`] expires.

use std::collections::VecDeque;
use std::time::Duration;

use novacron_protocol::wire::TrafficClass;

mod sequencer;

pub use sequencer::{ReadyMessages, SequenceError, Sequencer};

/// Maximum size of a message that is sent twice to mask packet loss. Such a message fits in one
/// packet on any path.
pub const COPY_BYTES_MAX: usize = 1 << 10;
/// Maximum number of message duplicates waiting to be sent. At this limit, new messages are not
/// duplicated.
pub const COPIES_WAITING_MAX: usize = 64;
/// Minimum delay between sending a message and sending its duplicate. A burst of packet loss in a
/// switch lasts about this long, so it rarely hits both.
const DELAY_MIN: Duration = Duration::from_millis(2);
/// How long urgent messages are sent twice after a packet loss or path change. The period spans the
/// gaps between losses on a slightly lossy path: 10 s at 0.1 % loss and 100 packets per second.
const ACTIVE_PERIOD: Duration = Duration::from_secs(30);
/// Limits the cost of sending urgent messages twice. Every 20 bytes of regular traffic allow one
/// duplicate byte, which is an overhead of 5 %.
const TRAFFIC_PER_COPY: u64 = 20;
/// Urgent messages are sent twice to mask packet loss, and a token bucket limits the duplicates.
/// This is the bucket's capacity, about sixteen 1 KiB messages. The bucket starts full.
const CREDIT_MAX_BYTES: u64 = 16 << 10;
/// Bytes per second that may be spent on sending urgent messages twice, regardless of other
/// traffic. This lets an otherwise idle session protect its heartbeats against packet loss.
const CREDIT_PER_SECOND_BYTES: u64 = 1 << 10;
/// Per-datagram overhead: IP, UDP and QUIC headers and the AEAD tag.
const OVERHEAD_BYTES: u64 = 64;

/// Decides which messages of one connection are sent twice, and when.
#[derive(Debug, Clone)]
pub struct Hedge<M> {
    waiting: VecDeque<PendingCopy<M>>,
    delay: Duration,
    /// Urgent messages are sent twice until this time. Each packet loss extends it.
    active_until: Duration,
    lost_packets: u64,
    /// Tokens available for sending urgent messages a second time. Each byte of regular traffic
    /// earns one token. Each duplicate byte costs [`TRAFFIC_PER_COPY`] tokens.
    credit: u64,
    credited_at: Duration,
}

/// A duplicate of an urgent message, sent as a datagram in case the original is lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UrgentCopy<M> {
    pub class: TrafficClass,
    pub seq: u64,
    pub message: M,
}

#[derive(Debug, Clone)]
struct PendingCopy<M> {
    due_at: Duration,
    copy: UrgentCopy<M>,
}

impl<M: AsRef<[u8]>> Hedge<M> {
    /// Creates the message duplication state of a new connection. The path is assumed to be lossy
    /// at first, so urgent messages are sent twice.
    pub fn new(now: Duration) -> Self {
        Self {
            waiting: VecDeque::new(),
            delay: DELAY_MIN,
            active_until: now + ACTIVE_PERIOD,
            lost_packets: 0,
            credit: CREDIT_MAX_BYTES * TRAFFIC_PER_COPY,
            credited_at: now,
        }
    }

    /// Stops sending duplicates until the next packet loss or path change.
    pub fn assume_no_loss(&mut self) {
        self.active_until = Duration::ZERO;
    }

    /// Records that message `seq` of `class` was sent on its stream. On a new or recently lossy
    /// path, also queues a duplicate if the message is small and urgent.
    pub fn handle_sent(&mut self, now: Duration, class: TrafficClass, seq: u64, message: M) {
        let is_small = message.as_ref().len() <= COPY_BYTES_MAX;
        let has_capacity = self.waiting.len() < COPIES_WAITING_MAX;
        if !(class.is_urgent() && is_small && has_capacity && now < self.active_until) {
            return;
        }
        // Keep the queue of duplicates sorted by send time. `self.delay` shrinks when the RTT
        // falls, so this duplicate could otherwise be due before the previous one.
        let after = self.waiting.back().map_or(Duration::ZERO, |last| last.due_at);
        let due_at = after.max(now + self.delay);
        let copy = UrgentCopy { class, seq, message };
        self.waiting.push_back(PendingCopy { due_at, copy });
    }

    /// Records `bytes` of regular traffic. The budget for message duplicates grows by 5 % of
    /// `bytes`.
    pub fn handle_traffic(&mut self, bytes: u64) {
        self.earn(bytes);
    }

    /// Sets the delay between a message and its duplicate, based on the smoothed RTT.
    pub fn handle_srtt(&mut self, srtt: Duration) {
        self.delay = DELAY_MIN.max(srtt / 8);
    }

    /// Updates the connection's count of lost packets. After a new loss, urgent messages are sent
    /// twice for a while.
    pub fn handle_lost_packets(&mut self, now: Duration, total: u64) {
        if total > self.lost_packets {
            self.active_until = now + ACTIVE_PERIOD;
        }
        self.lost_packets = total;
    }

    /// Records a path change. Urgent messages are then sent twice for a while, because the new
    /// path's loss rate is unknown.
    pub fn handle_new_path(&mut self, now: Duration) {
        self.active_until = now + ACTIVE_PERIOD;
    }

    /// Returns the next message duplicate to send now. Duplicates that exceed the byte budget are
    /// dropped.
    pub fn poll_copy(&mut self, now: Duration) -> Option<UrgentCopy<M>> {
        self.earn_for(now);
        while self.waiting.front().is_some_and(|waiting| waiting.due_at <= now) {
            let copy = self.waiting.pop_front()?.copy;
            let bytes = copy.message.as_ref().len() as u64 + OVERHEAD_BYTES;
            if let Some(rest) = self.credit.checked_sub(bytes * TRAFFIC_PER_COPY) {
                self.credit = rest;
                return Some(copy);
            }
        }
        None
    }

    /// Returns the time at which the next message duplicate must be sent.
    pub fn poll_timeout(&self) -> Option<Duration> {
        self.waiting.front().map(|waiting| waiting.due_at)
    }

    fn earn_for(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.credited_at);
        let millis = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        self.credited_at += Duration::from_millis(millis);
        let earned = millis.saturating_mul(CREDIT_PER_SECOND_BYTES * TRAFFIC_PER_COPY) / 1_000;
        self.earn(earned);
    }

    fn earn(&mut self, credit: u64) {
        let credit_max = CREDIT_MAX_BYTES * TRAFFIC_PER_COPY;
        self.credit = self.credit.saturating_add(credit).min(credit_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const S: Duration = Duration::from_secs(1);
    const MS: Duration = Duration::from_millis(1);

    fn sent(hedge: &mut Hedge<Vec<u8>>, now: Duration, seq: u64, bytes: usize) {
        hedge.handle_sent(now, TrafficClass::Command, seq, vec![0; bytes]);
    }

    fn copies(hedge: &mut Hedge<Vec<u8>>, now: Duration) -> Vec<u64> {
        std::iter::from_fn(|| hedge.poll_copy(now)).map(|copy| copy.seq).collect()
    }

    #[test]
    fn copy_is_delayed_by_an_eighth_of_rtt() {
        for (srtt, delay) in [(Duration::ZERO, 2 * MS), (10 * MS, 2 * MS), (160 * MS, 20 * MS)] {
            let mut hedge = Hedge::new(Duration::ZERO);
            hedge.handle_srtt(srtt);
            sent(&mut hedge, S, 7, 200);
            assert_eq!(hedge.poll_timeout(), Some(S + delay));
            assert!(copies(&mut hedge, S + delay - Duration::from_nanos(1)).is_empty());
            assert_eq!(copies(&mut hedge, S + delay), [7]);
            assert_eq!((copies(&mut hedge, 2 * S), hedge.poll_timeout()), (vec![], None));
        }
    }

    #[test]
    fn only_small_urgent_messages_are_sent_twice() {
        let mut hedge = Hedge::new(Duration::ZERO);
        for (seq, class) in TrafficClass::ALL.into_iter().enumerate() {
            hedge.handle_sent(S, class, seq as u64, vec![0; COPY_BYTES_MAX]);
            hedge.handle_sent(S, class, 10 + seq as u64, vec![0; COPY_BYTES_MAX + 1]);
        }
        assert_eq!(
            copies(&mut hedge, 2 * S),
            [TrafficClass::Lease as u64, TrafficClass::Command as u64]
        );
    }

    #[test]
    fn hedging_resumes_after_loss_or_path_change() {
        let mut hedge = Hedge::new(Duration::ZERO);
        let old = ACTIVE_PERIOD;
        sent(&mut hedge, old, 1, 200);
        assert_eq!(hedge.poll_timeout(), None);
        hedge.handle_lost_packets(old, 1);
        sent(&mut hedge, old, 2, 200);
        assert_eq!(copies(&mut hedge, old + S), [2]);
        hedge.handle_lost_packets(2 * ACTIVE_PERIOD, 1);
        sent(&mut hedge, 2 * ACTIVE_PERIOD, 3, 200);
        assert_eq!(hedge.poll_timeout(), None);
        hedge.handle_new_path(2 * ACTIVE_PERIOD);
        sent(&mut hedge, 2 * ACTIVE_PERIOD, 4, 200);
        assert_eq!(copies(&mut hedge, 3 * ACTIVE_PERIOD), [4]);
    }

    #[test]
    fn pending_copies_are_bounded() {
        let mut hedge = Hedge::new(Duration::ZERO);
        (0..200).for_each(|seq| sent(&mut hedge, S, seq, 1));
        assert_eq!(hedge.waiting.len(), COPIES_WAITING_MAX);
    }

    proptest! {
        #[test]
        fn hedged_bytes_stay_within_credit(
            steps in proptest::collection::vec(
                (0_u64..50, 1_usize..=COPY_BYTES_MAX, 0_u64..100_000), 1..300,
            ),
        ) {
            let mut hedge = Hedge::new(Duration::ZERO);
            let (mut now, mut traffic, mut extra) = (Duration::ZERO, 0, 0);
            for (seq, (wait_ms, bytes, others)) in steps.into_iter().enumerate() {
                now += Duration::from_millis(wait_ms);
                hedge.handle_new_path(now);
                sent(&mut hedge, now, seq as u64, bytes);
                hedge.handle_traffic(bytes as u64 + others);
                traffic += bytes as u64 + others;
                while let Some(copy) = hedge.poll_copy(now) {
                    extra += copy.message.len() as u64 + OVERHEAD_BYTES;
                }
                let allowed = traffic as f64 / 20.0
                    + (16 << 10) as f64
                    + 1024.0 * now.as_secs_f64();
                prop_assert!(extra as f64 <= allowed + 1.0, "{extra} of {allowed}");
            }
        }
    }
}
