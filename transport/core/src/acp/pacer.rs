//! Packet pacer: a token bucket in bytes. Data is released in batches large enough for GSO.
//!
//! Timers have 1 ms resolution and often fire late. The pacer then catches up by sending a burst of
//! limited size.
//!
//! The limit grows with the average timer delay. If timers are rarely late, a large burst would
//! only add queueing delay. If they are often late, as on a busy host, the queued burst keeps the
//! bottleneck busy until the next timer fires. Otherwise the link would idle and its bandwidth
//! would be underestimated.

use std::time::Duration;

/// Token bucket that spreads packets over time.
#[derive(Debug, Clone)]
pub(super) struct Pacer {
    /// Pacing rate in bytes per second. Infinite when the sender relies on ACK clocking.
    rate: f64,
    /// Bytes that may be sent now. Negative after a probe packet bypassed the pacer.
    tokens: f64,
    filled_at: Duration,
    /// When the pacing timer fires late, the pacer catches up with a burst. The burst limit covers
    /// at least this much lost time.
    catch_up_min: Duration,
    /// Longest delay of the pacing timer since the congestion controller's last rate decision.
    /// `late_average` is a moving average of the earlier values of this field.
    late: Duration,
    late_average: Duration,
    waits_for: WaitReason,
    mtu: f64,
}

/// Reason why the next packet cannot be sent yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WaitReason {
    Timer,
    Window,
    Data,
}

impl Pacer {
    pub(super) fn new(now: Duration, mtu: u64) -> Self {
        Self {
            rate: f64::INFINITY,
            tokens: 0.0,
            filled_at: now,
            catch_up_min: CATCH_UP,
            late: Duration::ZERO,
            late_average: Duration::ZERO,
            waits_for: WaitReason::Data,
            mtu: mtu as f64,
        }
    }

    pub(super) fn set_rate(&mut self, now: Duration, rate: f64) {
        self.fill(now);
        self.rate = rate;
        self.tokens = self.tokens.min(self.burst());
    }

    /// Scales the pacer's burst limit to the path's minimum RTT, `base`. After a late timer, a
    /// burst may make up for at least `base / 8` of lost time, clamped to between 3 and 10 ms.
    pub(super) fn set_round_trip(&mut self, base: Duration) {
        self.catch_up_min = (base / 8).clamp(CATCH_UP, CATCH_UP_FAR);
    }

    pub(super) fn handle_epoch(&mut self) {
        let late = std::mem::take(&mut self.late).min(LATE_MAX);
        self.late_average = (self.late_average * 3 + late) / 4;
    }

    /// Shrinks the burst limit after loss suggests that the bottleneck buffer cannot absorb bursts.
    pub(super) fn handle_overflow(&mut self) {
        self.late_average = Duration::ZERO;
    }

    /// Records that the sender has run out of data. Otherwise the pacer would mistake the following
    /// pause for a timer that fired late.
    pub(super) fn handle_idle(&mut self) {
        self.waits_for = WaitReason::Data;
    }

    pub(super) fn set_mtu(&mut self, mtu: u64) {
        self.mtu = mtu as f64;
    }

    pub(super) fn handle_sent(&mut self, now: Duration, bytes: u64) {
        if self.rate.is_finite() {
            self.fill(now);
            self.tokens = (self.tokens - bytes as f64).max(-self.burst());
        }
        if self.waits_for == WaitReason::Data {
            self.waits_for = WaitReason::Timer;
        }
    }

    /// Returns the bytes that the pacer allows at `now`. Returns zero until a full batch of packets
    /// ([`Self::quantum`]) may be sent.
    pub(super) fn budget(&mut self, now: Duration) -> u64 {
        if self.rate.is_infinite() {
            return u64::MAX;
        }
        self.fill(now);
        if self.waits_for == WaitReason::Window {
            self.waits_for = WaitReason::Timer;
            self.tokens = self.tokens.min(self.quantum());
        }
        // Rounding can leave the token bucket one byte short of a full batch. Send anyway, to avoid
        // an extra timer wakeup.
        if self.tokens + 1.0 < self.quantum() { 0 } else { self.tokens.ceil() as u64 }
    }

    /// Records that the congestion window is full. The pacer then saves tokens for at most one
    /// batch of packets, which avoids a burst when ACKs reopen the window.
    pub(super) fn handle_blocked(&mut self, now: Duration) {
        self.fill(now);
        self.tokens = self.tokens.min(self.quantum());
        self.waits_for = WaitReason::Window;
    }

    /// Returns the time at which the pacer allows the next batch of packets, or `None` if the batch
    /// may be sent now.
    pub(super) fn ready_at(&self) -> Option<Duration> {
        let is_missing = self.rate.is_finite() && self.quantum() - self.tokens > 1.0;
        is_missing.then(|| self.filled_at + self.due_in().max(SPAN_MIN))
    }

    /// Returns the time from the token bucket's last refill until it has enough tokens for one
    /// batch of packets.
    fn due_in(&self) -> Duration {
        Duration::from_secs_f64(((self.quantum() - self.tokens) / self.rate).clamp(0.0, 1.0))
    }

