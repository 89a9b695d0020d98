//! Startup phase. The window triples each RTT, or doubles once queueing delay appears.
//!
//! Startup ends when several consecutive ACKs show queueing delay (HyStart++, RFC 9406), when the
//! delivery rate grows by less than 25 % in three RTTs (BBR), or when loss exceeds the baseline.

use std::time::Duration;

use super::epoch::{Epoch, EpochSample};
use super::loss::LossLevel;
use super::{Acp, AcpPhase, steady};

/// Congestion controller state during startup (slow start).
#[derive(Debug, Clone, Default)]
pub(super) struct StartupState {
    window: f64,
    /// Number of consecutive ACKs whose RTT was significantly above the path's minimum RTT.
    late_run: u32,
    /// Time at which sustained queueing delay was first detected.
    late_since: Option<Duration>,
    /// Time since which every ACK has shown at least a small queueing delay; `None` if the latest
    /// ACK did not.
    queued_since: Option<Duration>,
    first_base: Option<Duration>,
    best: f64,
    stalled: u32,
}

/// A flow that started on a busy path, where a standing queue may have inflated its base RTT.
#[derive(Debug, Clone, Copy)]
pub(super) struct JoinedPath {
    base: Duration,
    epochs: u32,
}

impl StartupState {
    pub(super) fn new(window: f64) -> Self {
        Self { window, ..Self::default() }
    }

    pub(super) fn window(&self) -> f64 {
        self.window
    }
}

impl Acp {
    pub(super) fn handle_acks_starting(&mut self, now: Duration, rtt: Duration, bytes: u64) {
        let base = self.base();
        self.start.first_base.get_or_insert(base);
        let rate = self.start.window / base.as_secs_f64();
        let target = steady::queue_target(rate, base);
        let is_late = rtt > base + (target * 2).max(base / 6);
        self.start.late_run = if is_late { self.start.late_run + 1 } else { 0 };
        let is_queued = rtt > base + (base / 32).max(target).max(QUEUE_MIN);
        self.start.queued_since = is_queued.then(|| self.start.queued_since.unwrap_or(now));
        // Grow the window only if at least half of it is in use.
        if (self.in_flight + bytes) as f64 >= self.start.window / 2.0 {
            let growth = if rtt > base + target + base / 16 { 1.0 } else { GROWTH_FREE };
            let grown = self.start.window + growth * bytes as f64;
            self.start.window = grown.min(super::WINDOW_MAX);
        }
        if self.start.late_run < LATE_ACKS {
            return;
        }
        let late_since = *self.start.late_since.get_or_insert(now);
        if !self.is_gaining(now) || rtt > base * 2 {
            if self.is_shared(now) || now.saturating_sub(late_since) > base / 3 {
                self.join_shared_path(now, rtt);
            } else {
                self.enter_draining(now);
            }
        }
    }

    /// Returns whether the delivery rate is still growing despite queueing delay. Such growth means
    /// that this flow is taking bandwidth from other flows. Startup must then continue, or this
    /// flow would be left with a tiny share.
    fn is_gaining(&self, now: Duration) -> bool {
        let (span, gain) = match self.is_shared(now) {
            true => (self.base(), GAINING_SHARED),
            false => ((self.base() / 2).max(RATE_SPAN_MIN), GAINING),
        };
        self.meter.rate(now, span) > gain * self.meter.rate_ago(now, span, span)
    }

    /// Returns whether other flows appear to share the bottleneck during slow start. The evidence
    /// is queueing delay that has lasted a full RTT. If this flow were alone, its delivery rate
    /// would have stopped growing and slow start would already have ended.
    fn is_shared(&self, now: Duration) -> bool {
        let lasted = self.start.queued_since.map(|since| now.saturating_sub(since));
        self.base() >= steady::SHORT_RTT && lasted > Some(self.base())
    }

    pub(super) fn handle_epoch_starting(
        &mut self,
        now: Duration,
        sample: &EpochSample,
        loss: LossLevel,
    ) {
        if sample.app_limited {
            self.rate = self.rate.max(sample.send_rate);
            return;
        }
        self.rate = sample.send_rate;
        if sample.send_rate > self.start.best * 1.25 {
            (self.start.best, self.start.stalled) = (sample.send_rate, 0);
        } else {
            self.start.stalled += 1;
        }
        if self.start.stalled >= 3 || loss == LossLevel::Excess {
            self.enter_draining(now);
        }
    }

    /// Ends startup on a saturated path, taking the current delivery rate as the bandwidth
    /// estimate.
    fn enter_draining(&mut self, now: Duration) {
        let base = self.base();
        let spans = [base / 4, base / 2, base];
        let rates = spans.map(|span| self.meter.rate(now, span.max(RATE_SPAN_MIN)));
        // ACKs queued behind the peer's bulk data arrive with gaps, so short measurements can
        // understate the delivery rate. Use the rate of the last full control interval as a lower
        // bound.
        let least = if self.transit.reverse_delay() > base { self.rate } else { 0.0 };
        let delivered = rates.into_iter().fold(least, f64::max);
        self.rate = delivered / (1.0 - self.loss.baseline());
        self.phase = AcpPhase::Draining { until: now + base * 4 };
        if base >= steady::SHORT_RTT && self.start.first_base > Some(base + HIDDEN_QUEUE_MIN) {
            self.joined = Some(JoinedPath { base, epochs: 0 });
        }
    }

