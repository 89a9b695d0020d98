//! Computes a range around a bandwidth forecast that contains the actual bandwidth 80 % of the
//! time.
//!
//! A bound moves outwards when a measurement falls beyond it (`missed` = 1). Otherwise it moves
//! slightly inwards (`missed` = 0). The two bounds adapt independently, because bandwidth falls
//! faster than it rises. `scale` is the median forecast error.
//!
//! ```text
//! low  = bandwidth - below * scale      below *= exp(RATE * (missed - 0.1))
//! high = bandwidth + above * scale      above *= exp(RATE * (missed - 0.1))
//! ```
//!
//! In the long run, 10 % of measurements fall beyond each bound, on any link.
//!
//! The method is quantile tracking, the proportional term in Angelopoulos, Candès and Tibshirani,
//! "Conformal PID Control for Time Series Prediction" (2023). It builds on Gibbs and Candès,
//! "Adaptive Conformal Inference" (2021).

/// Target fraction of bandwidth measurements that fall beyond each bound of the prediction
/// interval.
const MISS_RATE: f32 = 0.1;
/// How fast the predicted bandwidth range adapts. When a measurement falls beyond a bound, that
/// bound moves about 10 % further from the forecast.
const RATE: f32 = 0.1;
/// Initial half-width of the prediction interval, as a multiple of the median forecast error. The
/// value ln 5 / ln 2 covers 80 % of Laplace-distributed errors.
const WIDTH_INITIAL: f32 = 2.32;
/// Minimum distance between a bandwidth forecast and each bound of its predicted range, as a
/// multiple of the median forecast error.
///
/// The distance keeps shrinking while the bandwidth is stable, and grows by only about 10 % per
/// measurement. Without a minimum, the range would need minutes to widen once the bandwidth varies
/// again.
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

    /// Compares the measured bandwidth `actual_mbps` with the range `(low, high)` that was
    /// predicted for it. A bound that the measurement crossed moves outwards for future
    /// predictions. Any other bound moves slightly inwards.
    pub(super) fn handle_outcome(&mut self, (low, high): (f32, f32), actual_mbps: f32) {
        let step = |width: &mut f32, missed: bool| {
            let over = if missed { 1.0 - MISS_RATE } else { -MISS_RATE };
            *width = (*width * (RATE * over).exp()).clamp(WIDTH_MIN, WIDTH_MAX);
        };
        step(&mut self.below, actual_mbps < low);
        step(&mut self.above, actual_mbps > high);
    }
}
