//! Congestion control on a link whose capacity keeps changing, such as a cellular link.
//!
//! The flow keeps a reserve of half an RTT in the bottleneck queue, so that the link has data to
//! send when it gets faster. The window instead of the pacer limits the flow, so faster ACKs raise
//! the rate at once. The reserve would displace other flows, so it ends when they are detected.

use std::time::Duration;

use super::epoch::EpochSample;
use super::loss::SHARE_RANDOM_MAX;
use super::meter::DeliveryMeter;
use super::steady::queue_target;
use super::{Acp, AcpPhase};

/// Congestion controller state while it follows a changing capacity.
#[derive(Debug, Clone)]
pub(super) struct VariableState {
    /// Queueing delay in addition to the usual target.
    reserve: Duration,
    /// When the flow next removes its data from the queue. That measures the base RTT, and any
    /// remaining delay is due to other flows.
    drain_at: Duration,
    /// Number of epochs for which the flow has been draining the queue.
    drain_epochs: Option<u32>,
    /// Epochs left in which the first reserve is added. If the flow is alone, that does not change
    /// its delivery rate.
    trial_epochs: u32,
    /// The latest delivery rate in bytes per second, while the queue is well above the reserve.
    faded_rate: Option<f64>,
}

impl VariableState {
    /// Follows a fade at once. An epoch lasts as long as the inflated RTT, and its window would keep the
    /// queue full meanwhile. The limit ends with the next timely ACK, so a host's stall costs little.
    pub(super) fn handle_rtt(
        &mut self,
        now: Duration,
        rtt: Duration,
        base: Duration,
        meter: &DeliveryMeter,
    ) {
        self.faded_rate = (rtt > base.mul_f64(FADE_RTT_MIN)).then(|| meter.rate(now, base / 4));
    }

    /// Returns `rate`, or the delivery rate during a fade.
    pub(super) fn limit(&self, rate: f64) -> f64 {
        self.faded_rate.map_or(rate, |faded| faded.min(rate))
    }

    /// Returns by how much ACKs may raise the rate. A buffer that is too small for the reserve
    /// cannot absorb bursts either.
    pub(super) fn pacing_gain(&self, base: Duration) -> f64 {
        1.05 + 0.6 * self.reserve.div_duration_f64(reserve_max(base)).min(1.0)
    }

    /// Returns the queueing delay to aim for at `rate` bytes per second.
    pub(super) fn target(&self, rate: f64, base: Duration) -> Duration {
        match self.drain_epochs {
            Some(_) => Duration::ZERO,
            None => self.reserve + queue_target(rate, base) * 2,
        }
    }
}

fn reserve_max(base: Duration) -> Duration {
    base.mul_f64(RESERVE_SHARE).min(RESERVE_MAX)
}

impl Acp {
    pub(super) fn enter_variable(&mut self, now: Duration, sample: &EpochSample) {
        self.rate = sample.send_rate.max(self.mtu as f64);
        let variable = VariableState {
            reserve: reserve_max(self.base()),
            drain_at: now + DRAIN_INTERVAL / 2,
            drain_epochs: None,
            trial_epochs: TRIAL_EPOCHS,
            faded_rate: None,
        };
        self.phase = AcpPhase::Variable { variable };
    }

    pub(super) fn handle_epoch_variable(&mut self, now: Duration, sample: &EpochSample) {
        let base = self.base();
        let is_short = self.queue < queue_target(self.rate, base);
        let AcpPhase::Variable { variable } = &mut self.phase else { return };
        if variable.trial_epochs > 0 {
            variable.trial_epochs -= 1;
            let has_queue =
                self.queue >= variable.reserve.mul_f64(TRIAL_QUEUE_MIN) || sample.lost > 0;
            if variable.trial_epochs == 0 && !has_queue
                || sample.delivery_rate > self.rate * TRIAL_RATE_MAX
            {
                self.trend.handle_test(now, false);
                self.resume_steady();
            }
            return;
        }
        if let Some(epochs) = &mut variable.drain_epochs {
            *epochs += 1;
            let has_slowed = sample.send_rate < self.rate * DRAIN_RATE_MIN;
            if is_short && *epochs > 1 || *epochs == DRAIN_EPOCHS {
                let failed = has_slowed || !is_short && self.queue > variable.reserve / 5;
                self.trend.handle_test(now, !failed);
                variable.drain_epochs = None;
                variable.drain_at = now + if failed { base * 12 } else { DRAIN_INTERVAL };
            }
            return;
        }
        // Loss means that the buffer is too small for the reserve.
        let random_loss = (self.loss.baseline() * 3.0).min(SHARE_RANDOM_MAX);
        let overflowed = sample.lost as f64 > random_loss * sample.delivered as f64;
        variable.reserve = match overflowed {
            true => variable.reserve.min(self.queue.mul_f64(RESERVE_AFTER_LOSS)),
            false => (variable.reserve + reserve_max(base) / RESERVE_RECOVERY_EPOCHS)
                .min(reserve_max(base)),
        };
        let delivered = if overflowed { sample.delivery_rate } else { sample.send_rate };
        let is_app_limited = sample.app_limited && is_short;
        let rate = if is_app_limited {
            self.rate.max(delivered)
        } else if delivered < self.rate * 0.7 && !is_short {
            delivered
        } else if is_short && !overflowed && delivered > self.rate * 1.05 {
            // The link took the whole reserve, so it may be faster still.
            delivered * 1.5
        } else {
            delivered.max(self.rate.midpoint(delivered))
        };
        self.rate = rate.max(self.mtu as f64);
        // Prefer a moment when the link has not just slowed down.
        let is_settled = self.queue < variable.target(self.rate, base) * 5 / 4;
        if now >= variable.drain_at + if is_settled { Duration::ZERO } else { base * 16 } {
            variable.drain_epochs = Some(0);
            self.rate = self.rate.min(delivered.max(self.rate / 2.0));
        }
        self.steady.handle_rate(self.rate, sample.elapsed);
        if !is_app_limited {
            self.trend.handle_epoch(now, sample.delivery_rate, false);
        }
        if !self.trend.is_variable(now) {
            self.phase = AcpPhase::Draining { until: now + base * 4 };
        }
    }
}

/// Upper bound of the delay that the reserve adds to urgent messages.
const RESERVE_MAX: Duration = Duration::from_millis(50);
const DRAIN_INTERVAL: Duration = Duration::from_millis(4_500);
const TRIAL_EPOCHS: u32 = 4;
const DRAIN_EPOCHS: u32 = 3;
/// The full reserve, as a fraction of the base RTT.
const RESERVE_SHARE: f64 = 0.5;
/// An RTT above this multiple of the base RTT indicates a fade.
const FADE_RTT_MIN: f64 = 1.8;
/// A flow that is alone sees at least this fraction of its reserve as delay.
const TRIAL_QUEUE_MIN: f64 = 0.85;
/// Other flows are present if adding the reserve raises the rate by more than this factor.
const TRIAL_RATE_MAX: f64 = 1.1;
/// A flow that is alone keeps at least this fraction of its rate without the reserve.
const DRAIN_RATE_MIN: f64 = 0.85;
/// The reserve after loss, as a fraction of the queueing delay.
const RESERVE_AFTER_LOSS: f64 = 0.6;
const RESERVE_RECOVERY_EPOCHS: u32 = 32;
