//! PBA, predictive bandwidth allocation: forecasts a path's bandwidth for the next seconds and
//! divides it between traffic classes.
//!
//! 1. Delivery rate samples are aggregated into one value per second.
//! 2. Each of 14 simple forecasters ("experts") predicts the bandwidth.
//! 3. Their results are combined into forecasts for 1 s and 5 s ahead, each with an 80 % prediction
//!    interval.
//! 4. The forecast is limited by the site's rate caps and divided into byte budgets per class.
//!
//! [`Pba`] models one path. Call [`Pba::handle_sample`] one to ten times per second with the
//! delivery rate from congestion control. Call [`Pba::predict`] at any time. About once an hour,
//! pass the site's typical bandwidth from [`BandwidthProfile`] to [`Pba::handle_typical`]. That
//! value is the forecast for an idle path.
//!
//! The predictor never blocks or allocates, and uses at most [`PATH_BYTES_MAX`] bytes.

use std::time::Duration;

use novacron_protocol::Bitrate;

mod band;
mod budget;
mod calendar;
mod caps;
mod division;
mod experts;
mod horizon;
mod mixture;
mod prediction;
mod profile;
mod quantiles;
mod queue;
mod quota;
mod seconds;
mod site;

#[cfg(test)]
mod tests;

pub use budget::{ClassBudgets, PerClass};
pub use calendar::UtcOffset;
pub use caps::{BandwidthCaps, CapsError, ClauseError};
pub use division::{demand, divide};
pub use experts::{EXPERTS, ForecastMethod};
pub use prediction::{Prediction, PredictionBasis, TypicalBandwidth};
pub use profile::{BandwidthProfile, ProfileError, SITE_BYTES_MAX};
pub use queue::{PendingTransfer, TransferPlan, TransferQueue};
pub use quota::{QuotaMeter, RemainingQuota};
pub use site::{HostShare, SiteAllocator};

use experts::{Experts, Forecasts, PRIOR_LOSS};
use horizon::{HorizonPredictor, IntervalForecast};
use quantiles::RateQuantiles;
use seconds::SampleAggregator;

/// Whether the application or the network limited the throughput while a delivery rate was
/// measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitedBy {
    /// The application had no more data, so path capacity may be higher.
    App,
    /// The network limited the rate, so the rate reflects the path's capacity.
    Network,
}

/// Memory limit for one bandwidth predictor. It is small because a control-plane member keeps a
/// predictor per host, for up to 10,000 hosts.
pub const PATH_BYTES_MAX: usize = 2 << 10;

/// Forecast horizons in seconds. Other horizons are interpolated.
pub const HORIZONS: [u32; 2] = [1, 5];
/// Number of seconds for which a bandwidth forecast is kept for comparison with later measurements.
const PENDING: usize = 5;
/// As the last measurement ages, the bandwidth prediction moves from that measurement towards the
/// long-term typical bandwidth. This is the time constant of that exponential decay.
const MEASUREMENT_DECAY: Duration = Duration::from_secs(60);
/// If the sender reaches a rate without saturating the path, the bandwidth is at least that rate.
/// Predictions use that rate as a lower bound for this long. The value is the furthest forecast (5
/// s ahead) plus the 1 s between samples.
const LOWER_BOUND_TTL: Duration = Duration::from_secs(6);
/// Bandwidth assumed without any data. Matches the stream scheduler's default.
const ASSUMED: Bitrate = Bitrate::mbit(1);

/// Predicts the bandwidth of one path.
#[derive(Debug, Clone)]
pub struct Pba {
    seconds: SampleAggregator,
    experts: Experts,
    horizons: [HorizonPredictor; HORIZONS.len()],
    /// Ring buffer of the bandwidth forecasts made in the last [`PENDING`] seconds.
    records: [Option<ForecastRecord>; PENDING],
    /// Time of the latest bandwidth measurement, in whole seconds since an arbitrary origin. Wraps
    /// on overflow.
    second: u32,
    /// Seconds since the path's bandwidth was last measured.
    idle: u32,
    measured_at: Option<Duration>,
    lower_bound: Option<(Duration, Bitrate)>,
    /// Distribution of this path's past bandwidth measurements.
    history: RateQuantiles,
    /// Typical bandwidth of the site at this hour.
    typical: Option<TypicalBandwidth>,
}