    /// Ends slow start on a bottleneck that other flows also use. This flow does not drain the
    /// bottleneck queue, because the queueing delay makes the other flows give up bandwidth.
    ///
    /// The new send rate is the bytes in flight divided by the RTT. That is an overestimate if many
    /// of those bytes were lost, so the rate is limited to [`JOINING_MAX`] times the measured
    /// delivery rate.
    fn join_shared_path(&mut self, now: Duration, rtt: Duration) {
        let most = JOINING_MAX * self.meter.rate(now, self.base() / 2);
        self.rate = (self.in_flight as f64 / rtt.as_secs_f64()).min(most);
        self.enter_steady(now);
        self.steady.start_rebalance();
        self.trend.handle_cross_traffic(now);
        self.joined = Some(JoinedPath { base: self.base(), epochs: 0 });
    }

    /// Drains the queue once, soon after joining a busy path. If that reveals a much lower base
    /// RTT, cross traffic was filling the buffer before. Returns whether the phase changed.
    pub(super) fn handle_epoch_joined(&mut self, now: Duration, sample: &EpochSample) -> bool {
        let base = self.base();
        let Some(joined) = &mut self.joined else { return false };
        joined.epochs += 1;
        if joined.epochs == JOINED_PROBE_EPOCH {
            self.phase = AcpPhase::ProbingRtt { until: now + base, gain: JOINED_PROBE_GAIN };
            return true;
        }
        let Some(joined) = self.joined.take_if(|it| it.epochs > JOINED_PROBE_EPOCH) else {
            return false;
        };
        let was_queued = joined.base > base + (base / 4).max(HIDDEN_QUEUE_MIN);
        if was_queued {
            self.enter_competing(now, self.rate * joined.base.max(sample.rtt).as_secs_f64());
        }
        was_queued
    }

    pub(super) fn enter_steady(&mut self, now: Duration) {
        self.phase = AcpPhase::Steady;
        self.trend.handle_gap();
        self.epoch = Epoch::new(now, self.base(), self.transit.reverse_delay());
        self.steady.handle_entered(now, self.base());
    }
}

/// Number of consecutive ACK frames with an elevated RTT that indicate a queue during startup.
/// Fewer than the 8 samples of HyStart++, because each frame covers two or more packets.
const LATE_ACKS: u32 = 6;
/// Minimum RTT increase that counts as a lasting queue during startup. OS scheduling on busy hosts
/// can add nearly this much delay for a whole RTT.
const QUEUE_MIN: Duration = Duration::from_millis(5);
/// ACP flows keep the queue shorter than this.
const HIDDEN_QUEUE_MIN: Duration = Duration::from_millis(12);
/// Bytes added to the congestion window per acknowledged byte during slow start, while there is no
/// queueing delay. The window thus triples each RTT.
///
/// The cost is a longer bottleneck queue if slow start ends one RTT too late: 0.8 times the
/// bandwidth-delay product, compared with 0.4 times for a window that doubles.
const GROWTH_FREE: f64 = 2.0;
/// Growth factor that decides whether slow start continues after queueing delay appears. Slow start
/// continues while the delivery rate grows by more than this factor per half RTT.
///
/// The value separates the last of these cases from the other two. With a window that doubles each
/// RTT, the expected factor is:
/// - 1.4 if the path has spare capacity
/// - 1.2 if this flow is taking bandwidth from other flows
/// - 1.0 if this flow alone saturates the path
const GAINING: f64 = 1.08;
/// On a path shared with other flows, slow start continues while the delivery rate grows by more
/// than this factor per RTT. Growth slows as this flow's share rises, and drops to this value at
/// about half the path's capacity. Growth is measured over a full RTT, because delivery on a shared
/// path is bursty.
const GAINING_SHARED: f64 = 1.25;
/// Maximum send rate when slow start ends on a path shared with other flows, as a multiple of the
/// measured delivery rate. The measurement covers the last half RTT. The congestion window grows by
/// a factor of 1.4 in that time, so the limit is set just above 1.4.
const JOINING_MAX: f64 = 1.5;
/// Minimum interval for measuring the delivery rate. ACK aggregation dominates shorter ones.
const RATE_SPAN_MIN: Duration = Duration::from_millis(4);
/// The epoch after joining in which the queue is drained, when rates have roughly equalized.
const JOINED_PROBE_EPOCH: u32 = 11;
const JOINED_PROBE_GAIN: f64 = 0.3;
