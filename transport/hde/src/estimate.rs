//! Online estimates of each codec's CPU cost and compression ratio on one stream.
//!
//! A Kalman filter tracks the logarithms for all codecs jointly. Codecs are correlated, especially
//! adjacent levels, so each block updates every estimate. The covariances were measured on guest
//! memory, disks, executables, text and telemetry.

use std::sync::LazyLock;

use crate::codec::{CODEC_COUNT, Codec, PRIORS, RAW};

/// Estimated CPU cost and compression ratio of every codec.
#[derive(Debug, Clone)]
pub(crate) struct CodecEstimator {
    seconds: KalmanFilter,
    /// Estimates `ratio / (1 - ratio)`, where `ratio` is compressed size divided by original size.
    /// On this scale, two codecs differ by a roughly constant factor, even for nearly
    /// incompressible data.
    odds: KalmanFilter,
}

/// Expected performance of one codec on the next block.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CodecEstimate {
    /// CPU seconds to compress one byte.
    pub(crate) seconds_per_byte: f64,
    /// Compressed size divided by uncompressed size.
    pub(crate) ratio: f64,
}

/// Kalman filter that estimates the logarithm of one metric (CPU time or compression ratio) for all
/// codecs together.
#[derive(Debug, Clone)]
struct KalmanFilter {
    mean: [f64; CODEC_COUNT],
    /// Covariance matrix of the estimates in `mean`, with one row and one column per codec.
    covariance: Covariance,
    /// The Kalman filter's measurement noise: the variance of measurements from one compressed
    /// block to the next.
    noise: f64,
    /// The Kalman filter's covariance matrix before any measurement.
    prior_covariance: &'static Covariance,
}

type Covariance = [[f64; CODEC_COUNT]; CODEC_COUNT];

/// Standard deviation of a codec's CPU time and compression ratio across different kinds of
/// content, on a logarithmic scale.
const CONTENT_STD_DEV: f64 = 1.5;
/// How quickly the codec estimates forget old measurements. Each measurement moves the Kalman
/// filter's covariance this fraction of the way back to its initial value.
const FORGETTING_RATE: f64 = 0.01;
/// Variance that the Kalman filter initially assumes for measurements of a codec's performance.
const NOISE: f64 = 0.1;
const NOISE_MIN: f64 = 0.01;
const NOISE_MAX: f64 = 0.5;
const NOISE_GAIN: f64 = 0.1;
/// Maximum difference between a measurement and the current estimate, in standard deviations.
/// Larger differences are clamped to limit the effect of outliers such as a block of zeros.
const INNOVATION_MAX: f64 = 2.0;

/// Returns how strongly `codec`'s CPU time depends on the compressibility of the data.
///
/// The result is the exponent `e` in the model `cpu_time ~ odds(ratio)^e`. Data that compresses
/// well also compresses faster. The effect is weaker at zstd levels 16 and above, which always
/// search exhaustively.
fn seconds_by_odds(codec: Codec) -> f64 {
    if matches!(codec, Codec::Zstd(16..)) { 0.1 } else { 0.3 }
}

static SECONDS_PRIOR: LazyLock<Covariance> = LazyLock::new(|| covariance(|_| 0.15));
static ODDS_PRIOR: LazyLock<Covariance> = LazyLock::new(|| {
    covariance(|codec| match codec {
        // Standard deviation of the difference in compression between this codec and the next
        // faster one. It is largest for zstd level -7, whose neighbour LZ4 is a different
        // algorithm, and for level 2, which has a larger window than level 1.
        Codec::Zstd(-7 | 2) => 0.3,
        Codec::Zstd(-3..=1) => 0.1,
        _ => 0.03,
    })
});

/// Builds the initial covariance matrix of a Kalman filter that estimates codec performance.
///
/// Codecs are ordered from fastest to slowest. Each codec's estimation error is modelled as the
/// previous codec's error plus random noise, whose standard deviation is `step_std_dev(codec)`.
/// Neighbouring codecs are therefore the most correlated.
fn covariance(step_std_dev: impl Fn(Codec) -> f64) -> Covariance {
    let mut shared = CONTENT_STD_DEV * CONTENT_STD_DEV;
    let variances = PRIORS.map(|prior| {
        shared += step_std_dev(prior.codec).powi(2);
        shared
    });
    std::array::from_fn(|at| std::array::from_fn(|other| variances[at.min(other)]))
}

impl Default for CodecEstimator {
    fn default() -> Self {
        Self {
            seconds: KalmanFilter::new(|at| PRIORS[at].seconds_per_byte(), &SECONDS_PRIOR),
            odds: KalmanFilter::new(|at| odds(PRIORS[at].ratio), &ODDS_PRIOR),
        }
    }
}

impl CodecEstimator {
    /// Updates the estimates of all codecs after the codec `PRIORS[at]` compressed a block to
    /// `ratio` times its original size.
    pub(crate) fn handle_ratio(&mut self, at: usize, ratio: f64) {
        let correction = self.odds.handle(at, odds(ratio));
        for (mean, prior) in self.seconds.mean.iter_mut().zip(&PRIORS) {
            *mean += correction * seconds_by_odds(prior.codec);
        }
    }