/// Bandwidth forecasts made in one second, kept for comparison with later measurements.
#[derive(Debug, Clone, Copy)]
struct ForecastRecord {
    second: u32,
    forecasts: Forecasts,
    intervals: [IntervalForecast; HORIZONS.len()],
}

impl Default for Pba {
    fn default() -> Self {
        Self::new()
    }
}

impl Pba {
    /// Creates a predictor without history.
    pub fn new() -> Self {
        Self {
            seconds: SampleAggregator::default(),
            experts: Experts::new(),
            horizons: PRIOR_LOSS.each_ref().map(HorizonPredictor::new),
            records: [None; PENDING],
            second: 0,
            idle: 0,
            measured_at: None,
            lower_bound: None,
            history: RateQuantiles::EMPTY,
            typical: None,
        }
    }

    /// Records the delivery `rate` since the previous sample (at most one second). An
    /// application-limited sample counts only if it exceeds the current estimate.
    pub fn handle_sample(&mut self, now: Duration, rate: Bitrate, limit: LimitedBy) {
        let Some(second) = self.seconds.handle_sample(now, rate, limit) else { return };
        self.idle = self.idle.saturating_add(second.elapsed);
        if let Some(app) = second.app {
            self.lower_bound = Some((now, bitrate(app)));
        }
        let more = |app: &f32| self.measured_at.is_some() && *app >= self.experts.level();
        if let Some(mbps) = second.network.or_else(|| second.app.filter(more)) {
            self.handle_measured(now, mbps);
        }
    }

    /// Sets the forecast for an idle path, from [`BandwidthProfile::typical_at`]. With `None`, the
    /// path's own history is used.
    pub fn handle_typical(&mut self, typical: Option<TypicalBandwidth>) {
        self.typical = typical;
    }

    /// Predicts the bandwidth at `now + ahead`. Horizons of 1 to 5 s are interpolated; longer ones
    /// decay towards the typical bandwidth.
    pub fn predict(&self, now: Duration, ahead: Duration) -> Prediction {
        let prediction = match (self.measured_at, self.latest()) {
            (Some(at), Some(record)) => {
                self.forecast(record, now.saturating_sub(at).saturating_add(ahead))
            }
            _ => match self.typical() {
                Some(typical) => from_typical(typical, PredictionBasis::Typical),
                None => UNKNOWN,
            },
        };
        self.apply_lower_bound(now, ahead, prediction)
    }

    /// Returns the recent error of each forecasting method (expert) at each forecast horizon, from
    /// 0 (exact) to 1 (far off). The errors determine each method's weight in the combined
    /// forecast.
    pub fn losses(&self) -> [[f32; EXPERTS]; HORIZONS.len()] {
        self.horizons.each_ref().map(HorizonPredictor::losses)
    }

    /// Returns the long-term typical bandwidth. Uses the value passed to [`Self::handle_typical`]
    /// if there is one, and otherwise this path's own past measurements.
    fn typical(&self) -> Option<TypicalBandwidth> {
        self.typical.or_else(|| self.history.typical())
    }

    fn latest(&self) -> Option<&ForecastRecord> {
        self.records[self.second as usize % PENDING].as_ref()
    }

    fn handle_measured(&mut self, now: Duration, mbps: f32) {
        let first = self.measured_at.is_none();
        let elapsed = self.idle;
        self.idle = 0;
        self.second = self.second.wrapping_add(elapsed);
        self.measured_at = Some(now);
        self.history.handle_sample(bitrate(mbps));
        for (index, ahead) in HORIZONS.into_iter().enumerate() {
            let horizon = &mut self.horizons[index];
            let then = self.second.wrapping_sub(ahead);
            match &self.records[then as usize % PENDING] {
                _ if first => horizon.handle_first(mbps),
                Some(record) if record.second == then => {
                    horizon.handle_outcome(&record.forecasts, &record.intervals[index], mbps);
                }
                _ => {}
            }
        }
        self.experts.handle_second(mbps, elapsed);
        let forecasts = self.experts.forecasts(self.horizons[0].typical_error());
        let intervals = self.horizons.each_ref().map(|horizon| horizon.forecast(&forecasts));
        self.records[self.second as usize % PENDING] =
            Some(ForecastRecord { second: self.second, forecasts, intervals });
    }

