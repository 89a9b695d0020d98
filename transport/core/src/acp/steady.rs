//! Congestion control after startup. It keeps the bottleneck queue short, uses spare capacity and
//! yields to other flows.
//!
//! Flows with unequal shares *rebalance*: each raises its target queueing delay for a few control
//! intervals. The longer queue makes their rates equalize faster.

use std::time::Duration;

use super::epoch::EpochSample;
use super::hold::HoldState;
use super::loss::{LossLevel, SHARE_RANDOM_MAX};
use super::{Acp, AcpPhase};

/// Congestion controller state during normal, delay-based operation.
#[derive(Debug, Clone, Default)]
pub(super) struct SteadyState {
    /// Relative correction that steers the queueing delay to its target: the pacing rate is `rate *
    /// (1 + trim)`.
    trim: f64,
    /// Number of consecutive control intervals without queueing delay.
    idle_run: u32,
    /// Number of upcoming control intervals to ignore, because they measure packets sent before the
    /// last rate change.
    skip: u32,
    /// Number of control intervals for which rate increases remain suspended after congestion loss.
    /// Cleared when the queueing delay reaches its target.
    hold: u32,
    hold_next: u32,
    /// Earliest time at which packet loss may trigger a new measurement of the base RTT.
    trusted_until: Duration,
    cross_traffic: Option<CrossTraffic>,
    /// The last two queueing delay measurements, used to update the jitter estimate `deviation`.
    last_queues: [Option<Duration>; 2],
    deviation: Duration,
    /// Highest recent send rate, in bytes per second. The value decays over time.
    peak: f64,
    /// Number of control intervals (about one RTT each) for which this flow still aims for a longer
    /// bottleneck queue than usual. A longer queue makes competing flows reach equal rates sooner.
    rebalance_epochs: u32,
    was_rebalancing: bool,
    /// Number of control intervals (about one RTT each) until high queueing delay may trigger
    /// [`Self::start_rebalance`] again. `cooldown_low_share` counts the intervals until a large
    /// drop in the send rate may do so.
    cooldown: u32,
    cooldown_low_share: u32,
    /// Time at which the flow last stopped competing with cross traffic, and its CUBIC window in
    /// bytes at that time.
    competed: Option<(Duration, f64)>,
}

/// Evidence of cross traffic: queueing delay stays high although this flow has lowered its rate.
#[derive(Debug, Clone, Copy)]
struct CrossTraffic {
    /// Number of control intervals (about one RTT each) with high queueing delay, minus those
    /// without. The controller switches to CUBIC when this count reaches a threshold.
    epochs: u32,
}

impl SteadyState {
    pub(super) fn trim(&self) -> f64 {
        self.trim
    }

    pub(super) fn is_rising(&self) -> bool {
        self.idle_run > RISE_AFTER
    }

    pub(super) fn is_yielding(&self) -> bool {
        self.cross_traffic.is_some()
    }

    pub(super) fn handle_entered(&mut self, now: Duration, base: Duration) {
        let Self { competed, peak, cooldown, cooldown_low_share, .. } = *self;
        // For a few RTTs, do not let packet loss trigger a new measurement of the minimum RTT. Loss
        // is detected late, so it may stem from the previous phase, such as slow start.
        let trusted_until = now + base * LOSS_DETECTION_ROUNDS;
        *self = Self {
            skip: 1,
            competed,
            peak,
            cooldown,
            cooldown_low_share,
            trusted_until,
            ..Self::default()
        };
    }

    /// Returns the queueing delay with jitter removed, and the jitter estimate.
    fn filter(&mut self, queue: Duration) -> (Duration, Duration) {
        // Estimate jitter from three consecutive delay samples. Without jitter, the delay changes
        // smoothly, so the middle sample is near the mean of the other two. Any difference counts
        // as jitter.
        if let [Some(first), Some(second)] = self.last_queues {
            // Limit the effect of a single delay spike on the jitter estimate. An inflated estimate
            // would hide real queueing delay for seconds.
            let residual =
                second.abs_diff((first + queue) / 2).min(self.deviation * 2 + JITTER_USUAL);
            self.deviation = (self.deviation * 7 + residual) / 8;
        }
        self.last_queues = [self.last_queues[1], Some(queue)];
        let jitter = (self.deviation * 3 / 2).saturating_sub(JITTER_USUAL);
        (queue.saturating_sub(jitter), jitter)
    }

