//! The simple bandwidth forecasters ("experts") that are combined into one prediction.
//!
//! Each forecaster suits a different kind of link. All work on one-second samples and give the same
//! forecast for any time ahead; only their weights differ between forecast horizons.

/// Number of simple forecasters ("experts") that are combined into one bandwidth prediction.
pub const EXPERTS: usize = 14;

/// Number of recent one-second bandwidth samples that the forecasters keep.
const WINDOW: usize = 60;

/// One bandwidth forecast from each forecaster, in Mbit/s.
pub(super) type Forecasts = [f32; EXPERTS];

/// Initial error score (0 to 1) of each forecaster, for predictions 1 s and 5 s ahead. The scores
/// were measured on a training set: half of the bandwidth traces in `bench`.
pub(super) const PRIOR_LOSS: [[f32; EXPERTS]; 2] = [
    [0.616, 0.62, 0.619, 0.629, 0.65, 0.694, 0.641, 0.673, 0.698, 0.764, 0.686, 0.736, 0.69, 0.622],
    [
        0.623, 0.622, 0.623, 0.626, 0.635, 0.658, 0.632, 0.646, 0.662, 0.709, 0.66, 0.693, 0.648,
        0.631,
    ],
];

/// Forecasting method that contributed most to a prediction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum ForecastMethod {
    /// The most recent one-second bandwidth sample, used unchanged or slightly smoothed.
    #[display("latest sample")]
    Last,
    /// A moving average of recent samples.
    #[display("recent mean")]
    Mean,
    /// The median of recent samples, which ignores outliers.
    #[display("recent median")]
    Median,
    /// The most frequent bandwidth level (the mode).
    #[display("most frequent level")]
    Level,
    /// Extrapolation of the latest change in bandwidth.
    #[display("recent trend")]
    Trend,
}

/// Forecasting method of each bandwidth forecaster, in the order of [`Experts::forecasts`].
pub(super) const PATTERNS: [ForecastMethod; EXPERTS] = [
    ForecastMethod::Last,
    ForecastMethod::Last,
    ForecastMethod::Mean,
    ForecastMethod::Mean,
    ForecastMethod::Mean,
    ForecastMethod::Mean,
    ForecastMethod::Median,
    ForecastMethod::Median,
    ForecastMethod::Median,
    ForecastMethod::Median,
    ForecastMethod::Level,
    ForecastMethod::Level,
    ForecastMethod::Level,
    ForecastMethod::Trend,
];

/// Weight of the newest sample in each exponential moving average of the bandwidth.
const GAINS: [f64; 4] = [0.8, 0.6, 0.4, 0.2];

/// Recent bandwidth samples of one network path and their moving averages, from which the forecasts
/// are computed.
#[derive(Debug, Clone)]
pub(super) struct Experts {
    window: [f32; WINDOW],
    /// Number of valid bandwidth samples in `window`, at most [`WINDOW`].
    len: u8,
    /// Index in the ring buffer `window` at which the next bandwidth sample is stored.
    next: u8,
    means: [f32; GAINS.len()],
}

impl Experts {
    pub(super) fn new() -> Self {
        Self { window: [0.0; WINDOW], len: 0, next: 0, means: [0.0; GAINS.len()] }
    }

    /// Adds a bandwidth sample. `mbps` is the average rate over one second, and `seconds` is the
    /// time since the previous sample.
    pub(super) fn handle_second(&mut self, mbps: f32, seconds: u32) {
        if seconds as usize > WINDOW {
            // Discard the sample history after a gap of over a minute, because it no longer
            // describes the path.
            self.len = 0;
        }
        let first = self.len == 0;
        for (mean, gain) in self.means.iter_mut().zip(GAINS) {
            let gain = 1.0 - (1.0 - gain).powi(seconds.min(WINDOW as u32) as i32);
            *mean = if first { mbps } else { *mean + gain as f32 * (mbps - *mean) };
        }
        self.window[usize::from(self.next)] = mbps;
        self.next = (self.next + 1) % WINDOW as u8;
        self.len = (self.len + 1).min(WINDOW as u8);
    }

    /// Returns each forecaster's bandwidth forecast in Mbit/s. Some forecasters look for the
    /// densest cluster of samples; `spread_mbps` is the radius of such a cluster.
    pub(super) fn forecasts(&self, spread_mbps: f32) -> Forecasts {
        let last = self.recent(1)[0];
        let [mean_8, mean_6, mean_4, mean_2] = self.means;
        let (mut buffer_15, mut buffer_60) = ([0.0; WINDOW], [0.0; WINDOW]);
        let last_15 = self.sorted(15, &mut buffer_15);
        let last_60 = self.sorted(WINDOW, &mut buffer_60);
        let median_60 = median(last_60);
        [
            last,
            0.85 * last + 0.15 * mean_2,
            mean_8,
            mean_6,
            mean_4,
            mean_2,
            median(self.sorted(3, &mut [0.0; WINDOW])),
            median(self.sorted(9, &mut [0.0; WINDOW])),
            median(last_15),
            median_60,
            mode(last_15, spread_mbps),
            mode(last_60, spread_mbps),
            0.7 * mean_6 + 0.3 * median_60,
            (last + 0.5 * (last - mean_8)).max(0.0),
        ]
    }