    /// Predicts the bandwidth at `lead_time` after `record` was created, using the forecasts stored
    /// in `record`.
    fn forecast(&self, record: &ForecastRecord, lead_time: Duration) -> Prediction {
        let [near, far] = &record.intervals;
        let [near_at, far_at] = HORIZONS.map(f64::from);
        let seconds = lead_time.as_secs_f64();
        if seconds <= far_at {
            let part = ((seconds - near_at) / (far_at - near_at)).clamp(0.0, 1.0);
            let nearer = if part < 0.5 { near } else { far };
            let reason = PredictionBasis::Measured(nearer.pattern);
            return interpolate(
                &from_forecast(near, reason),
                &from_forecast(far, reason),
                part,
                reason,
            );
        }
        let far = from_forecast(far, PredictionBasis::Measured(far.pattern));
        let Some(typical) = self.typical() else { return far };
        let faded = 1.0 - (-(seconds - far_at) / MEASUREMENT_DECAY.as_secs_f64()).exp();
        // The prediction blends the last measurement with the typical bandwidth. Label it `Typical`
        // once the measurement's weight has decayed to 5 %.
        let reason = if faded < 0.95 {
            PredictionBasis::Aging { age: lead_time }
        } else {
            PredictionBasis::Typical
        };
        interpolate(&far, &from_typical(typical, reason), faded, reason)
    }

    fn apply_lower_bound(
        &self,
        now: Duration,
        ahead: Duration,
        prediction: Prediction,
    ) -> Prediction {
        match self.lower_bound {
            Some((at, rate))
                if now.saturating_sub(at).saturating_add(ahead) <= LOWER_BOUND_TTL
                    && rate > prediction.bandwidth =>
            {
                let high = prediction.high.max(rate);
                Prediction {
                    bandwidth: rate,
                    high,
                    reason: PredictionBasis::LowerBound,
                    ..prediction
                }
            }
            _ => prediction,
        }
    }
}

/// Prediction for a path without measurements or history: the default bandwidth [`ASSUMED`], with
/// an unbounded prediction interval.
const UNKNOWN: Prediction = Prediction {
    bandwidth: ASSUMED,
    low: Bitrate::ZERO,
    high: Bitrate(u64::MAX),
    reason: PredictionBasis::Unknown,
};

fn from_forecast(forecast: &IntervalForecast, reason: PredictionBasis) -> Prediction {
    Prediction {
        bandwidth: bitrate(forecast.mbps),
        low: bitrate(forecast.low),
        high: bitrate(forecast.high),
        reason,
    }
}

fn from_typical(typical: TypicalBandwidth, reason: PredictionBasis) -> Prediction {
    Prediction { bandwidth: typical.median, low: typical.low, high: typical.high, reason }
}

/// Interpolates linearly between two bandwidth predictions, from `from` at `part` = 0 to `to` at
/// `part` = 1. The result preserves `low <= bandwidth <= high`.
fn interpolate(
    from: &Prediction,
    to: &Prediction,
    part: f64,
    reason: PredictionBasis,
) -> Prediction {
    let mix = |from: Bitrate, to: Bitrate| {
        Bitrate((from.0 as f64 * (1.0 - part) + to.0 as f64 * part).round() as u64)
    };
    Prediction {
        bandwidth: mix(from.bandwidth, to.bandwidth),
        low: mix(from.low, to.low),
        high: mix(from.high, to.high),
        reason,
    }
}

fn bitrate(mbps: f32) -> Bitrate {
    Bitrate((f64::from(mbps) * 1e6).round() as u64)
}
