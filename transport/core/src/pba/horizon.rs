//! Bandwidth prediction for one forecast horizon: a weighted combination of simple forecasters,
//! with a prediction interval.

use super::band::PredictionBand;
use super::experts::{ForecastMethod, Forecasts, PATTERNS};
use super::mixture::ExpertMixture;

/// Predicted bandwidth and its lower and upper bound for one forecast horizon, in Mbit/s.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct IntervalForecast {
    pub(super) mbps: f32,
    pub(super) low: f32,
    pub(super) high: f32,
    pub(super) pattern: ForecastMethod,
}

/// Bandwidth predictor for one forecast horizon, such as 5 s ahead.
#[derive(Debug, Clone)]
pub(super) struct HorizonPredictor {
    mixture: ExpertMixture,
    band: PredictionBand,
}

impl HorizonPredictor {
    pub(super) fn new(prior: &'static Forecasts) -> Self {
        Self { mixture: ExpertMixture::new(prior), band: PredictionBand::new() }
    }

    pub(super) fn handle_first(&mut self, mbps: f32) {
        self.mixture.handle_first(mbps);
    }

    /// Updates the forecaster weights and the prediction interval by comparing the measured
    /// `actual_mbps` with an earlier combined `forecast` and the individual `forecasts` it was
    /// built from.
    pub(super) fn handle_outcome(
        &mut self,
        forecasts: &Forecasts,
        forecast: &IntervalForecast,
        actual_mbps: f32,
    ) {
        self.band.handle_outcome((forecast.low, forecast.high), actual_mbps);
        self.mixture.handle_outcome(forecasts, forecast.mbps, actual_mbps);
    }

    pub(super) fn forecast(&self, forecasts: &Forecasts) -> IntervalForecast {
        let mixed = self.mixture.mix(forecasts);
        let (low, high) = self.band.around(mixed.mbps, self.mixture.typical_error());
        IntervalForecast { mbps: mixed.mbps, low, high, pattern: PATTERNS[mixed.expert] }
    }

    pub(super) fn losses(&self) -> Forecasts {
        self.mixture.losses()
    }

    pub(super) fn typical_error(&self) -> f32 {
        self.mixture.typical_error()
    }
}
