//! Tests for loss-based cross traffic by holding the congestion window constant.
//!
//! Delay-based flows settle at their target within a few round trips, so the RTT stops rising.
//! A loss-based flow keeps growing its window, and the RTT grows with it.

use std::time::Duration;

use super::epoch::EpochSample;
use super::{Acp, AcpPhase};

/// A test in progress. It compares the minimum RTTs of consecutive blocks of epochs.
#[derive(Debug, Clone)]
pub(super) struct HoldState {
    window: f64,
    /// A queue that delay-based flows do not keep.
    long_queue: Duration,
    epochs: u32,
    block_rtt: Duration,
    first_rtt: Duration,
    last_rtt: Duration,
}

impl HoldState {
    pub(super) fn new(window_bytes: f64, queue_target: Duration) -> Self {
        Self {
            window: window_bytes,
            long_queue: queue_target * 3 / 2 + RISE_MIN,
            epochs: 0,
            block_rtt: Duration::MAX,
            first_rtt: Duration::MAX,
            last_rtt: Duration::ZERO,
        }
    }

    pub(super) fn window_bytes(&self) -> f64 {
        self.window
    }

    /// Returns whether there is loss-based cross traffic, or `None` if that is not clear yet.
    fn handle_epoch(&mut self, rtt: Duration, base: Duration) -> Option<bool> {
        self.epochs += 1;
        self.block_rtt = self.block_rtt.min(rtt);
        // A sudden rise comes from a new flow or from a rebalancing, which this flow must join.
        let has_jumped = rtt > self.block_rtt + self.long_queue.mul_f64(0.75).max(base / 8);
        if has_jumped || self.block_rtt < self.last_rtt.max(base + base / 100) {
            return Some(false);
        }
        if !self.epochs.is_multiple_of(BLOCK_EPOCHS) {
            return None;
        }
        let rtt = std::mem::replace(&mut self.block_rtt, Duration::MAX);
        if rtt < std::mem::replace(&mut self.last_rtt, rtt) + STEP_MIN {
            return Some(false);
        }
        self.first_rtt = self.first_rtt.min(rtt);
        let has_risen = rtt >= self.first_rtt + RISE_MIN.max(base / 32);
        let is_long = rtt >= base + self.long_queue;
        (self.epochs >= BLOCKS_MIN * BLOCK_EPOCHS && has_risen && is_long).then_some(true)
    }
}

impl Acp {
    pub(super) fn handle_epoch_holding(&mut self, now: Duration, sample: &EpochSample) {
        let base = self.base();
        let AcpPhase::Holding { hold } = &mut self.phase else { return };
        self.rate += (sample.send_rate - self.rate) / 2.0;
        match hold.handle_epoch(sample.rtt, base) {
            Some(true) => {
                let window = hold.window;
                self.enter_competing(now, window);
            }
            Some(false) => self.enter_steady(now),
            None => {}
        }
    }
}

const BLOCK_EPOCHS: u32 = 8;
const BLOCKS_MIN: u32 = 3;
/// The RTT must rise by this much in each block, and by [`RISE_MIN`] in total.
const STEP_MIN: Duration = Duration::from_micros(100);
const RISE_MIN: Duration = Duration::from_millis(2);
