//! Window functions, as states that can be merged across sources.

use bincode::{Decode, Encode};
use novacron_protocol::Timestamp;
use novacron_protocol::metrics::query::WindowFunction;
use novacron_protocol::wire::telemetry::{Metric, TimeSpan};

use crate::store::{HourSummary, SeriesData};

/// Returns the part of `data` in `span`. A roll-up counts at the time of its last sample.
pub(super) fn slice<'a>(data: &SeriesData<'a>, span: TimeSpan) -> SeriesData<'a> {
    let hour = |end: Timestamp| data.hours.partition_point(|hour| hour.last_at <= end);
    let sample = |end: Timestamp| data.times.partition_point(|at| *at <= end);
    let samples = sample(span.after)..sample(span.through);
    SeriesData {
        hours: &data.hours[hour(span.after)..hour(span.through)],
        times: &data.times[samples.clone()],
        values: &data.values[samples],
    }
}

/// Counts the roll-ups and raw samples.
pub(super) fn len(data: &SeriesData<'_>) -> usize {
    data.hours.len() + data.times.len()
}

pub(super) fn last_time(data: &SeriesData<'_>) -> Option<Timestamp> {
    data.times.last().copied().or(data.hours.last().map(|hour| hour.last_at))
}

/// The intermediate result of a function for one series and window, in the metric's unit.
#[derive(Debug, Encode, Decode)]
pub(super) enum WindowState {
    Last(Timestamp, f64),
    Min(f64),
    Max(f64),
    /// A sum or a count.
    Total(f64),
    Mean {
        sum: f64,
        count: f64,
    },
    Rate(CounterIncrease),
    Slope(LinearFit),
    /// Values, each with the number of samples that it stands for.
    Percentile(Vec<(f64, u32)>),
}

impl WindowState {
    /// Reduces the samples of one source in `window`. Returns `None` if there are none.
    pub(super) fn new(
        function: WindowFunction,
        metric: &Metric,
        data: &SeriesData<'_>,
        window: TimeSpan,
    ) -> Option<Self> {
        let last_at = last_time(data)?;
        let scale = 10_u64.pow(u32::from(metric.decimals)) as f64;
        let values = |of_hour: fn(&HourSummary) -> i64| {
            data.hours.iter().map(of_hour).chain(data.values.iter().copied())
        };
        let sum = || values(|hour| hour.sum).map(i128::from).sum::<i128>() as f64 / scale;
        let count = || {
            data.hours.iter().map(|hour| f64::from(hour.count)).sum::<f64>()
                + data.values.len() as f64
        };
        Some(match function {
            WindowFunction::Last => {
                Self::Last(last_at, metric.to_f64(values(|hour| hour.last).next_back()?))
            }
            WindowFunction::Min => Self::Min(metric.to_f64(values(|hour| hour.min).min()?)),
            WindowFunction::Max => Self::Max(metric.to_f64(values(|hour| hour.max).max()?)),
            WindowFunction::Sum => Self::Total(sum()),
            WindowFunction::Count => Self::Total(count()),
            WindowFunction::Mean => Self::Mean { sum: sum(), count: count() },
            WindowFunction::Rate => Self::Rate(CounterIncrease::new(data, scale)?),
            WindowFunction::Slope => Self::Slope(LinearFit::new(metric, data, window.after)?),
            WindowFunction::Percentile => {
                let hours = data.hours.iter().flat_map(|hour| distribution(metric, hour));
                let raw = data.values.iter().map(|value| (metric.to_f64(*value), 1));
                Self::Percentile(hours.chain(raw).collect())
            }
        })
    }

    pub(super) fn percentile_values(&self) -> usize {
        if let Self::Percentile(values) = self { values.len() } else { 0 }
    }

    /// Adds the state of the same function from another source.
    pub(super) fn merge(&mut self, other: Self) {
        match (self, other) {
            (Self::Last(at, value), Self::Last(other_at, other))
                if (other_at, other) > (*at, *value) =>
            {
                (*at, *value) = (other_at, other);
            }
            (Self::Min(value), Self::Min(other)) => *value = other.min(*value),
            (Self::Max(value), Self::Max(other)) => *value = other.max(*value),
            (Self::Total(value), Self::Total(other)) => *value += other,
            (Self::Mean { sum, count }, Self::Mean { sum: other_sum, count: other_count }) => {
                *sum += other_sum;
                *count += other_count;
            }
            (Self::Rate(increase), Self::Rate(other)) => increase.merge(&other),
            (Self::Slope(fit), Self::Slope(other)) => *fit = fit.merged(other),
            (Self::Percentile(values), Self::Percentile(other)) => values.extend(other),
            _ => {}
        }
    }

    /// Returns the function's value, or `None` if it needs more samples.
    pub(super) fn finish(self, percentile: f64) -> Option<f64> {
        let value = match self {
            Self::Last(_, value) | Self::Min(value) | Self::Max(value) | Self::Total(value) => {
                value
            }
            Self::Mean { sum, count } => sum / count,
            Self::Rate(increase) => increase.per_second(),
            Self::Slope(fit) => fit.products / fit.time_squares,
            Self::Percentile(values) => weighted_percentile(values, percentile)?,
        };
        // The rate and slope of a single sample divide by zero.
        value.is_finite().then_some(value)
    }
}