    /// Temporarily raises the queueing delay that the congestion controller aims for. A longer
    /// bottleneck queue makes competing flows reach equal rates sooner.
    pub(super) fn start_rebalance(&mut self) {
        self.rebalance_epochs = REBALANCE_EPOCHS;
        self.cooldown = REBALANCE_EPOCHS + COOLDOWN_EPOCHS;
        self.cooldown_low_share = REBALANCE_EPOCHS + COOLDOWN_EPOCHS_LOW_SHARE;
    }

    pub(super) fn handle_rate(&mut self, rate: f64, elapsed: Duration) {
        let faded = self.peak * (1.0 - elapsed.as_secs_f64() / PEAK_DECAY_S).max(0.0);
        self.peak = faded.max(rate);
    }

    pub(super) fn handle_competed(&mut self, now: Duration, window: f64) {
        self.competed = Some((now, window));
        // Reset the recorded peak send rate. The controller treats a rate far below the peak as a
        // sign that other flows are taking too much bandwidth. That would be wrong here, because
        // the competing traffic has just ended.
        self.peak = 0.0;
        self.postpone_rebalance();
    }

    pub(super) fn postpone_rebalance(&mut self) {
        (self.cooldown, self.cooldown_low_share) = (COOLDOWN_EPOCHS, COOLDOWN_EPOCHS_LOW_SHARE);
    }

    /// Returns the queueing delay that the congestion controller aims for. This is normally
    /// [`queue_target`]. It is higher for a short time after [`Self::start_rebalance`].
    pub(super) fn target(&self, rate: f64, base: Duration) -> Duration {
        let factor = match self.rebalance_epochs {
            0 => 1.0,
            _ => (base.as_secs_f64() / REBALANCE_RTT_UNIT_S).max(REBALANCE_FACTOR_MIN),
        };
        queue_target(rate, base).mul_f64(factor)
    }
}

/// Returns the target queueing delay for a flow of `rate` bytes per second.
///
/// - The usual target is `2 ms * sqrt(100 Mbit/s / rate)`. That is 4.5 ms (seven packets) at 20
///   Mbit/s, and 0.9 ms at 500 Mbit/s.
/// - On low-RTT paths, added delay is more noticeable, so the target is `1.2 ms * (100 Mbit/s /
///   rate)^(1/4)`.
/// - On a gigabit LAN, the target is [`TARGET_LAN`]. With a lower target, OS scheduling delays
///   would look like congestion and throttle the sender.
pub(super) fn queue_target(rate: f64, base: Duration) -> Duration {
    let slowness = 12.5e6 / rate.max(1.0);
    if base >= SHORT_RTT {
        Duration::from_secs_f64((2e-3 * slowness.sqrt()).clamp(0.8e-3, 12e-3))
    } else if slowness < 0.1 && base < super::PACED_RTT_MIN {
        TARGET_LAN
    } else {
        Duration::from_secs_f64((1.2e-3 * slowness.sqrt().sqrt()).clamp(0.8e-3, 6e-3))
    }
}

/// Returns the queueing delay below which the congestion controller assumes that the path has spare
/// capacity.
///
/// Some delay is measured even without a queue, so the threshold is the larger of two margins:
/// - A small fraction of the RTT (half of [`RISE_MIN`]). On high-RTT paths, this covers packet
///   processing in the hosts, which takes up to 0.7 ms at high rates.
/// - The time to send two packets. This covers the peer's delayed ACKs at low rates.
///
/// The result is clamped to between 25 % and 75 % of the `target` queueing delay.
fn queue_threshold(target: Duration, round: Duration, packet: Duration) -> Duration {
    round.mul_f64(RISE_MIN / 2.0).max(packet * 2).clamp(target / 4, target * 3 / 4)
}

