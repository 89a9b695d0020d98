//! Bandwidth prediction error statistics, per recording and overall.

use std::time::{Duration, Instant};

use novacron_protocol::Bitrate;
use novacron_transport_core::pba::{LimitedBy, Pba, Prediction};

/// The differences between one predictor's bandwidth forecasts and the recorded bandwidth.
#[derive(Debug)]
pub(super) struct Score {
    /// Absolute forecast errors in Mbit/s, with one list per bandwidth recording.
    runs: Vec<Vec<f64>>,
    band: Band,
    spent: Duration,
}

#[derive(Debug, Default)]
struct Band {
    inside: usize,
    width_sum: f64,
}

impl Score {
    /// Computes a predictor's errors on `runs`, a list of bandwidth recordings.
    ///
    /// `forecast` takes one recording and returns a list of predictions. Prediction `i` is compared
    /// with sample `i + ahead` of the recording.
    pub(super) fn of(
        runs: &[Vec<f64>],
        ahead: usize,
        forecast: impl Fn(&[f64]) -> Vec<f64>,
    ) -> Self {
        let errors = |run: &Vec<f64>| {
            let predicted = forecast(run);
            run.iter()
                .skip(ahead)
                .zip(predicted)
                .map(|(rate, predicted)| (rate - predicted).abs())
                .collect()
        };
        Self {
            runs: runs.iter().map(errors).collect(),
            band: Band::default(),
            spent: Duration::ZERO,
        }
    }

    /// Scores NovaCron's bandwidth predictor, using a fresh instance for each recording in `runs`.
    pub(super) fn of_novacron(runs: &[Vec<f64>], ahead: usize) -> Self {
        let started_at = Instant::now();
        let predicted: Vec<Vec<Prediction>> =
            runs.iter().map(|run| predictions(run, ahead)).collect();
        let spent = started_at.elapsed();
        let mut band = Band::default();
        let mut errors = Vec::new();
        for (run, predicted) in runs.iter().zip(predicted) {
            let outcomes = run.iter().skip(ahead).zip(predicted);
            errors.push(outcomes.map(|(rate, predicted)| band.error(*rate, &predicted)).collect());
        }
        Self { runs: errors, band, spent }
    }

    pub(super) fn count(&self) -> usize {
        self.runs.iter().map(Vec::len).sum()
    }

    pub(super) fn median_error(&self) -> f64 {
        median(self.runs.concat())
    }

    pub(super) fn mean_error(&self) -> f64 {
        self.runs.iter().flatten().sum::<f64>() / self.count() as f64
    }

    /// Returns the percentage of bandwidth recordings on which this predictor has a lower median
    /// error than `other`. Ties count as half.
    pub(super) fn wins_percent(&self, other: &Self) -> f64 {
        let won = |(ours, theirs): (&Vec<f64>, &Vec<f64>)| match median(ours.clone())
            .total_cmp(&median(theirs.clone()))
        {
            std::cmp::Ordering::Less => 1.0,
            std::cmp::Ordering::Equal => 0.5,
            std::cmp::Ordering::Greater => 0.0,
        };
        let wins: f64 = self.runs.iter().zip(&other.runs).map(won).sum();
        wins / self.runs.len() as f64 * 100.0
    }

    pub(super) fn coverage_percent(&self) -> f64 {
        self.band.inside as f64 / self.count() as f64 * 100.0
    }

    pub(super) fn band_width(&self) -> f64 {
        self.band.width_sum / self.count() as f64
    }

    /// Returns the mean time to process one bandwidth sample and make one prediction, in
    /// microseconds.
    pub(super) fn cost_us(&self) -> f64 {
        self.spent.as_secs_f64() * 1e6 / self.count() as f64
    }
}

impl Band {
    fn error(&mut self, rate: f64, predicted: &Prediction) -> f64 {
        let [low, mbps, high] =
            [predicted.low, predicted.bandwidth, predicted.high].map(|rate| rate.0 as f64 / 1e6);
        // Widen the predicted range by 1 bit/s, because the predictor rounds rates to whole bits
        // per second.
        let tolerance = 1e-6;
        self.inside += usize::from((low - tolerance..=high + tolerance).contains(&rate));
        self.width_sum += high - low;
        (rate - mbps).abs()
    }
}

/// Returns NovaCron's bandwidth prediction after each one-second sample of the recording `run`.
pub(super) fn predictions(run: &[f64], ahead: usize) -> Vec<Prediction> {
    let mut path = Pba::new();
    let ahead = Duration::from_secs(ahead as u64);
    (0..)
        .map(Duration::from_secs)
        .zip(run)
        .map(|(now, mbps)| {
            path.handle_sample(now, Bitrate((mbps * 1e6).round() as u64), LimitedBy::Network);
            path.predict(now, ahead)
        })
        .collect()
}

/// Returns a bandwidth predictor trained on every sample of the recording `run`.
pub(super) fn trained_on(run: &[f64]) -> Pba {
    let mut path = Pba::new();
    for (now, mbps) in (0..).map(Duration::from_secs).zip(run) {
        path.handle_sample(now, Bitrate((mbps * 1e6).round() as u64), LimitedBy::Network);
    }
    path
}

/// Returns the median, or NaN if `values` is empty.
fn median(mut values: Vec<f64>) -> f64 {
    let middle = values.len() / 2;
    if values.is_empty() {
        return f64::NAN;
    }
    let (below, upper, _) = values.select_nth_unstable_by(middle, f64::total_cmp);
    let upper = *upper;
    match below.iter().copied().max_by(f64::total_cmp) {
        Some(lower) if below.len() == middle && middle * 2 == values.len() => (lower + upper) / 2.0,
        _ => upper,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_median_is_the_middle_of_odd_and_the_mean_of_two_of_even_numbers() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(vec![4.0, 1.0, 3.0, 2.0]), 2.5);
        assert_eq!(median(vec![7.0]), 7.0);
        assert!(median(vec![]).is_nan());
    }

    #[test]
    fn error_compares_forecast_with_later_sample() {
        let run = vec![1.0, 2.0, 4.0, 8.0];
        let score = Score::of(&[run], 2, <[f64]>::to_vec);
        assert_eq!(score.runs, [vec![3.0, 6.0]]);
        assert_eq!((score.median_error(), score.mean_error()), (4.5, 4.5));
    }

    #[test]
    fn lower_error_wins_a_run() {
        let runs = [vec![10.0; 9], vec![20.0; 9]];
        let good = Score::of(&runs, 1, <[f64]>::to_vec);
        let bad =
            Score::of(&runs, 1, |run| if run[0] > 15.0 { vec![0.0; 9] } else { run.to_vec() });
        assert_eq!(good.wins_percent(&bad), 75.0);
        assert_eq!(bad.wins_percent(&good), 25.0);
    }
}
