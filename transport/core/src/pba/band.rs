//! Adaptive 80 % prediction interval.
//!
//! The bounds use distribution-free quantile tracking: the proportional part of Angelopoulos,
//! Candès and Tibshirani, "Conformal PID Control for Time Series Prediction" (2023), after Gibbs
//! and Candès, "Adaptive Conformal Inference" (2021). They adapt independently, because bandwidth
//! falls faster than it rises:
//!
//! ```text
//! low  = bandwidth - below * scale      below *= exp(RATE * (missed - 0.1))
//! high = bandwidth + above * scale      above *= exp(RATE * (missed - 0.1))
//! ```
//!
//! The miss rate of each bound converges to 10 % on any link.

/// Target fraction of bandwidth measurements that fall beyond each bound of the prediction
/// interval.
const MISS_RATE: f32 = 0.1;
/// Learning rate of the prediction interval: a measurement outside the interval widens the exceeded
/// side by about 10 %.
const RATE: f32 = 0.1;
/// Initial half-width of the prediction interval, as a multiple of the median forecast error. The
/// value ln 5 / ln 2 covers 80 % of Laplace-distributed errors.
const WIDTH_INITIAL: f32 = 2.32;
/// Minimum half-width of the prediction interval, as a multiple of the median forecast error. The
/// width grows by only about 10 % per step, so recovering from a smaller value would take minutes.
const WIDTH_MIN: f32 = 0.02;
const WIDTH_MAX: f32 = 1e4;

/// Bandwidth prediction interval whose width adapts to how often measurements fall outside it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct PredictionBand {
    below: f32,
    above: f32,
}

impl PredictionBand {
    pub(super) const fn new() -> Self {
        Self { below: WIDTH_INITIAL, above: WIDTH_INITIAL }
    }

    /// Returns the lower and upper bound of the prediction interval around the forecast `mbps`, in
    /// Mbit/s.
    pub(super) fn around(&self, mbps: f32, scale_mbps: f32) -> (f32, f32) {
        let low = (mbps - self.below * scale_mbps).max(0.0).min(mbps);
        (low, mbps + self.above * scale_mbps)
    }

    /// Adapts the width after `actual_mbps` was observed for the predicted interval `(low, high)`.
    pub(super) fn handle_outcome(&mut self, (low, high): (f32, f32), actual_mbps: f32) {
        let step = |width: &mut f32, missed: bool| {
            let over = if missed { 1.0 - MISS_RATE } else { -MISS_RATE };
            *width = (*width * (RATE * over).exp()).clamp(WIDTH_MIN, WIDTH_MAX);
        };
        step(&mut self.below, actual_mbps < low);
        step(&mut self.above, actual_mbps > high);
    }
}
