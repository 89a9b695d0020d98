//! Tracks the base RTT, which is the minimum RTT of the last 10 s.
//!
//! The filter keeps one minimum per second, so adding a sample is cheap. The 10 s window matches
//! BBR's `MinRTTFilterLen` (draft-ietf-ccwg-bbr). A longer window would keep an outdated minimum
//! after a route change, so the added latency would look like queueing. A shorter window would need
//! more RTT probes, which cost goodput.

use std::time::Duration;

/// Windowed minimum of round-trip times.
#[derive(Debug, Clone)]
pub(super) struct BaseRtt {
    buckets: [Duration; BUCKETS],
    /// Current time in whole seconds. Determines which entry of `buckets` receives new RTT samples.
    current: u64,
    min: Option<Duration>,
    /// Time at which the minimum RTT was last confirmed, either by an RTT probe or by a sample
    /// close to the minimum.
    confirmed_at: Duration,
}

impl BaseRtt {
    pub(super) fn new(now: Duration) -> Self {
        Self { buckets: [NEVER; BUCKETS], current: bucket_of(now), min: None, confirmed_at: now }
    }

    pub(super) fn handle_sample(&mut self, now: Duration, rtt: Duration) {
        self.advance(now);
        let bucket = &mut self.buckets[(self.current % BUCKETS as u64) as usize];
        *bucket = rtt.min(*bucket);
        if self.min.is_none_or(|min| rtt < min) {
            self.min = Some(rtt);
        }
        if self.min.is_some_and(|min| rtt <= min + NOISE_MARGIN) {
            self.confirmed_at = now;
        }
    }

    /// Discards all RTT samples. [`Self::value`] still returns the old minimum RTT until a later
    /// sample causes it to be recomputed.
    pub(super) fn forget(&mut self) {
        self.buckets = [NEVER; BUCKETS];
    }

    /// Keeps the current minimum RTT from expiring, by adding it as a new RTT sample at time `now`.
    pub(super) fn refresh(&mut self, now: Duration) {
        if let Some(min) = self.min {
            self.handle_sample(now, min);
        }
    }

    /// Returns the minimum RTT, or `None` before the first sample.
    pub(super) fn value(&self) -> Option<Duration> {
        self.min
    }

    /// Returns the time since the minimum RTT was last confirmed.
    pub(super) fn stale_for(&self, now: Duration) -> Duration {
        now.saturating_sub(self.confirmed_at)
    }

    /// Records that an RTT probe finished, regardless of its result.
    pub(super) fn handle_probe_done(&mut self, now: Duration) {
        self.confirmed_at = now;
    }

    fn advance(&mut self, now: Duration) {
        let next = bucket_of(now);
        if next <= self.current {
            return;
        }
        for passed in 0..(next - self.current).min(BUCKETS as u64) {
            self.buckets[((next - passed) % BUCKETS as u64) as usize] = NEVER;
        }
        self.current = next;
        let min = self.buckets.iter().copied().min().filter(|min| *min != NEVER);
        // If all RTT samples expired during an idle period or outage, `min` is `None` and the next
        // sample becomes the minimum.
        self.min = min;
    }
}

fn bucket_of(now: Duration) -> u64 {
    now.as_secs()
}

/// Number of one-second buckets in the minimum-RTT filter, which therefore covers the last 9 to 10
/// s.
const BUCKETS: usize = 10;
const NEVER: Duration = Duration::MAX;
/// Samples within this margin of the minimum RTT are attributed to timing noise, not queueing.
const NOISE_MARGIN: Duration = Duration::from_micros(300);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimum_expires_after_window() {
        let (s, ms) = (Duration::from_secs, Duration::from_millis);
        let mut base = BaseRtt::new(s(0));
        assert_eq!(base.value(), None);
        base.handle_sample(s(1), ms(40));
        for at in 2..11 {
            base.handle_sample(s(at), ms(50));
            assert_eq!(base.value(), Some(ms(40)), "at {at} s");
        }
        assert_eq!(base.stale_for(s(10)), s(9));
        base.handle_sample(s(11), ms(50));
        assert_eq!(base.value(), Some(ms(50)));
    }

    #[test]
    fn first_sample_after_idle_becomes_minimum() {
        let mut base = BaseRtt::new(Duration::ZERO);
        base.handle_sample(Duration::from_secs(1), Duration::from_millis(10));
        base.handle_sample(Duration::from_secs(60), Duration::from_millis(90));
        assert_eq!(base.value(), Some(Duration::from_millis(90)));
    }
}
