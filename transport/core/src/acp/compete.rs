//! Congestion control while other traffic, such as TCP, keeps the bottleneck queue full.
//!
//! In this mode, the congestion window follows CUBIC. After a window reduction, the controller
//! tests whether the other traffic is still present. It sends slowly for a few RTTs. If the queue
//! does not drain, the other traffic is still filling it.
//!
//! All NovaCron flows on the bottleneck run this test at about the same time. Each is triggered by
//! the same packet loss, or by the drop in delay that follows the loss.

use std::time::Duration;

use super::cubic::CubicWindow;
use super::epoch::EpochSample;
use super::{Acp, AcpPhase};

/// Congestion controller state while it uses CUBIC to compete with loss-based cross traffic.
#[derive(Debug, Clone)]
pub(super) struct CompeteState {
    cubic: CubicWindow,
    /// Highest RTT since this flow last slowed down to test for competing traffic. Includes the
    /// congestion window and send rate at the moment that RTT was measured.
    peak: RttPeak,
    probe: Option<CrossTrafficProbe>,
    epochs_since_probe: u32,
    /// Minimum RTT seen the last time that this flow slowed down to test for competing traffic.
    last_probe_rtt: Option<Duration>,
    /// Number of consecutive control intervals with little queueing delay.
    short_queue_epochs: u32,
    was_reduced: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct RttPeak {
    rtt: Duration,
    window: f64,
    rate: f64,
}

/// A temporary window reduction that tests whether cross traffic is filling the queue.
#[derive(Debug, Clone, Copy)]
struct CrossTrafficProbe {
    window: f64,
    epochs: u32,
    rtt_min: Duration,
    rate: f64,
}

impl CompeteState {
    pub(super) fn new(now: Duration, window_bytes: f64, mtu: u64) -> Self {
        Self {
            cubic: CubicWindow::new(now, window_bytes, mtu),
            peak: RttPeak::default(),
            probe: None,
            epochs_since_probe: 0,
            last_probe_rtt: None,
            short_queue_epochs: 0,
            was_reduced: false,
        }
    }

    pub(super) fn window_bytes(&self) -> f64 {
        self.probe.map_or(self.cubic.bytes(), |probe| probe.window.min(self.cubic.bytes()))
    }

    pub(super) fn handle_acked(&mut self, now: Duration, rtt: Duration, bytes: u64) {
        if self.probe.is_none() {
            self.cubic.handle_acked(now, rtt, bytes);
        }
    }

    pub(super) fn handle_lost(&mut self, now: Duration, sent: Duration) {
        let before = self.cubic.bytes();
        if self.cubic.handle_lost(now, sent) {
            self.peak.window = self.peak.window.max(before);
            self.was_reduced = true;
        }
    }

    /// Decides from a control interval's RTT and send rate whether cross traffic still fills the
    /// bottleneck queue, so that the flow must keep using CUBIC.
    fn handle_epoch(&mut self, rtt: Duration, rate: f64, base: Duration) -> CompeteOutcome {
        if let Some(probe) = &mut self.probe {
            probe.epochs += 1;
            if probe.epochs >= 2 {
                probe.rtt_min = probe.rtt_min.min(rtt);
            }
            let probe = *probe;
            if probe.rtt_min <= base + short_queue_max(base) {
                return CompeteOutcome::NoCrossTraffic { rate: probe.rate };
            }
            if probe.epochs < PROBE_EPOCHS {
                return CompeteOutcome::Continue;
            }
            self.probe = None;
            let last_probe_rtt = self.last_probe_rtt.replace(probe.rtt_min);
            let is_same = last_probe_rtt.is_some_and(|last_probe_rtt| {
                last_probe_rtt.abs_diff(probe.rtt_min)
                    < last_probe_rtt / 50 + Duration::from_micros(500)
            });
            return if is_same {
                CompeteOutcome::BaseRttIncreased
            } else {
                CompeteOutcome::Continue
            };
        }
        self.epochs_since_probe += 1;
        if rtt >= self.peak.rtt {
            self.peak = RttPeak { rtt, window: self.cubic.bytes(), rate };
        }
        let queue = rtt.saturating_sub(base);
        let has_fallen = queue < self.peak.rtt.saturating_sub(base) * 3 / 4;
        if (self.was_reduced || has_fallen) && self.epochs_since_probe >= PROBE_INTERVAL_EPOCHS {
            let share = base.as_secs_f64() / self.peak.rtt.as_secs_f64();
            let window = 0.9 * share * self.peak.window;
            let rate = self.peak.rate;
            self.probe =
                Some(CrossTrafficProbe { window, epochs: 0, rtt_min: Duration::MAX, rate });
            self.peak = RttPeak::default();
            self.epochs_since_probe = 0;
        }
        self.was_reduced = false;
        let is_short = queue <= short_queue_max(base);
        self.short_queue_epochs = if is_short { self.short_queue_epochs + 1 } else { 0 };
        if self.short_queue_epochs >= SHORT_QUEUE_EPOCHS {
            CompeteOutcome::NoCrossTraffic { rate }
        } else {
            CompeteOutcome::Continue
        }
    }
}

/// Returns the largest queueing delay that flows using this congestion controller cause by
/// themselves. A longer delay suggests competing traffic, such as TCP.
fn short_queue_max(base: Duration) -> Duration {
    base / 10 + Duration::from_millis(1)
}

enum CompeteOutcome {
    Continue,
    /// No competing traffic is filling the bottleneck queue. Leave CUBIC and resume normal,
    /// delay-based congestion control at `rate`.
    NoCrossTraffic {
        rate: f64,
    },
    /// The path's minimum RTT has increased, for example after a route change. The flow slowed down
    /// twice and measured the same high RTT both times, which rules out a queue.
    BaseRttIncreased,
}

impl Acp {
    /// Switches to CUBIC to compete with cross traffic, starting with a congestion window of
    /// `window_bytes`.
    pub(super) fn enter_competing(&mut self, now: Duration, window_bytes: f64) {
        self.phase =
            AcpPhase::Competing { compete: CompeteState::new(now, window_bytes, self.mtu) };
    }

    pub(super) fn handle_epoch_competing(&mut self, now: Duration, sample: &EpochSample) {
        self.rate = sample.send_rate;
        let base = self.base();
        let AcpPhase::Competing { compete } = &mut self.phase else { return };
        let outcome = compete.handle_epoch(sample.rtt, self.rate, base);
        let window = compete.cubic.bytes();
        match outcome {
            CompeteOutcome::Continue => {
                self.base.refresh(now);
                self.transit.refresh(now);
            }
            CompeteOutcome::BaseRttIncreased => {
                self.base.forget();
                self.transit.forget();
            }
            CompeteOutcome::NoCrossTraffic { rate } => {
                self.rate = rate;
                self.enter_steady(now);
                self.steady.handle_competed(now, window);
            }
        }
    }
}

const PROBE_EPOCHS: u32 = 4;
/// Minimum number of control intervals between probes for cross traffic. Each probe lowers the send
/// rate and so costs throughput.
const PROBE_INTERVAL_EPOCHS: u32 = 16;
const SHORT_QUEUE_EPOCHS: u32 = 3;