impl Acp {
    pub(super) fn handle_epoch(&mut self, now: Duration, sample: &EpochSample) {
        let loss = self.loss.handle_epoch(sample.delivered, sample.lost, self.mtu);
        if loss == LossLevel::Excess || self.loss.baseline() > SHARE_RANDOM_MAX {
            self.pacer.handle_overflow();
        }
        match &mut self.phase {
            AcpPhase::Starting => self.handle_epoch_starting(now, sample, loss),
            AcpPhase::Draining { .. } => {}
            AcpPhase::Steady => self.handle_epoch_steady(now, sample, loss),
            AcpPhase::ProbingRtt { until, .. } => {
                // End the base RTT measurement early if the bottleneck queue is already empty.
                let (until, base) = (*until, self.base());
                let least =
                    queue_threshold(queue_target(self.rate, base), base, self.packet_time());
                if now >= until || self.queue <= least.max(PROBE_MARGIN) {
                    self.base.handle_probe_done(now);
                    self.resume_steady();
                }
            }
            AcpPhase::Variable { .. } => self.handle_epoch_variable(now, sample),
            AcpPhase::Holding { .. } => self.handle_epoch_holding(now, sample),
            AcpPhase::Competing { .. } => self.handle_epoch_competing(now, sample),
        }
    }

    /// Returns to the steady phase after a brief change of the rate.
    pub(super) fn resume_steady(&mut self) {
        self.phase = AcpPhase::Steady;
        self.steady.skip = 1;
        self.steady.trim = 0.0;
        self.steady.last_queues = [None; 2];
    }

