//! Measures the delivery rate over a trailing time window, from a ring buffer of (time, total
//! delivered bytes) checkpoints.

use std::time::Duration;

/// Measures a flow's delivery rate. Stores the running total of acknowledged bytes at up to
/// [`CHECKPOINTS`] recent points in time.
#[derive(Debug, Clone)]
pub(super) struct DeliveryMeter {
    ring: [(Duration, u64); CHECKPOINTS],
    /// Index of the newest (time, delivered bytes) pair in `ring`.
    newest: usize,
    delivered: u64,
}

impl DeliveryMeter {
    pub(super) fn new(now: Duration) -> Self {
        Self { ring: [(now, 0); CHECKPOINTS], newest: 0, delivered: 0 }
    }

    /// Adds `bytes` to the total of acknowledged bytes. Also saves the total in the history, if the
    /// last entry is at least `spacing` old. The history has 32 entries, so a `spacing` of RTT/16
    /// covers two RTTs.
    pub(super) fn handle_delivered(&mut self, now: Duration, bytes: u64, spacing: Duration) {
        self.delivered += bytes;
        if now.saturating_sub(self.ring[self.newest].0) >= spacing {
            self.newest = (self.newest + 1) % CHECKPOINTS;
            self.ring[self.newest] = (now, self.delivered);
        }
    }

    /// Returns the delivery rate in bytes per second, averaged over at least the last `span`, or
    /// over the whole history if the history is shorter.
    pub(super) fn rate(&self, now: Duration, span: Duration) -> f64 {
        let start = now.saturating_sub(span);
        let (at, delivered) = self.checkpoint_before(start);
        // Exclude idle time, which would understate path capacity.
        let was_idle = start.saturating_sub(at) > span;
        rate_between((if was_idle { start } else { at }, delivered), (now, self.delivered))
    }

    /// Returns bytes per second over the `span` that ended at `now - ago`.
    pub(super) fn rate_ago(&self, now: Duration, span: Duration, ago: Duration) -> f64 {
        let end = now.saturating_sub(ago);
        let (from, to) = (end.saturating_sub(span), self.checkpoint_before(end));
        rate_between(self.checkpoint_before(from), to)
    }

    /// Returns the newest recorded (time, total delivered bytes) pair at or before `at`, or the
    /// oldest pair if all are later.
    fn checkpoint_before(&self, at: Duration) -> (Duration, u64) {
        let newest_first = (0..CHECKPOINTS)
            .map(|back| self.ring[(self.newest + CHECKPOINTS - back) % CHECKPOINTS]);
        let oldest = self.ring[(self.newest + 1) % CHECKPOINTS];
        newest_first.into_iter().find(|point| point.0 <= at).unwrap_or(oldest)
    }
}

fn rate_between(from: (Duration, u64), to: (Duration, u64)) -> f64 {
    let elapsed = to.0.saturating_sub(from.0).max(ELAPSED_MIN);
    to.1.saturating_sub(from.1) as f64 / elapsed.as_secs_f64()
}

const CHECKPOINTS: usize = 32;
/// Lower bound on the elapsed time used to compute a delivery rate. Shorter times cannot be
/// measured reliably.
const ELAPSED_MIN: Duration = Duration::from_micros(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_covers_trailing_span() {
        let ms = Duration::from_millis;
        let mut meter = DeliveryMeter::new(ms(0));
        for at in 1..=200 {
            // Deliver 1 kB per millisecond for 160 ms, then 3 kB per millisecond for 40 ms.
            let bytes = if at > 160 { 3_000 } else { 1_000 };
            meter.handle_delivered(ms(at), bytes, ms(5));
        }
        assert_eq!(meter.rate(ms(200), ms(20)), 3e6);
        let mixed = meter.rate(ms(200), ms(60));
        assert!((1.9e6..2.5e6).contains(&mixed), "{mixed}");
        assert_eq!(meter.rate_ago(ms(200), ms(20), ms(60)), 1e6);
    }

    #[test]
    fn idle_time_does_not_lower_the_rate() {
        let ms = Duration::from_millis;
        let mut meter = DeliveryMeter::new(ms(0));
        meter.handle_delivered(ms(1), 1_000, ms(1));
        (1_000..1_004).for_each(|at| meter.handle_delivered(ms(at), 50_000, ms(1)));
        assert_eq!(meter.rate(ms(1_003), ms(4)), 50e6);
    }
}