    /// Records the CPU time per byte that the codec at index `at` used.
    pub(crate) fn handle_seconds(&mut self, at: usize, seconds_per_byte: f64) {
        self.seconds.handle(at, seconds_per_byte);
    }

    pub(crate) fn of(&self, at: usize) -> CodecEstimate {
        if at == RAW {
            return CodecEstimate { seconds_per_byte: PRIORS[RAW].seconds_per_byte(), ratio: 1.0 };
        }
        let odds = self.odds.of(at);
        CodecEstimate { seconds_per_byte: self.seconds.of(at), ratio: odds / (1.0 + odds) }
    }
}

/// Returns `ratio / (1 - ratio)`, where `ratio` is compressed size divided by original size. Clamps
/// `ratio` first, so that incompressible data does not cause a division by zero.
fn odds(ratio: f64) -> f64 {
    let ratio = ratio.clamp(1e-4, 0.99);
    ratio / (1.0 - ratio)
}

impl KalmanFilter {
    fn new(prior: impl Fn(usize) -> f64, prior_covariance: &'static Covariance) -> Self {
        let mean = std::array::from_fn(|at| prior(at).ln());
        Self { mean, covariance: *prior_covariance, noise: NOISE, prior_covariance }
    }

    fn of(&self, at: usize) -> f64 {
        self.mean[at].exp()
    }

    /// Runs one Kalman filter update with `value`, a measurement of the codec `PRIORS[at]`. Returns
    /// the change in `mean[at]`.
    fn handle(&mut self, at: usize, value: f64) -> f64 {
        let cross = self.covariance[at];
        let variance = cross[at] + self.noise;
        let innovation = value.max(1e-12).ln() - self.mean[at];
        let limit = INNOVATION_MAX * variance.sqrt();
        let innovation = innovation.clamp(-limit, limit);
        for (near, row) in self.covariance.iter_mut().enumerate() {
            let gain = cross[near] / variance;
            self.mean[near] += gain * innovation;
            for (other, value) in row.iter_mut().enumerate() {
                *value += FORGETTING_RATE * (self.prior_covariance[near][other] - *value)
                    - gain * cross[other];
            }
        }
        let noise = (innovation * innovation - cross[at]).clamp(NOISE_MIN, NOISE_MAX);
        self.noise += NOISE_GAIN * (noise - self.noise);
        cross[at] / variance * innovation
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(codec: Codec) -> usize {
        codec.index().unwrap()
    }

    #[test]
    fn one_block_updates_all_codecs() {
        let mut estimates = CodecEstimator::default();
        let before = estimates.of(at(Codec::Zstd(9)));
        let one = estimates.of(at(Codec::Zstd(1)));
        estimates.handle_ratio(at(Codec::Zstd(1)), one.ratio / 2.0);
        estimates.handle_seconds(at(Codec::Zstd(1)), one.seconds_per_byte * 2.0);
        let after = estimates.of(at(Codec::Zstd(9)));
        assert!((0.4..0.5).contains(&(after.ratio / before.ratio)), "{after:?} {before:?}");
        assert!((1.5..2.1).contains(&(after.seconds_per_byte / before.seconds_per_byte)));
    }

    #[test]
    fn ineffective_level_is_detected_within_few_blocks() {
        let mut estimates = CodecEstimator::default();
        for _ in 0..10 {
            for codec in [Codec::Zstd(1), Codec::Zstd(18)] {
                estimates.handle_ratio(at(codec), 0.9);
            }
        }
        let (low, high) = (estimates.of(at(Codec::Zstd(1))), estimates.of(at(Codec::Zstd(18))));
        assert!((low.ratio / high.ratio - 1.0).abs() < 0.15, "{low:?} {high:?}");
    }

    #[test]
    fn relative_performance_carries_over_to_new_content() {
        let mut estimates = CodecEstimator::default();
        let ratios = [(Codec::Lz4, 0.04), (Codec::Zstd(-3), 0.02)];
        for (codec, ratio) in ratios.into_iter().cycle().take(8) {
            estimates.handle_ratio(at(codec), ratio);
        }
        // Double the measured LZ4 ratio, as if the data had become less compressible. The estimated
        // zstd ratio must double too, although zstd is not measured again.
        for _ in 0..8 {
            estimates.handle_ratio(at(Codec::Lz4), 0.08);
        }
        let found = estimates.of(at(Codec::Zstd(-3))).ratio;
        assert!((0.035..0.05).contains(&found), "{found}");
    }

    #[test]
    fn variance_of_unused_codec_stays_bounded() {
        let mut estimates = CodecEstimator::default();
        for _ in 0..20_000 {
            estimates.handle_ratio(at(Codec::Zstd(1)), 0.4);
        }
        let variance = |of: &Covariance| of[at(Codec::Zstd(18))][at(Codec::Zstd(18))];
        assert!(variance(&estimates.odds.covariance) <= variance(&ODDS_PRIOR));
    }
}
