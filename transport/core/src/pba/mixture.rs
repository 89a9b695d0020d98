//! Combines the results of several bandwidth forecasters ("experts") into one forecast.
//!
//! Every second, each forecaster `k` gets an error score from 0 to 1. `loss_k` sums these scores,
//! with older ones counting less. A higher sum gives the forecaster an exponentially lower weight
//! (Vovk 1990; Littlestone and Warmuth, "The weighted majority algorithm", 1994; Herbster and
//! Warmuth, "Tracking the best expert", 1998):
//!
//! ```text
//! loss_k    = D * loss_k + min(|forecast_k - actual| / (W * typical), 1)     every second
//! weight_k  = exp(-ETA * (loss_k + N * prior_k) / (count + N))
//! bandwidth = mode of the weighted forecasts, with kernel width K * typical
//! ```
//!
//! `typical` is the median forecast error, `prior_k` is the initial score, and the capital letters
//! are the constants below.
//!
//! The mode gives a lower median error than the mean. If the forecasts form two clusters, their
//! mean lies in between, where the bandwidth is unlikely to be.

use super::experts::{EXPERTS, Forecasts, kernel};

/// Each forecaster's accumulated error is multiplied by this factor every second (`D` in the
/// module's formula). Old errors thus have a half-life of about six minutes.
const DISCOUNT: f32 = 0.998;
/// How strongly errors reduce a forecaster's weight (`ETA` in the module's formula). Adding 0.1 to
/// the mean error score divides the weight by 20.
const LEARNING_RATE: f32 = 30.0;
/// A forecast gets the worst error score if it is off by at least this many times the median error
/// (`W` in the module's formula).
const LOSS_WIDTH: f32 = 1.6;
/// Weight of a bandwidth forecaster's initial error estimate, in seconds of measurements (`N` in
/// the module's formula).
const PRIOR_SECONDS: f32 = 30.0;
/// The combined bandwidth forecast is the centre of the densest cluster of individual forecasts.
/// This is the cluster's radius, as a multiple of the median forecast error (`K` in the module's
/// formula).
const WINDOW_WIDTH: f32 = 1.25;
/// Weight multiplier for the forecaster that repeats the latest sample. Without it, the many
/// similar averaging forecasters would dominate the combined forecast.
const LAST_WEIGHT: f32 = 1.5;
/// Step size for tracking the median error of the bandwidth forecast. The estimate rises by this
/// fraction when an error exceeds it, and falls by this fraction otherwise.
const ERROR_STEP: f32 = 0.03;

/// Combines the bandwidth forecasters for one forecast horizon, weighting each by its recent
/// accuracy.
#[derive(Debug, Clone)]
pub(super) struct ExpertMixture {
    prior: &'static Forecasts,
    loss: Forecasts,
    count: f32,
    /// Running median of the combined forecast's absolute error, in Mbit/s.
    typical_error: f32,
    /// Highest recent bandwidth in Mbit/s, used to compute a lower limit for `typical_error`.
    /// During an outage, forecasts and measurements are all zero, so `typical_error` would
    /// otherwise shrink to zero.
    peak: f32,
}

/// Bandwidth forecast that combines the results of all forecasters.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct MixedForecast {
    pub(super) mbps: f32,
    /// Index of the forecaster that contributed most to the combined forecast.
    pub(super) expert: usize,
}

impl ExpertMixture {
    pub(super) fn new(prior: &'static Forecasts) -> Self {
        Self { prior, loss: [0.0; EXPERTS], count: 0.0, typical_error: 0.0, peak: 0.0 }
    }

    /// Returns the median absolute error of recent bandwidth forecasts, in Mbit/s.
    pub(super) fn typical_error(&self) -> f32 {
        self.typical_error
    }

    /// Sets the initial estimate of the forecast error from the path's first bandwidth measurement.
    pub(super) fn handle_first(&mut self, level_mbps: f32) {
        self.peak = level_mbps;
        // Assume an initial error of 10 %, because the bandwidth in the traces used for tuning
        // varies by about that much within a few seconds.
        self.typical_error = (level_mbps / 10.0).max(self.floor());
    }

    /// Updates the error statistics by comparing the individual `forecasts` and the combined
    /// forecast `mixed_mbps` with the measured `actual_mbps`.
    pub(super) fn handle_outcome(
        &mut self,
        forecasts: &Forecasts,
        mixed_mbps: f32,
        actual_mbps: f32,
    ) {
        let over = (mixed_mbps - actual_mbps).abs() > self.typical_error;
        self.typical_error *= if over { 1.0 + ERROR_STEP } else { 1.0 - ERROR_STEP };
        self.peak = (self.peak * DISCOUNT).max(actual_mbps);
        self.typical_error = self.typical_error.clamp(self.floor(), MBPS_MAX);
        let width = LOSS_WIDTH * self.typical_error;
        for (loss, forecast) in self.loss.iter_mut().zip(forecasts) {
            let lost = ((forecast - actual_mbps).abs() / width).min(1.0);
            *loss = *loss * DISCOUNT + lost;
        }
        self.count = self.count * DISCOUNT + 1.0;
    }

    pub(super) fn mix(&self, forecasts: &Forecasts) -> MixedForecast {
        let weights = self.weights();
        let width = WINDOW_WIDTH * self.typical_error;
        let (mut best, mut best_density) = (MixedForecast { mbps: forecasts[0], expert: 0 }, 0.0);
        for centre in forecasts {
            let (mut density, mut sum, mut strongest) = (0.0, 0.0, (0.0, 0));
            for (index, (forecast, weight)) in forecasts.iter().zip(weights).enumerate() {
                let contribution = weight * kernel((forecast - centre) / width);
                density += contribution;
                sum += contribution * forecast;
                if contribution > strongest.0 {
                    strongest = (contribution, index);
                }
            }
            if density > best_density {
                best_density = density;
                best = MixedForecast { mbps: sum / density, expert: strongest.1 };
            }
        }
        best
    }

    /// Returns each forecaster's recent mean error, from 0 (exact) to 1 (far off), blended with its
    /// built-in initial value.
    pub(super) fn losses(&self) -> Forecasts {
        let mut losses = [0.0; EXPERTS];
        for (index, loss) in losses.iter_mut().enumerate() {
            *loss = (self.loss[index] + PRIOR_SECONDS * self.prior[index])
                / (self.count + PRIOR_SECONDS);
        }
        losses
    }

    fn weights(&self) -> Forecasts {
        // A forecaster's weight cannot underflow to zero. Its error score is at most 1 and
        // `LEARNING_RATE` is 30, so the weight is at least exp(-30), which fits in an `f32`.
        let mut weights = self.losses().map(|loss| (-LEARNING_RATE * loss).exp());
        weights[0] *= LAST_WEIGHT;
        weights
    }

    /// Returns the lower limit for the estimated forecast error (`typical_error`), in Mbit/s.
    ///
    /// The estimate grows by at most 3 % per measurement, so it must not get too small. A limit of
    /// 0.5 % of the peak bandwidth lets it return to a normal value within two minutes. The limit
    /// is at least 1 bit/s, to avoid division by zero.
    fn floor(&self) -> f32 {
        (self.peak / 200.0).max(1e-6)
    }
}

/// Upper limit for rates in Mbit/s, which keeps their squares within `f32` range.
pub(super) const MBPS_MAX: f32 = 1e9;