/// The increase of a counter. Values of different sources are never subtracted, because each host
/// counts from its own zero.
#[derive(Debug, Encode, Decode)]
pub(super) struct CounterIncrease {
    increase: f64,
    first_ms: u64,
    last_ms: u64,
    /// Time from the first to the last sample of each source, summed.
    observed_ms: u64,
}

impl CounterIncrease {
    fn new(data: &SeriesData<'_>, scale: f64) -> Option<Self> {
        let first_at = data.hours.first().map(|hour| hour.first_at).or(data.times.first().copied());
        let (first_ms, last_ms) = (first_at?.0, last_time(data)?.0);
        let hours = data.hours.iter().map(|hour| (hour.first, hour.increase, hour.last));
        let (mut total, mut previous) = (0_i128, None::<i64>);
        for (first, increase, last) in hours.chain(data.values.iter().map(|it| (*it, 0, *it))) {
            // A counter that decreased has restarted from zero.
            let base = previous.map_or(first, |it| if first < it { 0 } else { it });
            total += i128::from(first) - i128::from(base) + i128::from(increase);
            previous = Some(last);
        }
        let observed_ms = last_ms.saturating_sub(first_ms);
        Some(Self { increase: total as f64 / scale, first_ms, last_ms, observed_ms })
    }

    fn merge(&mut self, other: &Self) {
        self.increase += other.increase;
        self.first_ms = self.first_ms.min(other.first_ms);
        self.last_ms = self.last_ms.max(other.last_ms);
        self.observed_ms = self.observed_ms.saturating_add(other.observed_ms);
    }

    fn per_second(&self) -> f64 {
        // `observed_ms` omits the interval of a migration, whose increase no host measured. It is
        // too long if the VM returned to an earlier host within the window.
        let elapsed_ms = self.observed_ms.min(self.last_ms.saturating_sub(self.first_ms));
        self.increase * 1_000.0 / elapsed_ms as f64
    }
}

/// A least-squares fit of values to times in seconds.
#[derive(Debug, Clone, Copy, Encode, Decode)]
pub(super) struct LinearFit {
    count: f64,
    mean_time: f64,
    mean_value: f64,
    /// Sum of the squared deviations of the times from their mean.
    time_squares: f64,
    /// Sum of the products of the deviations of time and value.
    products: f64,
}

impl LinearFit {
    fn new(metric: &Metric, data: &SeriesData<'_>, origin: Timestamp) -> Option<Self> {
        let point = |at_ms: u64, mean_value: f64, count: u32| Self {
            count: f64::from(count),
            mean_time: (at_ms as f64 - origin.0 as f64) / 1_000.0,
            mean_value,
            time_squares: 0.0,
            products: 0.0,
        };
        let hours = data.hours.iter().map(|hour| {
            point(hour.first_at.0.midpoint(hour.last_at.0), hourly_mean(metric, hour), hour.count)
        });
        let raw = data.times.iter().zip(data.values);
        hours
            .chain(raw.map(|(at, value)| point(at.0, metric.to_f64(*value), 1)))
            .reduce(Self::merged)
    }

    /// Uses the pairwise update of Chan, Golub and LeVeque, "Updating Formulae and a Pairwise
    /// Algorithm for Computing Sample Variances" (1979), which stays accurate for large values.
    fn merged(self, other: Self) -> Self {
        let count = self.count + other.count;
        let share = other.count / count;
        let (time, value) = (other.mean_time - self.mean_time, other.mean_value - self.mean_value);
        Self {
            count,
            mean_time: self.mean_time + time * share,
            mean_value: self.mean_value + value * share,
            time_squares: self.time_squares + other.time_squares + time * time * self.count * share,
            products: self.products + other.products + time * value * self.count * share,
        }
    }
}

fn hourly_mean(metric: &Metric, hour: &HourSummary) -> f64 {
    metric.to_f64(hour.sum) / f64::from(hour.count)
}

/// Approximates the samples of an hour: one each at the extremes, the highest 1 % at the 99th
/// percentile, and the rest at the mean.
fn distribution(metric: &Metric, hour: &HourSummary) -> [(f64, u32); 4] {
    let inner = hour.count.saturating_sub(2);
    let high = inner.div_ceil(100);
    [
        (metric.to_f64(hour.min), u32::from(hour.count > 1)),
        (hourly_mean(metric, hour), inner - high),
        (metric.to_f64(hour.p99), high),
        (metric.to_f64(hour.max), 1),
    ]
}

/// Returns a percentile (0 to 100) of values that each occur the given number of times. Like
/// Prometheus, it interpolates between ranks: definition 7 of Hyndman and Fan, "Sample Quantiles in
/// Statistical Packages" (1996).
pub(super) fn weighted_percentile(mut values: Vec<(f64, u32)>, percentile: f64) -> Option<f64> {
    values.sort_unstable_by(|a, b| a.0.total_cmp(&b.0));
    let count: f64 = values.iter().map(|(_, weight)| f64::from(*weight)).sum();
    let value_at = |rank: f64| {
        let mut seen = 0.0;
        values.iter().find_map(|&(value, weight)| {
            seen += f64::from(weight);
            (seen > rank).then_some(value)
        })
    };
    let rank = percentile / 100.0 * (count - 1.0);
    let (low, high) = (value_at(rank.floor())?, value_at(rank.ceil())?);
    Some(low + (high - low) * rank.fract())
}
