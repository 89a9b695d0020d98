//! Constant-memory estimator of bandwidth quantiles.

use bincode::{Decode, Encode};
use novacron_protocol::Bitrate;

use super::prediction::TypicalBandwidth;

/// Tracks the 10th, 50th and 90th percentile of rates by stochastic approximation (Robbins and
/// Monro, 1951).
///
/// A sample moves quantile `q` up by `step * q` or down by `step * (1 - q)`. Rates are stored as
/// logarithms, so steps are relative. The step shrinks as 1/n down to [`STEP_MIN`], which converges
/// quickly and still follows later changes.
#[derive(Debug, Clone, Copy, PartialEq, Encode, Decode)]
pub(super) struct RateQuantiles {
    /// The 10th, 50th and 90th percentile, each as the natural logarithm of a rate in bit/s.
    quantiles: [f32; 3],
    samples: u32,
}

const QUANTILES: [f32; 3] = [0.1, 0.5, 0.9];
/// Scales how far one bandwidth sample moves a quantile estimate. The step size for sample number
/// `n` is this value divided by `n`, in units of `ln(rate)`.
///
/// A value of 1 would be optimal for rates that vary by a factor of e (about 2.7). The larger value
/// corrects the estimate faster if the first sample was an outlier.
const STEP_FIRST: f32 = 2.0;
/// Minimum step size of a quantile update, 0.5 % of the rate. At this size, the estimate follows a
/// lasting 50 % rate change within 300 samples.
const STEP_MIN: f32 = 0.005;
/// Natural logarithm of the largest representable rate, 2^64 bit/s.
const LN_MAX: f32 = 44.4;

impl RateQuantiles {
    pub(super) const EMPTY: Self = Self { quantiles: [0.0; 3], samples: 0 };

    pub(super) fn handle_sample(&mut self, rate: Bitrate) {
        // Treat an outage as 1 bit/s to keep the logarithm finite.
        let value = (rate.0.max(1) as f32).ln();
        self.samples = self.samples.saturating_add(1);
        if self.samples == 1 {
            self.quantiles = [value; 3];
            return;
        }
        let step = (STEP_FIRST / self.samples as f32).max(STEP_MIN);
        for (at, quantile) in self.quantiles.iter_mut().zip(QUANTILES) {
            let pull = if value > *at { quantile } else { quantile - 1.0 };
            // Move the quantile estimate towards the sample, but never past it. Otherwise the
            // estimate would oscillate even when the bandwidth is constant.
            let moved = *at + step * pull;
            *at = if (value > *at) == (value > moved) { moved } else { value };
        }
        self.quantiles.sort_unstable_by(f32::total_cmp);
    }

    pub(super) fn samples(&self) -> u32 {
        self.samples
    }

    /// Returns whether the quantiles are sorted and in range. Used to validate data from disk.
    pub(super) fn is_valid(&self) -> bool {
        self.quantiles.iter().all(|value| (0.0..=LN_MAX).contains(value))
            && self.quantiles.is_sorted()
    }

    /// Combines several sets of bandwidth quantiles into their weighted average. The weight of a
    /// set is its number of samples, limited to `samples_max`. Returns `None` if no set has
    /// samples.
    pub(super) fn pooled<'a>(
        spreads: impl Iterator<Item = &'a Self>,
        samples_max: u32,
    ) -> Option<Self> {
        let (mut sums, mut weights, mut samples) = ([0.0; 3], 0.0, 0_u32);
        for spread in spreads {
            let weight = f64::from(spread.samples.min(samples_max));
            for (sum, quantile) in sums.iter_mut().zip(spread.quantiles) {
                *sum += weight * f64::from(quantile);
            }
            weights += weight;
            samples = samples.saturating_add(spread.samples);
        }
        (samples > 0).then(|| Self { quantiles: sums.map(|sum| (sum / weights) as f32), samples })
    }

    /// Returns the quantiles as rates, or `None` before the first sample.
    pub(super) fn typical(&self) -> Option<TypicalBandwidth> {
        let [low, median, high] =
            self.quantiles.map(|value| Bitrate(f64::from(value).exp() as u64));
        (self.samples > 0).then_some(TypicalBandwidth { low, median, high })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn quantiles_are_found_and_followed() {
        let mut spread = RateQuantiles::EMPTY;
        // Feed in every rate from 1 to 100 Mbit/s (times `scale`) in a scrambled order. `index * 37
        // % 100` takes every value from 0 to 99, because 37 and 100 are coprime.
        let mut feed = |scale: u64| {
            for index in 0..20_000_u64 {
                spread.handle_sample(Bitrate::mbit((index * 37 % 100 + 1) * scale));
            }
            let typical = spread.typical().unwrap();
            [typical.low, typical.median, typical.high].map(|rate| rate.0 / 1_000_000)
        };
        let near = |found: [u64; 3], wanted: [u64; 3]| {
            found.iter().zip(wanted).all(|(found, wanted)| found.abs_diff(wanted) * 4 <= wanted)
        };
        let found = feed(1);
        assert!(near(found, [10, 50, 90]), "{found:?}");
        let found = feed(10);
        assert!(near(found, [100, 500, 900]), "{found:?}");
    }

    #[test]
    fn constant_rate_has_equal_quantiles() {
        let mut spread = RateQuantiles::EMPTY;
        assert_eq!(spread.typical(), None);
        for _ in 0..100 {
            spread.handle_sample(Bitrate::mbit(20));
        }
        let typical = spread.typical().unwrap();
        assert_eq!(typical.low, typical.high);
        assert!(typical.median.0.abs_diff(20_000_000) < 200, "{typical:?}");
    }

    proptest! {
        #[test]
        fn quantiles_stay_sorted_for_any_samples(rates in prop::collection::vec(any::<u64>(), 1..200)) {
            let mut spread = RateQuantiles::EMPTY;
            for rate in rates {
                spread.handle_sample(Bitrate(rate));
                prop_assert!(spread.is_valid());
                let typical = spread.typical().unwrap();
                prop_assert!(typical.low <= typical.median && typical.median <= typical.high);
            }
        }
    }
}
