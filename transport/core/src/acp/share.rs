//! Measures and corrects the share of a bottleneck that competing ACP flows have.
//!
//! On a busy bottleneck, the RTT is the sum of all windows divided by the capacity (Little's law).
//! If flows with the share `s` reduce their windows by the fraction `x`, the RTT falls by the
//! fraction `s x`. All ACP flows do so at the same wall-clock times, so `s` is their combined
//! share, and a value near 1 means that they compete only with each other.
//!
//! CUBIC flows with unequal windows need minutes to converge, so the window is scaled towards half
//! of the link. That is too much beside several flows, so the total increase is limited.

use std::time::Duration;

/// Periodically reduces the window for a few round trips and observes the RTT.
#[derive(Debug, Clone, Copy)]
pub(super) enum ShareProbe {
    Waiting { until: Duration },
    Reduced { until: Duration, rtts: ProbeRtts },
    Restored { epochs: u32, rtts: ProbeRtts },
}

/// The RTTs around one reduction of the window.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProbeRtts {
    before: Duration,
    pub(super) during: Duration,
    after: Duration,
}

impl ShareProbe {
    /// Schedules a probe for the first multiple of [`INTERVAL`] after `wall_time`.
    pub(super) fn after(wall_time: Duration) -> Self {
        let past = Duration::from_nanos((wall_time.as_nanos() % INTERVAL.as_nanos()) as u64);
        Self::Waiting { until: wall_time - past + INTERVAL }
    }

    /// Returns the factor to apply to the congestion window now.
    pub(super) fn gain(&self) -> f64 {
        if matches!(self, Self::Reduced { .. }) { 1.0 - STEP } else { 1.0 }
    }

    /// Returns whether a probe is affecting the RTT.
    pub(super) fn is_active(&self) -> bool {
        !matches!(self, Self::Waiting { .. })
    }

    /// Records an epoch's RTT, and returns the result if it completes a probe.
    pub(super) fn handle_epoch(&mut self, wall_time: Duration, rtt: Duration) -> Option<ProbeRtts> {
        match self {
            Self::Waiting { until } if wall_time >= *until => {
                let rtts = ProbeRtts { before: rtt, during: rtt, after: Duration::ZERO };
                *self = Self::Reduced { until: wall_time + STEP_TIME_MIN.max(rtt * 9 / 4), rtts };
            }
            Self::Waiting { .. } => {}
            Self::Reduced { until, rtts } => {
                rtts.during = rtt;
                if wall_time >= *until {
                    *self = Self::Restored { epochs: 0, rtts: *rtts };
                }
            }
            Self::Restored { epochs, rtts } => {
                *epochs += 1;
                rtts.after = rtt;
                if *epochs == RESTORE_EPOCHS {
                    let rtts = *rtts;
                    *self = Self::after(wall_time);
                    return Some(rtts);
                }
            }
        }
        None
    }
}

impl ProbeRtts {
    /// Returns the share, from 0 to 1. It is too low if the queue ran empty. Returns `None` if
    /// something else changed the RTT, such as a flow that backed off.
    pub(super) fn share(&self) -> Option<f64> {
        // The weighted mean cancels the growth of all windows.
        let reference = (self.before * 2 + self.after) / 3;
        let share = (1.0 - self.during.div_duration_f64(reference)) / STEP;
        (RESTORED_RTT_MIN..1.2)
            .contains(&self.after.div_duration_f64(self.before))
            .then(|| share.clamp(0.0, 1.0))
    }
}

/// Limits how much a flow may enlarge its window beyond what CUBIC allows.
#[derive(Debug, Clone, Default)]
pub(super) struct ShareCorrection {
    /// Natural logarithm of the product of recent corrections.
    used: f64,
    updated_at: Duration,
}

impl ShareCorrection {
    /// Returns the factor by which a flow with `share` of the bottleneck scales its window.
    pub(super) fn factor(&mut self, now: Duration, share: f64) -> f64 {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.updated_at, now));
        self.used *= (-elapsed.as_secs_f64() / CORRECTION_DECAY_S).exp();
        // Correct only part of the error, because a single measurement is noisy.
        let wanted = ((1.0 - share) / share).powf(CORRECTION_GAIN).clamp(0.8, 1.8);
        let allowed = wanted.ln().min(CORRECTION_MAX.ln() - self.used);
        self.used = (self.used + allowed).max(0.0);
        allowed.exp()
    }
}

const STEP: f64 = 0.25;
/// Time between probes. It is no whole number of seconds, to avoid other periodic traffic.
const INTERVAL: Duration = Duration::from_millis(1_370);
/// Probes last long enough to overlap on hosts whose clocks are synchronized by NTP.
const STEP_TIME_MIN: Duration = Duration::from_millis(150);
const RESTORE_EPOCHS: u32 = 3;
/// Time constant with which past corrections are forgotten.
const CORRECTION_DECAY_S: f64 = 30.0;
/// A probe is valid if the RTT returns to at least this fraction of its earlier value.
const RESTORED_RTT_MIN: f64 = 0.95;
const CORRECTION_GAIN: f64 = 0.7;
/// Upper bound of the product of recent corrections.
const CORRECTION_MAX: f64 = 4.0;
