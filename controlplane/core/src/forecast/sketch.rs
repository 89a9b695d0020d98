//! A decaying histogram of one resource's use, as in Rzadca et al., "Autopilot: Workload
//! Autoscaling at Google" (EuroSys 2020).

/// The number of samples that a model represents: seven days at the default step.
pub const HISTORY_STEPS: u32 = 2_016;

const BUCKETS: u64 = 64;
/// The weight of a new sample. It exceeds 1 so that a single sample can decay gradually.
const WEIGHT: u16 = 32;

/// Quantiles of values from zero to a limit. Bucket bounds grow quadratically, so a quantile is at
/// most 3.2 % of the limit too high, and much less for a mostly idle VM.
#[derive(Debug, Clone)]
pub(super) struct QuantileSketch {
    weights: [u16; BUCKETS as usize],
    total: u32,
    limit: u32,
    mean: f32,
}

impl QuantileSketch {
    pub(super) fn new() -> Self {
        Self { weights: [0; BUCKETS as usize], total: 0, limit: 1, mean: 0.0 }
    }

    /// Adds `value`, which is at most `limit`. The limit changes when the VM is resized.
    pub(super) fn add(&mut self, value: u32, limit: u32) {
        if limit.max(1) != self.limit {
            self.rescale(limit.max(1));
        }
        // This also keeps the sum of all weights within a `u16`.
        if self.total >= HISTORY_STEPS * u32::from(WEIGHT) {
            self.weights = self.weights.map(|weight| weight - weight.div_ceil(8));
            self.total = self.weights.iter().copied().map(u32::from).sum();
        }
        self.weights[self.bucket(value)] += WEIGHT;
        self.total += u32::from(WEIGHT);
        self.mean += (value as f32 - self.mean) * f32::from(WEIGHT) / self.total as f32;
    }

    /// The number of samples, with older ones counted in part.
    pub(super) fn samples(&self) -> u32 {
        self.total / u32::from(WEIGHT)
    }

    pub(super) fn mean(&self) -> u32 {
        (self.mean.round() as u32).min(self.limit)
    }

    /// Returns an upper bound of the quantile, or the limit if there are no samples.
    pub(super) fn quantile(&self, permille: u32) -> u32 {
        let (above_max, mut above) = (self.total * (1_000 - permille) / 1_000, 0);
        let bucket = self.weights.iter().rposition(|weight| {
            above += u32::from(*weight);
            above > above_max
        });
        bucket.map_or(self.limit, |bucket| self.upper_bound(bucket))
    }

    fn bucket(&self, value: u32) -> usize {
        let scaled = (u64::from(value) * BUCKETS * BUCKETS).saturating_sub(1);
        (scaled / u64::from(self.limit)).isqrt().min(BUCKETS - 1) as usize
    }

    fn upper_bound(&self, bucket: usize) -> u32 {
        ((bucket as u64 + 1).pow(2) * u64::from(self.limit) / (BUCKETS * BUCKETS)) as u32
    }

    fn rescale(&mut self, limit: u32) {
        let old = self.clone();
        (self.weights, self.limit) = ([0; BUCKETS as usize], limit);
        for (bucket, weight) in old.weights.into_iter().enumerate() {
            self.weights[self.bucket(old.upper_bound(bucket))] += weight;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop, proptest};

    use super::*;

    proptest! {
        #[test]
        fn quantiles_bound_the_exact_ones_from_above(
            mut values in prop::collection::vec(0..=8_000_u32, 1..300),
            permille in 1..=1_000_u32,
        ) {
            let mut sketch = QuantileSketch::new();
            values.iter().for_each(|value| sketch.add(*value, 8_000));
            values.sort_unstable();
            let exact = values[(values.len() * permille as usize).div_ceil(1_000) - 1];
            assert!((exact..=exact + 256).contains(&sketch.quantile(permille)));
        }
    }

    #[test]
    fn old_load_is_forgotten() {
        let mut sketch = QuantileSketch::new();
        (0..288).for_each(|_| sketch.add(1_000, 1_000));
        (0..HISTORY_STEPS).for_each(|_| sketch.add(100, 1_000));
        assert_eq!(sketch.quantile(990), 1_000);
        (0..3 * HISTORY_STEPS).for_each(|_| sketch.add(100, 1_000));
        assert!(sketch.quantile(990) < 110 && sketch.mean() < 110);
    }
}
