//! Splits queueing delay into its forward-path and reverse-path parts.
//!
//! ACKs can queue behind the peer's bulk data. This raises the RTT, but the sender should not slow
//! down for it. Some ACKs therefore carry the peer's timestamp, which gives the one-way delay plus
//! an unknown clock offset. Subtracting the recent minimum cancels the offset and leaves the
//! forward queueing delay.
//!
//! Clocks also drift. A fast peer clock looks like a growing queue and costs throughput. A slow one
//! only hides a little delay. To be safe, the estimator assumes that the peer's clock runs fast by
//! [`DRIFT`]. The corrected RTT never exceeds the measured RTT.

use std::time::Duration;

use super::base_rtt::BaseRtt;

/// Estimates reverse-path queueing delay from peer timestamps.
#[derive(Debug, Clone)]
pub(super) struct OneWayDelay {
    /// Local send time and peer timestamp from the first timestamped ACK. Later one-way delays are
    /// measured relative to this pair.
    first: Option<(Duration, Duration)>,
    forward_min: BaseRtt,
    /// Estimated time that an ACK spends in queues on its way back from the peer. Updated by each
    /// ACK that carries the peer's timestamp.
    reverse_delay: Duration,
    /// Highest recent queueing delay of ACKs on their way back from the peer. The value decays over
    /// time.
    reverse_delay_max: Duration,
    /// Lowest queueing delay of ACKs on the return path since the controller's last rate decision.
    reverse_delay_min: Duration,
    /// Lasting queueing delay of ACKs on their way back from the peer. This is the highest recent
    /// value of `reverse_delay_min`, and it decays over time. Brief OS scheduling delays do not
    /// affect it.
    queue: Duration,
}

/// Timing data from an ACK that carries the peer's timestamp. `sent` and `rtt` refer to the newest
/// packet that the ACK acknowledges.
#[derive(Debug, Clone, Copy)]
pub(super) struct TimestampedAck {
    pub(super) sent: Duration,
    /// The peer's clock when it sent the ACK.
    pub(super) clock: Duration,
    pub(super) rtt: Duration,
}

impl OneWayDelay {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            first: None,
            forward_min: BaseRtt::new(now),
            reverse_delay: Duration::ZERO,
            reverse_delay_max: Duration::ZERO,
            reverse_delay_min: Duration::MAX,
            queue: Duration::ZERO,
        }
    }

    /// Returns the RTT minus the reverse-path queueing delay. `base` is the RTT without any
    /// queueing.
    pub(super) fn handle_timestamp(
        &mut self,
        now: Duration,
        ack: TimestampedAck,
        base: Duration,
    ) -> Duration {
        let TimestampedAck { sent, clock, rtt } = ack;
        let (first_sent, first_clock) = *self.first.get_or_insert((sent, clock));
        let clock = clock.saturating_sub(first_clock);
        let arrived = DELAY_OFFSET + clock - clock / DRIFT;
        let transit = arrived.saturating_sub(sent.saturating_sub(first_sent));
        self.forward_min.handle_sample(now, transit);
        let queue = transit.saturating_sub(self.forward_min.value().unwrap_or(transit));
        self.reverse_delay = rtt.saturating_sub(base + queue);
        self.reverse_delay_max = self.reverse_delay_max.max(self.reverse_delay);
        self.reverse_delay_min = self.reverse_delay_min.min(self.reverse_delay);
        rtt - self.reverse_delay
    }

    /// Keeps the minimum one-way delay from expiring, by adding it as a new sample at time `now`.
    pub(super) fn refresh(&mut self, now: Duration) {
        self.forward_min.refresh(now);
    }

    /// Discards the delay history after a path change.
    pub(super) fn forget(&mut self) {
        self.forward_min.forget();
        self.reverse_delay = Duration::ZERO;
    }

    /// Returns the latest reverse-path queueing delay.
    pub(super) fn reverse_delay(&self) -> Duration {
        self.reverse_delay
    }

    /// Returns the recent maximum of the reverse-path queueing delay.
    pub(super) fn reverse_delay_max(&self) -> Duration {
        self.reverse_delay_max
    }

    /// Returns whether the reverse path has a standing queue, which makes ACKs arrive in bursts.
    pub(super) fn is_queued(&self) -> bool {
        self.queue >= QUEUE_MIN
    }

    pub(super) fn handle_epoch(&mut self) {
        let reverse_delay_min = std::mem::replace(&mut self.reverse_delay_min, Duration::MAX);
        // If no ACK carried a timestamp since the last call, assume that the return path has no
        // queue. The peer adds timestamps only while it sends a lot of data.
        let queue =
            if reverse_delay_min == Duration::MAX { Duration::ZERO } else { reverse_delay_min };
        if reverse_delay_min == Duration::MAX {
            self.reverse_delay = Duration::ZERO;
        }
        self.queue = self.queue.mul_f64(DECAY).max(queue);
        self.reverse_delay_max = self.reverse_delay_max.mul_f64(DECAY);
    }
}