    fn handle_epoch_steady(&mut self, now: Duration, sample: &EpochSample, loss: LossLevel) {
        if self.steady.skip > 0 {
            self.steady.skip -= 1;
            return;
        }
        if self.handle_epoch_joined(now, sample) {
            return;
        }
        let (queue, jitter) = self.steady.filter(self.queue);
        let target = self.steady.target(self.rate, self.base());
        // `round` is the time in which a rate adjustment should bring the queueing delay to its
        // target. It is one RTT, but at least the time between adjustments, to avoid overshooting.
        let round = (self.base() + target).max(sample.elapsed);
        // Treat the flow as application-limited only if it sent well below its allowed rate, not
        // after a brief pause between writes. Even an application-limited flow must react to high
        // queueing delay.
        let is_app_limited = sample.app_limited && sample.send_rate < APP_LIMITED_SHARE * self.rate;
        if is_app_limited && queue <= target * 2 {
            self.steady.idle_run = 0;
            self.rate = self.rate.max(sample.send_rate);
            self.steady.trim = 0.0;
            self.trend.handle_gap();
            return;
        }
        if self.base() >= TREND_RTT_MIN && !is_app_limited {
            let is_idle = self.steady.idle_run >= IDLE_EPOCHS;
            self.trend.handle_epoch(now, sample.delivery_rate, is_idle);
        }
        let is_variable = self.trend.is_variable(now);
        let is_settled = self.steady.idle_run == 0 && self.steady.last_queues[0].is_some();
        if is_variable && is_settled && queue < queue_target(self.rate, self.base()) * 2 {
            return self.enter_variable(now, sample);
        }
        // A much longer queue leads to competing without a test.
        let is_moderate = (target..target + self.base() / 2).contains(&self.queue);
        if self.trend.is_declining(now) && is_moderate && self.steady.rebalance_epochs == 0 {
            let rtt = sample.rtt + self.transit.reverse_delay();
            let window = self.rate * rtt.as_secs_f64() + self.ack_burst_bytes;
            self.phase = AcpPhase::Holding { hold: HoldState::new(window, target) };
            return;
        }
        let high = target + (target / 2).max(self.base() / 12).max(QUEUE_NOISE) + jitter;
        let error = (target.as_secs_f64() - queue.as_secs_f64()) / round.as_secs_f64();
        self.steady.trim = (TRIM_GAIN * error).clamp(-0.5, 0.25);
        self.steady.cooldown = self.steady.cooldown.saturating_sub(1);
        self.steady.rebalance_epochs = self.steady.rebalance_epochs.saturating_sub(1);
        self.steady.cooldown_low_share = self.steady.cooldown_low_share.saturating_sub(1);
        let has_long_queue =
            queue > high && self.steady.cross_traffic.is_some() && self.steady.cooldown == 0;
        let has_low_share = self.queue > target
            && self.rate < LOW_SHARE * self.steady.peak
            && self.steady.cooldown_low_share == 0;
        if (has_long_queue || has_low_share) && self.base() >= REBALANCE_RTT_MIN && !is_variable {
            self.steady.start_rebalance();
        }
        if queue >= target {
            // After packet loss, the controller stops raising its rate for a while. End that pause
            // now. The queueing delay has reached its target, which proves that the bottleneck
            // buffer is deep enough to show congestion as delay before it drops packets.
            (self.steady.hold, self.steady.hold_next) = (0, 0);
        }
        if loss == LossLevel::Excess {
            self.handle_excess(sample);
            if queue < target {
                self.verify_base_rtt(now, round);
            }
        } else if queue > high {
            self.yield_bandwidth(now, sample);
        } else {
            if let Some(cross_traffic) = &mut self.steady.cross_traffic {
                cross_traffic.epochs = cross_traffic.epochs.saturating_sub(1);
                if cross_traffic.epochs == 0 || queue < target {
                    self.steady.cross_traffic = None;
                }
            }
            if queue >= queue_threshold(target, round, self.packet_time()) {
                self.steady.idle_run = 0;
                let gain = if self.steady.rebalance_epochs > 0 { 1.0 } else { FOLLOW_GAIN };
                // Clamp the measured rate, so that outliers barely move the bandwidth estimate. A
                // very high measurement only means that another flow paused briefly. A very low one
                // is jitter, because real congestion would have raised the queueing delay.
                let send_rate =
                    sample.send_rate.clamp(self.rate / FOLLOW_MAX, self.rate * FOLLOW_MAX);
                self.rate += gain * (send_rate - self.rate);
            } else {
                self.rise(sample, target, round);
                if self.steady.idle_run > RISE_AFTER + 3 {
                    // A steep rise explains the loss that follows it.
                    self.steady.trusted_until = self.steady.trusted_until.max(now + round * 10);
                }
            }
        }
        if sample.lost > 0 && queue <= high && self.trend.is_shared(now) {
            self.verify_base_rtt(now, round);
        }
        self.rate = self.rate.max(self.mtu as f64);
        self.steady.handle_rate(self.rate, sample.elapsed);
        // Measure the minimum RTT as soon as the target queueing delay returns to normal after
        // `start_rebalance`. Other NovaCron flows slow down at the same moment, so the bottleneck
        // queue empties.
        let is_over =
            std::mem::replace(&mut self.steady.was_rebalancing, self.steady.rebalance_epochs > 0)
                && self.steady.rebalance_epochs == 0;
        if matches!(self.phase, AcpPhase::Steady)
            && (is_over || self.base.stale_for(now) > PROBE_INTERVAL)
        {
            self.probe_rtt(now, if is_over { PROBE_ROUNDS_AFTER_REBALANCE } else { 1 });
        }
    }

    /// Returns the interval between packets at the current rate.
    fn packet_time(&self) -> Duration {
        Duration::from_secs_f64(self.mtu as f64 / self.rate.max(1.0))
    }

    /// Increases the send rate after a control interval without queueing delay.
    fn rise(&mut self, sample: &EpochSample, target: Duration, round: Duration) {
        if self.steady.hold > 0 {
            self.steady.hold -= 1;
            return;
        }
        self.steady.idle_run += 1;
        self.rate = self.rate.max(sample.send_rate);
        if let Some(doublings) = self.steady.idle_run.checked_sub(RISE_AFTER + 1) {
            let first = (0.5 * target.as_secs_f64() / round.as_secs_f64()).clamp(RISE_MIN, 0.05);
            let step = (first * f64::from(1_u32 << doublings.min(8))).min(RISE_MAX);
            // Recover quickly after an outage, because the previous bandwidth is usually available
            // again.
            let is_recovering = self.rate < RECOVERY_SHARE * self.steady.peak;
            self.rate *= if is_recovering { 2.0 } else { 1.0 + step };
            // Queueing delay right after a rate increase does not mean that flows share the
            // bottleneck unequally. Keep it from triggering `start_rebalance` for a while.
            self.steady.cooldown = self.steady.cooldown.max(COOLDOWN_EPOCHS_AFTER_RISE);
        }
    }

