//! Recognizes two patterns in the delivery rate that a single round trip does not show.
//!
//! * The capacity of a cellular or satellite link keeps changing. A queue of a few milliseconds
//!   runs empty at every increase, so such a link needs a longer one.
//! * A loss-based flow adds about one packet per round trip. A flow that keeps the queue short
//!   makes room for each, and loses its share without ever seeing a high delay.

use std::time::Duration;

/// The median delivery rates of consecutive blocks of epochs. Medians ignore a host's brief stalls.
#[derive(Debug, Clone, Default)]
pub(super) struct RateTrend {
    rates: [f64; BLOCK_EPOCHS],
    epochs: usize,
    /// Medians of the last two blocks, oldest first, in bytes per second.
    medians: [Option<f64>; 2],
    /// Whether the bottleneck was idle for several epochs in this block.
    was_idle: bool,
    /// The rate before the bottleneck became idle.
    before_idle: Option<f64>,
    /// Number of consecutive blocks in which the rate fell although the bottleneck was busy.
    declines: u32,
    /// When the rate last changed.
    changed_at: Option<Duration>,
    variable_until: Duration,
    test_failed: bool,
    /// Number of blocks since the link began to count as variable.
    variable_blocks: u32,
    /// Until this time, a decline is attributed to other ACP flows.
    converging_until: Duration,
    /// Until this time, changes are attributed to other flows.
    shared_until: Duration,
}

impl RateTrend {
    /// Records an epoch's `rate` in bytes per second, and whether the bottleneck had no queue.
    pub(super) fn handle_epoch(&mut self, now: Duration, rate: f64, is_idle: bool) {
        self.rates[self.epochs] = rate;
        self.was_idle |= is_idle;
        self.epochs = (self.epochs + 1) % BLOCK_EPOCHS;
        if self.epochs == 0 {
            self.rates.sort_by(f64::total_cmp);
            self.handle_block(now, self.rates[BLOCK_EPOCHS / 2]);
            self.was_idle = false;
        }
    }

    fn handle_block(&mut self, now: Duration, median: f64) {
        let [older, last] = self.medians;
        self.medians = [last, Some(median)];
        let has_declined = older.is_some_and(|older| median < older * DECLINE_RATIO);
        self.declines = if has_declined && !self.was_idle { self.declines + 1 } else { 0 };
        let Some(last) = last.filter(|_| !self.is_shared(now)) else { return };
        let (rose, fell) = (median > last * CHANGE_SMALL, last > median * CHANGE_SMALL);
        // Flows displace each other gradually. Early on, that is the likelier cause of a drift.
        self.variable_blocks = if self.is_variable(now) { self.variable_blocks + 1 } else { 0 };
        let is_drift = |low: f64, high: f64| (CHANGE_NOISE..CHANGE_SHARP).contains(&(high / low));
        let has_drifted =
            older.is_some_and(|older| is_drift(older, last) && is_drift(last, median));
        if has_drifted && (2..=DRIFT_BLOCKS).contains(&self.variable_blocks) {
            return self.handle_cross_traffic(now);
        }
        if self.was_idle {
            self.before_idle.get_or_insert(last.max(older.unwrap_or(last)));
        }
        // Other flows also change the rate, but they leave the bottleneck idle only briefly.
        let settled = self.before_idle.take_if(|_| !self.was_idle);
        let missed_capacity = settled.is_some_and(|before| median > before * CHANGE_CLEAR);
        let changed_before = self.changed_at.is_some_and(|at| now < at + CHANGE_MEMORY);
        // A decrease is evidence only if it is sudden and no other flow has been seen.
        let was_constant = older.is_some_and(|it| it.max(last) < it.min(last) * CHANGE_NOISE);
        let lost_capacity =
            self.shared_until.is_zero() && last > median * CHANGE_CLEAR && was_constant;
        let fell_sharply = lost_capacity && last > median * CHANGE_SHARP;
        if (missed_capacity || lost_capacity) && changed_before
            || fell_sharply
            || self.is_variable(now) && (rose || fell)
        {
            self.variable_until = now + VARIABLE_TIME;
        }
        if fell || missed_capacity {
            self.changed_at = Some(now);
        }
    }

    /// Discards the recent rates, because the next ones are not comparable with them.
    pub(super) fn handle_gap(&mut self) {
        (self.epochs, self.medians, self.declines) = (0, [None; 2], 0);
        (self.was_idle, self.before_idle) = (false, None);
    }

    /// Records whether a test found this flow alone on the link. One failure is no proof of other
    /// flows, because the capacity may have changed during the test.
    pub(super) fn handle_test(&mut self, now: Duration, is_alone: bool) {
        if std::mem::replace(&mut self.test_failed, !is_alone) && !is_alone {
            self.handle_cross_traffic(now);
        }
    }

    /// Records that other flows share the bottleneck.
    pub(super) fn handle_cross_traffic(&mut self, now: Duration) {
        let shared_until = self.shared_until.max(now + SHARED_TIME);
        *self = Self { shared_until, ..Self::default() };
    }

    /// Records that only ACP flows share the bottleneck. Their rates take a while to converge.
    pub(super) fn handle_only_acp(&mut self, now: Duration) {
        self.handle_cross_traffic(now);
        self.shared_until = now + CHANGE_MEMORY;
        self.converging_until = now + SHARED_TIME;
    }

    /// Returns whether other flows were seen recently.
    pub(super) fn is_shared(&self, now: Duration) -> bool {
        now < self.shared_until
    }

    /// Returns whether the link's capacity keeps changing.
    pub(super) fn is_variable(&self, now: Duration) -> bool {
        now < self.variable_until
    }

    /// Returns whether this flow is gradually losing its share of a busy bottleneck.
    pub(super) fn is_declining(&self, now: Duration) -> bool {
        now >= self.converging_until && self.declines >= DECLINING_BLOCKS
    }
}

const BLOCK_EPOCHS: usize = 5;
/// A link counts as constant again after this long without a change.
const VARIABLE_TIME: Duration = Duration::from_secs(10);
const SHARED_TIME: Duration = Duration::from_secs(10);
/// A link counts as variable if it changes twice within this time.
const CHANGE_MEMORY: Duration = Duration::from_secs(30);
/// The rate declines if it falls below this fraction within two blocks.
const DECLINE_RATIO: f64 = 0.99;
/// Rate ratio between blocks that counts as a change.
const CHANGE_SMALL: f64 = 1.08;
/// Smaller rate ratios between blocks are noise.
const CHANGE_NOISE: f64 = 1.025;
/// Ratio of a decrease that does so by itself.
const CHANGE_SHARP: f64 = 1.25;
const DRIFT_BLOCKS: u32 = 10;
/// Rate ratio that makes a link count as variable if it has changed before.
const CHANGE_CLEAR: f64 = 1.12;
const DECLINING_BLOCKS: u32 = 4;