    fn fill(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.filled_at);
        self.filled_at = self.filled_at.max(now);
        if self.rate.is_finite() {
            if self.waits_for == WaitReason::Timer {
                self.late = self.late.max(elapsed.saturating_sub(self.due_in()));
            }
            self.tokens = (self.tokens + elapsed.as_secs_f64() * self.rate).min(self.burst());
        } else {
            self.tokens = 0.0;
        }
    }

    fn quantum(&self) -> f64 {
        (self.rate * QUANTUM.as_secs_f64()).clamp(2.0 * self.mtu, QUANTUM_BYTES_MAX)
    }

    fn burst(&self) -> f64 {
        let catch_up = self.catch_up_min.max(self.late_average * 3 / 2);
        self.quantum() + self.rate * catch_up.as_secs_f64()
    }
}

/// Pacing interval, equal to the timer resolution.
const QUANTUM: Duration = Duration::from_millis(1);
/// Minimum pacing delay, which prevents busy looping.
const SPAN_MIN: Duration = Duration::from_micros(1);
/// Size of one GSO batch.
const QUANTUM_BYTES_MAX: f64 = 65_536.0;
/// When the pacing timer fires late, the pacer catches up with a burst. On low-RTT paths, the burst
/// limit covers at least this much lost time.
///
/// Timers on busy hosts fire about 2 ms late. Larger bursts would build a queue at the bottleneck.
const CATCH_UP: Duration = Duration::from_millis(3);
/// Replaces [`CATCH_UP`] on high-RTT paths. Their buffers are deeper, so the pacer may send a
/// larger burst after its timer fires late.
const CATCH_UP_FAR: Duration = Duration::from_millis(10);
/// Longest timer delay that the pacer compensates for with a burst. Larger bursts of bulk data
/// would delay urgent messages too much.
const LATE_MAX: Duration = Duration::from_millis(16);

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    fn pacer(rate: f64) -> Pacer {
        let mut pacer = Pacer::new(MS(0), 1_500);
        pacer.set_rate(MS(0), rate);
        pacer
    }

    #[test]
    fn releases_one_quantum_per_millisecond() {
        let mut pacer = pacer(10e6);
        assert_eq!(pacer.budget(MS(0)), 0);
        assert_eq!(pacer.ready_at(), Some(MS(1)));
        for at in 1..100 {
            assert_eq!(pacer.budget(MS(at)), 10_000);
            pacer.handle_sent(MS(at), 10_000);
            assert_eq!(pacer.ready_at(), Some(MS(at + 1)));
        }
    }

    #[test]
    fn catch_up_after_late_wakeup_is_bounded() {
        let mut pacer = pacer(10e6);
        assert_eq!(pacer.budget(MS(3)), 30_000);
        pacer.handle_sent(MS(3), 30_000);
        assert_eq!(pacer.budget(MS(500)), 40_000);
    }

    /// Polls a pacer 20 times, 12 ms apart, and returns the bytes that it allows each time.
    fn after_pauses(before: impl Fn(&mut Pacer)) -> Vec<u64> {
        let mut pacer = pacer(10e6);
        let turn = |at: u64| {
            before(&mut pacer);
            let budget = pacer.budget(MS(12 * at));
            pacer.handle_sent(MS(12 * at), budget);
            pacer.handle_epoch();
            budget
        };
        (1..=20).map(turn).collect()
    }

    #[test]
    fn burst_grows_with_recurring_timer_delay_but_not_idle_time() {
        let late = after_pauses(|_| {});
        assert_eq!((late[1], late[19]), (40_000, 120_000));
        assert_eq!(after_pauses(Pacer::handle_idle), [40_000; 20]);
    }

    #[test]
    fn burst_does_not_grow_after_buffer_overflow() {
        assert_eq!(after_pauses(Pacer::handle_overflow), [40_000; 20]);
    }

    #[test]
    fn slow_paths_send_two_packets_at_once() {
        let mut pacer = pacer(100e3);
        assert_eq!(pacer.ready_at(), Some(MS(30)));
        assert_eq!(pacer.budget(MS(29)), 0);
        assert_eq!(pacer.budget(MS(30)), 3_000);
    }

    #[test]
    fn pacing_delay_is_nonzero_at_any_rate() {
        let mut pacer = pacer(1e12);
        pacer.handle_sent(MS(5), 3_000_065_000);
        assert_eq!(pacer.budget(MS(5)), 0);
        assert!(pacer.ready_at().is_some_and(|at| at > MS(5)));
    }

    #[test]
    fn infinite_rate_disables_pacing() {
        let mut pacer = pacer(f64::INFINITY);
        assert_eq!((pacer.budget(MS(0)), pacer.ready_at()), (u64::MAX, None));
        pacer.handle_sent(MS(0), 1 << 40);
        assert_eq!(pacer.budget(MS(0)), u64::MAX);
    }
}