/// Offset added to each measured one-way delay. Drift between the two hosts' clocks can make a
/// measurement negative, which a `Duration` cannot hold. One day is enough for decades of drift.
const DELAY_OFFSET: Duration = Duration::from_secs(24 * 3_600);
/// Assumed clock drift between two hosts: one part in 20,000, or 50 us/s.
const DRIFT: u32 = 20_000;
/// Factor by which the recorded peaks of reverse-path delay decay in each control interval, so that
/// a peak fades after about ten intervals.
const DECAY: f64 = 0.9;
/// Queueing delay of ACKs at which the return path counts as having a standing queue. Shorter
/// delays can come from a single burst of packets at 1 Gbit/s.
const QUEUE_MIN: Duration = Duration::from_micros(300);

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    /// Simulates one ACK for each (forward, reverse) pair of queueing delays. Returns each RTT in
    /// ms after the estimator has subtracted the reverse queueing delay. The path's minimum RTT is
    /// 20 ms, and the peer's clock is an hour ahead.
    fn corrected_rtts(queues_ms: &[(u64, u64)]) -> Vec<u128> {
        let mut transit = OneWayDelay::new(MS(0));
        let rtts = queues_ms.iter().zip(1..).map(|((forward, reverse), at)| {
            let (sent, rtt) = (MS(at * 100), MS(20 + forward + reverse));
            let clock = Duration::from_secs(3_600) + sent + MS(10 + forward);
            transit.handle_timestamp(sent + rtt, TimestampedAck { sent, clock, rtt }, MS(20))
        });
        rtts.map(|rtt| (rtt + MS(1) / 2).as_millis()).collect()
    }

    #[test]
    fn corrected_rtt_excludes_reverse_queue() {
        assert_eq!(corrected_rtts(&[(0, 0), (5, 0), (0, 5), (3, 4)]), [20, 25, 20, 23]);
    }

    #[test]
    fn initial_queue_is_detected_after_it_drains_once() {
        assert_eq!(corrected_rtts(&[(5, 0), (5, 3), (0, 3), (5, 3)]), [20, 20, 20, 25]);
    }

    #[test]
    fn queues_are_detected_in_long_lived_sessions() {
        let mut transit = OneWayDelay::new(MS(0));
        let mut rtt_of = |days: u64, forward: u64| {
            let (sent, rtt) = (Duration::from_secs(days * 86_400), MS(20 + forward));
            let ack = TimestampedAck { sent, clock: sent + MS(10 + forward), rtt };
            transit.handle_timestamp(sent + rtt, ack, MS(20))
        };
        rtt_of(0, 0);
        rtt_of(400, 0);
        assert!(rtt_of(400, 5) > MS(24));
    }

    #[test]
    fn reverse_delay_resets_when_timestamps_stop() {
        let mut transit = OneWayDelay::new(MS(0));
        for (at, reverse) in [(1, 0), (2, 50)] {
            let ack = TimestampedAck { sent: MS(at), clock: MS(at + 10), rtt: MS(20 + reverse) };
            transit.handle_timestamp(MS(at + 20 + reverse), ack, MS(20));
        }
        assert_eq!(transit.reverse_delay(), MS(50));
        transit.handle_epoch();
        transit.handle_epoch();
        assert_eq!(transit.reverse_delay(), MS(0));
    }

    #[test]
    fn corrected_rtt_stays_in_range_for_any_peer_clock() {
        let mut transit = OneWayDelay::new(MS(0));
        for (at, clock) in [(1, MS(5)), (2, Duration::MAX / 2), (3, MS(0)), (4, Duration::MAX / 2)]
        {
            let ack = TimestampedAck { sent: MS(at), clock, rtt: MS(25) };
            let rtt = transit.handle_timestamp(MS(at + 25), ack, MS(20));
            assert!((MS(20)..=MS(25)).contains(&rtt), "{rtt:?}");
        }
    }
}