    /// Responds to high queueing delay by lowering the rate estimate to the measured rate. If the
    /// delay persists, switches to CUBIC to compete with the cross traffic.
    fn yield_bandwidth(&mut self, now: Duration, sample: &EpochSample) {
        self.steady.idle_run = 0;
        let queue = self.queue;
        let is_rebalancing = self.steady.rebalance_epochs > 0;
        let cross_traffic = self.steady.cross_traffic.get_or_insert(CrossTraffic { epochs: 0 });
        cross_traffic.epochs += u32::from(!is_rebalancing);
        let cross_traffic = *cross_traffic;
        self.rate = self.rate.min(sample.send_rate);
        let again =
            self.steady.competed.filter(|(at, _)| now.saturating_sub(*at) < COMPETE_AGAIN_WINDOW);
        let epochs_min =
            if again.is_some() { COMPETE_AGAIN_AFTER_EPOCHS } else { COMPETE_AFTER_EPOCHS };
        if cross_traffic.epochs >= epochs_min {
            let rtt = self.base() + queue;
            let share = (self.steady.peak * PEAK_SHARE).max(self.rate) * rtt.as_secs_f64();
            let window = again.map_or(share, |(_, window)| window.max(share));
            self.enter_competing(now, window);
        }
    }

    /// Responds to packet loss caused by congestion. Lowers the send rate towards the measured
    /// delivery rate, by at most 15 %, and pauses rate increases.
    fn handle_excess(&mut self, sample: &EpochSample) {
        let delivered = sample.delivery_rate / (1.0 - self.loss.baseline());
        self.rate = delivered.clamp(self.rate * 0.85, self.rate);
        self.steady.idle_run = 0;
        self.steady.hold_next = (self.steady.hold_next * 2).clamp(2, 16);
        self.steady.hold = self.steady.hold_next;
    }

    /// Re-measures the base RTT when packets are lost although queueing delay seems low.
    ///
    /// Either the bottleneck buffer is shallow, or it has been full since the connection started.
    /// In the second case, the base RTT wrongly includes the queueing delay. This flow would then
    /// miss the congestion and starve other flows.
    fn verify_base_rtt(&mut self, now: Duration, round: Duration) {
        if now >= self.steady.trusted_until {
            self.steady.trusted_until = now + round * VERIFY_INTERVAL_ROUNDS;
            self.phase = AcpPhase::ProbingRtt { until: now + self.base(), gain: VERIFY_GAIN };
        }
    }

    /// Briefly drains this flow's part of the queue to measure the base RTT.
    fn probe_rtt(&mut self, now: Duration, rounds: u32) {
        let queue = self.queue + PROBE_MARGIN;
        let round = self.base().max(queue * 2);
        let gain = (1.0 - queue.as_secs_f64() / round.as_secs_f64()).clamp(0.5, 0.98);
        let span = round * rounds;
        self.phase = AcpPhase::ProbingRtt { until: now + span, gain };
    }
}

