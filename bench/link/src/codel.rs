//! CoDel active queue management, following the pseudocode in RFC 8289, section 5, and the control
//! law in section 3.3.

use std::time::Duration;

/// CoDel's decision for the packet at the head of the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DequeueAction {
    Send,
    Drop,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct CoDel {
    /// Time at which CoDel may start dropping if the queueing delay stays above its target.
    first_above: Option<Duration>,
    drop_next: Duration,
    is_dropping: bool,
    /// CoDel's drop count, which sets the drop rate. `last_count` is its value when CoDel last
    /// started dropping.
    count: u32,
    last_count: u32,
    /// Whether CoDel entered its dropping state during the current dequeue operation.
    has_just_started: bool,
}

impl CoDel {
    /// Resets CoDel's per-dequeue state. Call this at the start of each dequeue operation.
    pub(crate) fn begin(&mut self) {
        self.has_just_started = false;
    }

    /// Decides whether CoDel sends or drops the packet at the head of the queue. `waited` is the
    /// time that the packet spent in the queue, or `None` if the queue is empty. `bytes` is the
    /// total size of the packets behind it.
    pub(crate) fn decide(
        &mut self,
        now: Duration,
        waited: Option<Duration>,
        bytes: usize,
        target: Duration,
        interval: Duration,
    ) -> DequeueAction {
        let may_drop = self.may_drop(now, waited, bytes, target, interval);
        if self.has_just_started {
            return DequeueAction::Send;
        }
        if self.is_dropping {
            return self.continue_dropping(now, may_drop, interval);
        }
        if !may_drop {
            return DequeueAction::Send;
        }
        self.is_dropping = true;
        self.has_just_started = true;
        // If CoDel stopped dropping only recently, resume at the previous drop rate.
        let delta = self.count.saturating_sub(self.last_count);
        let is_recent = now.saturating_sub(self.drop_next) < 16 * interval;
        self.count = if delta > 1 && is_recent { delta } else { 1 };
        self.last_count = self.count;
        self.drop_next = self.control_law(now, interval);
        DequeueAction::Drop
    }

    fn continue_dropping(
        &mut self,
        now: Duration,
        may_drop: bool,
        interval: Duration,
    ) -> DequeueAction {
        if !may_drop {
            self.is_dropping = false;
            return DequeueAction::Send;
        }
        if now < self.drop_next {
            return DequeueAction::Send;
        }
        self.count = self.count.saturating_add(1);
        self.drop_next = self.control_law(self.drop_next, interval);
        DequeueAction::Drop
    }

    fn may_drop(
        &mut self,
        now: Duration,
        waited: Option<Duration>,
        bytes: usize,
        target: Duration,
        interval: Duration,
    ) -> bool {
        let is_above = waited.is_some_and(|waited| waited >= target) && bytes > ONE_PACKET_BYTES;
        if !is_above {
            self.first_above = None;
            return false;
        }
        match self.first_above {
            None => {
                self.first_above = Some(now + interval);
                false
            }
            Some(first_above) => now >= first_above,
        }
    }

    fn control_law(&self, from: Duration, interval: Duration) -> Duration {
        from + interval.div_f64(f64::from(self.count.max(1)).sqrt())
    }
}

/// CoDel does not drop when at most one full packet is queued.
const ONE_PACKET_BYTES: usize = 1500;

#[cfg(test)]
mod tests {
    use super::*;

    const TARGET: Duration = Duration::from_millis(5);
    const INTERVAL: Duration = Duration::from_millis(100);

    /// Dequeues one packet per ms with the given sojourn times in ms, and returns the drop times.
    fn drops(waited: impl Fn(u64) -> u64) -> Vec<u64> {
        let mut codel = CoDel::default();
        let mut dropped = Vec::new();
        for at in 0..600 {
            let now = Duration::from_millis(at);
            codel.begin();
            let waited = Some(Duration::from_millis(waited(at)));
            while codel.decide(now, waited, 100_000, TARGET, INTERVAL) == DequeueAction::Drop {
                dropped.push(at);
            }
        }
        dropped
    }

    #[test]
    fn a_standing_queue_is_dropped_from_faster_and_faster() {
        // CoDel first drops after the delay has exceeded its target for 100 ms. After drop `n`, it
        // waits `100 / sqrt(n)` ms.
        assert_eq!(drops(|_| 20), [100, 200, 271, 329, 379, 424, 464, 502, 538, 571]);
    }

    #[test]
    fn a_wait_below_target_or_a_short_burst_is_left_alone() {
        assert_eq!(drops(|_| 4), []);
        assert_eq!(drops(|at| if at % 100 == 99 { 1 } else { 50 }), []);
    }
}
