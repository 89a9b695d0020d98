//! Percentiles and medians of measurements.

use std::time::Duration;

/// A sorted set of duration samples.
#[derive(Debug, Clone, Default)]
pub(crate) struct Samples {
    sorted: Vec<Duration>,
}

impl Samples {
    pub(crate) fn len(&self) -> usize {
        self.sorted.len()
    }

    pub(crate) fn max(&self) -> Duration {
        self.percentile(100)
    }

    /// Returns the nearest-rank percentile. It does not interpolate, so the p99 of 20 samples is
    /// the maximum.
    pub(crate) fn percentile(&self, percent: usize) -> Duration {
        let rank = (self.sorted.len() * percent).div_ceil(100).max(1);
        self.sorted.get(rank - 1).copied().unwrap_or_default()
    }
}

impl FromIterator<Duration> for Samples {
    fn from_iter<I: IntoIterator<Item = Duration>>(samples: I) -> Self {
        let mut sorted: Vec<Duration> = samples.into_iter().collect();
        sorted.sort_unstable();
        Self { sorted }
    }
}

/// Converts a duration to fractional milliseconds.
pub(crate) fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

/// Returns the lower median, so that the result is always a measured value.
pub(crate) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len().saturating_sub(1) / 2).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_a_value_that_was_measured() {
        assert!((median(&[3.0, 1.0, 2.0]) - 2.0).abs() < f64::EPSILON);
        assert!((median(&[4.0, 1.0]) - 1.0).abs() < f64::EPSILON);
        assert!(median(&[]).abs() < f64::EPSILON);
    }

    fn samples(count: u64) -> Samples {
        (1..=count).rev().map(Duration::from_millis).collect()
    }

    #[test]
    fn percentiles_are_samples_of_the_nearest_rank() {
        let hundred = samples(100);
        assert_eq!(hundred.percentile(50), Duration::from_millis(50));
        assert_eq!(hundred.percentile(99), Duration::from_millis(99));
        assert_eq!(hundred.max(), Duration::from_millis(100));
        assert_eq!(samples(20).percentile(99), Duration::from_millis(20));
        assert_eq!(samples(5).percentile(50), Duration::from_millis(3));
    }

    #[test]
    fn no_samples_have_no_length() {
        assert_eq!(samples(0).percentile(99), Duration::ZERO);
    }
}
