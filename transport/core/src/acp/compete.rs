//! Congestion control while other traffic, such as TCP, keeps the bottleneck queue full.
//!
//! In this mode, the congestion window follows CUBIC. A periodic [`ShareProbe`] corrects the
//! window, and ends the mode when the other traffic is gone.

use std::time::Duration;

use super::cubic::CubicWindow;
use super::epoch::EpochSample;
use super::share::{ProbeRtts, ShareProbe};
use super::steady::{SteadyState, queue_target};
use super::{Acp, AcpPhase};

/// Congestion controller state while it uses CUBIC to compete with loss-based cross traffic.
#[derive(Debug, Clone)]
pub(super) struct CompeteState {
    cubic: CubicWindow,
    probe: ShareProbe,
    /// RTT during the last probe, if that probe had no effect on it.
    unaffected_rtt: Option<Duration>,
    /// Number of consecutive control intervals with little queueing delay.
    short_queue_epochs: u32,
}

enum CompeteOutcome {
    Continue,
    /// ACP flows have `share` of the bottleneck, and cross traffic has the rest.
    Shared {
        share: f64,
    },
    /// The bottleneck queue has drained.
    NoCrossTraffic,
    /// ACP flows themselves are filling the queue.
    OnlyAcp,
    /// The path's minimum RTT has increased, for example after a route change. The flow slowed down
    /// twice and measured the same high RTT both times, which rules out a queue.
    BaseRttIncreased,
}

impl CompeteState {
    pub(super) fn window_bytes(&self) -> f64 {
        self.cubic.bytes() * self.probe.gain()
    }

    pub(super) fn handle_acked(&mut self, now: Duration, rtt: Duration, bytes: u64) {
        self.cubic.handle_acked(now, rtt, bytes);
    }

    pub(super) fn handle_lost(&mut self, now: Duration, sent: Duration) {
        self.cubic.handle_lost(now, sent);
    }

    /// Decides from a control interval's RTT whether cross traffic still fills the queue.
    fn handle_epoch(
        &mut self,
        wall_time: Duration,
        sample: &EpochSample,
        base: Duration,
    ) -> CompeteOutcome {
        if let Some(rtts) = self.probe.handle_epoch(wall_time, sample.rtt_mean) {
            return self.handle_probe(rtts, base);
        }
        if !self.probe.is_active() {
            let is_short = sample.rtt <= base + queue_target(sample.send_rate, base).mul_f64(1.5);
            self.short_queue_epochs = if is_short { self.short_queue_epochs + 1 } else { 0 };
        }
        if self.short_queue_epochs >= SHORT_QUEUE_EPOCHS {
            CompeteOutcome::NoCrossTraffic
        } else {
            CompeteOutcome::Continue
        }
    }

    fn handle_probe(&mut self, rtts: ProbeRtts, base: Duration) -> CompeteOutcome {
        let Some(share) = rtts.share() else { return CompeteOutcome::Continue };
        let last_rtt = self.unaffected_rtt;
        self.unaffected_rtt = (share < SHARE_NOISE).then_some(rtts.during);
        let margin = base / 50 + Duration::from_micros(500);
        if share > SHARE_ALONE {
            CompeteOutcome::OnlyAcp
        } else if last_rtt.zip(self.unaffected_rtt).is_some_and(|(a, b)| a.abs_diff(b) < margin) {
            CompeteOutcome::BaseRttIncreased
        } else if rtts.during > base + margin {
            CompeteOutcome::Shared { share }
        } else {
            CompeteOutcome::Continue
        }
    }
}

impl Acp {
    /// Switches to CUBIC to compete with cross traffic, starting with a congestion window of
    /// `window_bytes`.
    pub(super) fn enter_competing(&mut self, now: Duration, window_bytes: f64) {
        let compete = CompeteState {
            cubic: CubicWindow::new(now, window_bytes, self.mtu),
            probe: ShareProbe::after(self.origin + now + (self.base() + self.queue) * 2),
            unaffected_rtt: None,
            short_queue_epochs: 0,
        };
        self.phase = AcpPhase::Competing { compete };
        self.joined = None;
    }

    pub(super) fn handle_epoch_competing(&mut self, now: Duration, sample: &EpochSample) {
        self.rate = sample.send_rate;
        let base = self.base();
        let AcpPhase::Competing { compete } = &mut self.phase else { return };
        match compete.handle_epoch(self.origin + now, sample, base) {
            CompeteOutcome::Continue => {}
            CompeteOutcome::Shared { share } => {
                if !sample.app_limited {
                    compete.cubic.scale(self.correction.factor(now, share));
                }
                if share >= SHARE_NOISE {
                    self.trend.handle_cross_traffic(now);
                    self.base.refresh(now);
                    self.transit.refresh(now);
                }
            }
            CompeteOutcome::BaseRttIncreased => {
                self.base.forget();
                self.transit.forget();
            }
            CompeteOutcome::NoCrossTraffic => {
                self.steady.handle_competed(now, compete.cubic.bytes());
                self.enter_steady(now);
            }
            CompeteOutcome::OnlyAcp => {
                self.steady = SteadyState::default();
                self.steady.postpone_rebalance();
                self.enter_steady(now);
                // All ACP flows get here together. Some may never have seen the base RTT.
                self.base.forget();
                self.transit.forget();
                self.phase = AcpPhase::ProbingRtt { until: now + sample.rtt * 2, gain: DRAIN_GAIN };
                self.trend.handle_only_acp(now);
            }
        }
    }
}

/// A measured share below this is indistinguishable from none.
const SHARE_NOISE: f64 = 0.05;
const SHORT_QUEUE_EPOCHS: u32 = 3;
/// A measured share above this means that there is no cross traffic.
const SHARE_ALONE: f64 = 0.8;
/// Fraction of the rate at which the queue is drained after competing.
const DRAIN_GAIN: f64 = 0.25;