    /// Returns the current rate in Mbit/s, averaged over about two seconds.
    pub(super) fn level(&self) -> f32 {
        self.means[1]
    }

    /// Returns up to `count` recent samples, newest first, padded with zeros.
    fn recent(&self, count: usize) -> [f32; WINDOW] {
        let mut values = [0.0; WINDOW];
        let mut at = usize::from(self.next);
        for value in values.iter_mut().take(count.min(usize::from(self.len))) {
            at = (at + WINDOW - 1) % WINDOW;
            *value = self.window[at];
        }
        values
    }

    /// Returns the last `count` bandwidth samples in ascending order.
    fn sorted<'a>(&self, count: usize, buffer: &'a mut [f32; WINDOW]) -> &'a [f32] {
        *buffer = self.recent(count);
        let values = &mut buffer[..count.min(usize::from(self.len))];
        values.sort_unstable_by(f32::total_cmp);
        values
    }
}

/// Returns the median of sorted values, or 0 if there are none.
fn median(sorted: &[f32]) -> f32 {
    let middle = sorted.len() / 2;
    match sorted {
        [] => 0.0,
        values if values.len() % 2 == 1 => values[middle],
        values => (values[middle - 1] + values[middle]) / 2.0,
    }
}

/// Estimates the mode of sorted values with an Epanechnikov (1969) kernel of half-width `spread`.
/// Returns the weighted mean around the densest point, or 0 if there are no values.
fn mode(sorted: &[f32], spread: f32) -> f32 {
    let (mut best, mut best_density) = (0.0, 0.0);
    let mut start = 0;
    for centre in sorted {
        while sorted[start] < centre - spread {
            start += 1;
        }
        let (mut density, mut sum) = (0.0, 0.0);
        for value in sorted[start..].iter().take_while(|value| **value <= centre + spread) {
            let weight = kernel((value - centre) / spread);
            density += weight;
            sum += weight * value;
        }
        if density >= best_density {
            (best, best_density) = (sum / density, density);
        }
    }
    best
}

/// Returns the weight of a value at `distance` from the centre of a cluster of values. The weight
/// falls from 1 at the centre to 0 at distance 1 (an unnormalized Epanechnikov kernel).
pub(super) fn kernel(distance: f32) -> f32 {
    (1.0 - distance * distance).max(0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(seconds: &[f32]) -> Experts {
        let mut experts = Experts::new();
        for mbps in seconds {
            experts.handle_second(*mbps, 1);
        }
        experts
    }

    #[test]
    fn all_experts_forecast_constant_rate_exactly() {
        assert_eq!(after(&[50.0; 70]).forecasts(1.0), [50.0; EXPERTS]);
        assert_eq!(after(&[50.0]).forecasts(1.0), [50.0; EXPERTS]);
        assert_eq!(after(&[0.0; 70]).forecasts(0.001), [0.0; EXPERTS]);
    }

    #[test]
    fn experts_differ_about_a_dip() {
        let mut seconds = vec![150.0; 30];
        seconds.push(80.0);
        let forecasts = after(&seconds).forecasts(5.0);
        let of = |pattern| {
            let index = PATTERNS.iter().rposition(|other| *other == pattern);
            forecasts[index.unwrap()]
        };
        assert_eq!(of(ForecastMethod::Median), 150.0);
        assert_eq!(forecasts[0], 80.0);
        assert!(of(ForecastMethod::Trend) < 80.0);
        assert!((100.0..140.0).contains(&of(ForecastMethod::Level)));
        assert_eq!(forecasts[11], 150.0);
    }

    #[test]
    fn mode_finds_densest_cluster() {
        let sorted = [1.0, 2.0, 10.0, 20.0, 30.0, 90.0, 91.0, 92.0];
        assert_eq!(mode(&sorted, 3.0), 91.0);
        assert_eq!(median(&sorted), 25.0);
        assert_eq!((mode(&[], 1.0), median(&[])), (0.0, 0.0));
    }

    #[test]
    fn history_resets_after_one_minute_gap() {
        let mut experts = after(&[50.0; 60]);
        experts.handle_second(10.0, 61);
        assert_eq!(experts.forecasts(1.0), [10.0; EXPERTS]);
        let mut experts = after(&[50.0; 60]);
        experts.handle_second(10.0, 2);
        assert_eq!(experts.forecasts(1.0)[9], 50.0);
        assert!((experts.level() - 16.4).abs() < 1e-4, "a two-second gap applies the gain twice");
    }
}