/// Fraction of the gap between measured and target queueing delay that is corrected per control
/// interval. Only half, because feedback lags by one RTT.
const TRIM_GAIN: f64 = 0.5;
/// Below this base RTT, the delivery rate depends more on the hosts' CPUs than on the link.
const TREND_RTT_MIN: Duration = Duration::from_millis(8);
const FOLLOW_GAIN: f64 = 0.5;
const FOLLOW_MAX: f64 = 1.05;
/// The send rate starts to increase after this many control intervals without queueing delay.
const RISE_AFTER: u32 = 2;
const RISE_MIN: f64 = 0.005;
const RISE_MAX: f64 = 0.5;
/// If the send rate is below this fraction of its recent peak, the congestion controller assumes
/// that the path had an outage. It then recovers by doubling the rate.
///
/// The fraction must be small, because competing flows also lower the rate. With a fraction of 0.4,
/// the controller mistakes seven new flows for an outage.
const RECOVERY_SHARE: f64 = 0.08;
/// A flow that sends less than this fraction of its allowed rate is application-limited.
const APP_LIMITED_SHARE: f64 = 0.9;
/// Typical delay variation caused by OS scheduling.
const JITTER_USUAL: Duration = Duration::from_millis(1);
/// Queueing delay may always exceed its target by this much before the controller treats it as
/// congestion. OS scheduling alone can add this much delay to every packet of an RTT measurement.
const QUEUE_NOISE: Duration = Duration::from_millis(2);
/// Initial send rate after switching to CUBIC, as a fraction of the recent peak rate. The fair
/// share against one competing flow is half. The value is slightly higher, because CUBIC slows down
/// faster than it speeds up.
const PEAK_SHARE: f64 = 0.6;
/// Time constant, in seconds, with which the recorded peak send rate decays.
const PEAK_DECAY_S: f64 = 30.0;
/// Paths with a base RTT below this value use a lower target queueing delay.
pub(super) const SHORT_RTT: Duration = Duration::from_millis(20);
const TARGET_LAN: Duration = Duration::from_micros(2_500);
/// After this many control intervals (about one RTT each) with high queueing delay, the controller
/// assumes competing traffic and switches to CUBIC. NovaCron flows that start together also build a
/// queue, and this wait gives them time to drain it.
const COMPETE_AFTER_EPOCHS: u32 = 10;
/// The congestion controller switches to CUBIC when queueing delay stays high. If it used CUBIC
/// recently, it switches sooner: after this many control intervals (about one RTT each).
const COMPETE_AGAIN_AFTER_EPOCHS: u32 = 6;
/// For this long after it stops using CUBIC, the congestion controller is quicker to switch back to
/// CUBIC. See [`COMPETE_AGAIN_AFTER_EPOCHS`].
const COMPETE_AGAIN_WINDOW: Duration = Duration::from_secs(10);
const REBALANCE_EPOCHS: u32 = 12;
const COOLDOWN_EPOCHS: u32 = 24;
const COOLDOWN_EPOCHS_AFTER_RISE: u32 = 8;
const COOLDOWN_EPOCHS_LOW_SHARE: u32 = 100;
/// To reach equal rates sooner, competing flows temporarily multiply their target queueing delay by
/// the path's minimum RTT divided by this many seconds. The factor is 8 on a 100 ms path.
const REBALANCE_RTT_UNIT_S: f64 = 12.5e-3;
const REBALANCE_FACTOR_MIN: f64 = 3.0;
/// To reach equal rates sooner, competing flows temporarily aim for a longer bottleneck queue. They
/// skip this if the path's minimum RTT is below this value, because their rates then equalize
/// quickly anyway.
const REBALANCE_RTT_MIN: Duration = Duration::from_millis(10);
/// A flow whose send rate falls below this fraction of its recent peak tries to regain bandwidth.
/// It temporarily aims for a longer bottleneck queue, which makes other delay-based flows slow
/// down.
const LOW_SHARE: f64 = 0.6;
/// Interval between probes of the base RTT, chosen so that two probes fall within the 10 s window
/// of the minimum-RTT filter.
const PROBE_INTERVAL: Duration = Duration::from_secs(4);
const PROBE_ROUNDS_AFTER_REBALANCE: u32 = 2;
const PROBE_MARGIN: Duration = Duration::from_millis(1);
/// After packet loss, a flow may slow down to empty the bottleneck queue and measure the minimum
/// RTT again. It then sends at this fraction of its normal rate. The cost is small, because such
/// slowdowns take at most two of every fifty RTTs.
const VERIFY_GAIN: f64 = 0.2;
const VERIFY_INTERVAL_ROUNDS: u32 = 50;
const LOSS_DETECTION_ROUNDS: u32 = 5;
/// The bottleneck counts as idle after this many control intervals without a queue.
const IDLE_EPOCHS: u32 = 3;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_delay_spike_is_not_jitter() {
        let mut steady = SteadyState::default();
        let filtered =
            [2, 2, 2, 100, 2, 2, 15].map(|ms| steady.filter(Duration::from_millis(ms)).0);
        assert_eq!(filtered[6], Duration::from_millis(15));
    }
}
