//! Spreads packets over time: a token bucket in bytes.
//!
//! Timers are coarse (a millisecond) and late (more of them), so the bucket keeps what a late wake-up
//! missed, for a bounded while. What leaves at once is a quantum, so that segmentation offload works.
//!
//! How long a while follows how late wake-ups usually are. After a single stall a burst would only be a queue, for the path
//! has been idle and cannot make up for that. Where stalls keep coming, as beside busy guests, that queue is what keeps the
//! path busy through the next one; without it less would be delivered than the path carries, and taken for our share.

use std::time::Duration;

/// The bucket.
#[derive(Debug, Clone)]
pub(super) struct Pacer {
    /// Bytes per second; infinite when the acknowledgements are clock enough.
    rate: f64,
    /// Bytes that may leave now; below zero after a probe that did not ask.
    tokens: f64,
    filled_at: Duration,
    /// The delay of a wake-up that is made up for however seldom it is.
    catch_up_min: Duration,
    /// The longest delay in this epoch, and its average over those before.
    late: Duration,
    late_usual: Duration,
    waits_for: Awaited,
    mtu: f64,
}

/// What keeps the next packet from leaving.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Awaited {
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
            late_usual: Duration::ZERO,
            waits_for: Awaited::Data,
            mtu: mtu as f64,
        }
    }

    pub(super) fn set_rate(&mut self, now: Duration, rate: f64) {
        self.fill(now);
        self.rate = rate;
        self.tokens = self.tokens.min(self.burst());
    }

    /// Makes up for longer delays on longer paths.
    pub(super) fn set_round_trip(&mut self, base: Duration) {
        self.catch_up_min = (base / 8).clamp(CATCH_UP, CATCH_UP_FAR);
    }

    pub(super) fn handle_epoch(&mut self) {
        let late = std::mem::take(&mut self.late).min(LATE_MAX);
        self.late_usual = (self.late_usual * 3 + late) / 4;
    }

    /// The path's buffer may not hold what makes up for a pause.
    pub(super) fn handle_overflow(&mut self) {
        self.late_usual = Duration::ZERO;
    }

    /// There is nothing to send: nobody is late who comes back after a long time.
    pub(super) fn handle_idle(&mut self) {
        self.waits_for = Awaited::Data;
    }

    pub(super) fn set_mtu(&mut self, mtu: u64) {
        self.mtu = mtu as f64;
    }

    pub(super) fn handle_sent(&mut self, now: Duration, bytes: u64) {
        if self.rate.is_finite() {
            self.fill(now);
            self.tokens = (self.tokens - bytes as f64).max(-self.burst());
        }
        if self.waits_for == Awaited::Data {
            self.waits_for = Awaited::Timer;
        }
    }

    /// Bytes that may leave at `now`: nothing, or a quantum at least.
    pub(super) fn budget(&mut self, now: Duration) -> u64 {
        if self.rate.is_infinite() {
            return u64::MAX;
        }
        self.fill(now);
        if self.waits_for == Awaited::Window {
            self.waits_for = Awaited::Timer;
            self.tokens = self.tokens.min(self.quantum());
        }
        // A nanosecond's rounding of the timer must not cost another wake-up.
        if self.tokens + 1.0 < self.quantum() { 0 } else { self.tokens.ceil() as u64 }
    }

    /// The window is full: what is missed from here on is not the timer's fault, and must not leave as
    /// a burst once acknowledgements make room.
    pub(super) fn handle_blocked(&mut self, now: Duration) {
        self.fill(now);
        self.tokens = self.tokens.min(self.quantum());
        self.waits_for = Awaited::Window;
    }

    /// When the next quantum may leave; `None` when it may now.
    pub(super) fn ready_at(&self) -> Option<Duration> {
        let is_missing = self.rate.is_finite() && self.quantum() - self.tokens > 1.0;
        is_missing.then(|| self.filled_at + self.due_in().max(SPAN_MIN))
    }

    /// From the last filling until there is a quantum.
    fn due_in(&self) -> Duration {
        Duration::from_secs_f64(((self.quantum() - self.tokens) / self.rate).clamp(0.0, 1.0))
    }

    fn fill(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.filled_at);
        self.filled_at = self.filled_at.max(now);
        if self.rate.is_finite() {
            if self.waits_for == Awaited::Timer {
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
        let catch_up = self.catch_up_min.max(self.late_usual * 3 / 2);
        self.quantum() + self.rate * catch_up.as_secs_f64()
    }
}

/// As coarse as the timers.
const QUANTUM: Duration = Duration::from_millis(1);
/// Who waits for less would be woken at once, again and again.
const SPAN_MIN: Duration = Duration::from_micros(1);
/// What one send with segmentation offload takes.
const QUANTUM_BYTES_MAX: f64 = 65_536.0;
/// Schedulers of busy machines take 2 ms, and a longer burst would be a queue of its own.
const CATCH_UP: Duration = Duration::from_millis(3);
/// Machines that are at their limit take three times as long, and long paths have buffers for that.
const CATCH_UP_FAR: Duration = Duration::from_millis(10);
/// Bounds the burst, and so what bulk adds to a command's time.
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
    fn a_quantum_leaves_each_millisecond() {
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
    fn a_late_wake_up_is_made_up_for_and_a_very_late_one_is_not() {
        let mut pacer = pacer(10e6);
        assert_eq!(pacer.budget(MS(3)), 30_000);
        pacer.handle_sent(MS(3), 30_000);
        assert_eq!(pacer.budget(MS(500)), 40_000);
    }

    /// What may leave after each of twenty pauses of 12 ms.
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
    fn wake_ups_that_keep_being_late_are_made_up_for_and_pauses_for_want_of_data_are_not() {
        let late = after_pauses(|_| {});
        assert_eq!((late[1], late[19]), (40_000, 120_000));
        assert_eq!(after_pauses(Pacer::handle_idle), [40_000; 20]);
    }

    #[test]
    fn a_buffer_that_overflows_is_sent_no_longer_bursts() {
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
    fn a_wait_takes_time_at_any_rate() {
        let mut pacer = pacer(1e12);
        pacer.handle_sent(MS(5), 3_000_065_000);
        assert_eq!(pacer.budget(MS(5)), 0);
        assert!(pacer.ready_at().is_some_and(|at| at > MS(5)));
    }

    #[test]
    fn without_a_rate_nothing_waits() {
        let mut pacer = pacer(f64::INFINITY);
        assert_eq!((pacer.budget(MS(0)), pacer.ready_at()), (u64::MAX, None));
        pacer.handle_sent(MS(0), 1 << 40);
        assert_eq!(pacer.budget(MS(0)), u64::MAX);
    }
}
