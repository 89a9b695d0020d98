//! Converts raw readings to samples in which missing values are gaps and counters never jump.

mod readings;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use novacron_protocol::wire::telemetry::{
    LAYOUT_SERIES_MAX, MISSING, Metric, MetricKind, SeriesKey, catalog,
};

pub use readings::{DiskCounters, NicCounters, Readings, VmCounters};
use readings::{RawValue, ReadingKey};

/// Number of rows after which an absent series is forgotten. If it returns, it counts from 0.
const ABSENT_ROWS_MAX: u64 = 360;
/// Maximum samples in a row. It leaves room for the metrics that the sender adds.
const ROW_SAMPLES_MAX: usize = LAYOUT_SERIES_MAX - 16;

/// Keeps the key and counter state of each series between rows.
#[derive(Debug, Default)]
pub struct SeriesTracker {
    series: BTreeMap<ReadingKey, TrackedSeries>,
    rows: u64,
}

#[derive(Debug)]
struct TrackedSeries {
    key: SeriesKey,
    counter: CounterTracker,
    last_row: u64,
}

impl SeriesTracker {
    /// Passes the samples of one row to `emit`, scaled by each metric's decimals. Leaves out
    /// repeated series, invalid labels, and values that are not finite or out of range.
    ///
    /// Returns the number of samples at the end that did not fit in the row.
    pub fn handle_row(
        &mut self,
        row: impl IntoIterator<Item = Readings>,
        mut emit: impl FnMut(SeriesKey, i64),
    ) -> usize {
        self.rows += 1;
        let mut samples: usize = 0;
        for readings in row {
            for (key, raw) in readings.values {
                if let Some((key, value)) = self.sample(key, readings.run, raw) {
                    samples += 1;
                    if samples <= ROW_SAMPLES_MAX {
                        emit(key, value);
                    }
                }
            }
        }
        self.series.retain(|_, series| self.rows - series.last_row < ABSENT_ROWS_MAX);
        samples.saturating_sub(ROW_SAMPLES_MAX)
    }

    fn sample(&mut self, key: ReadingKey, run: u64, raw: RawValue) -> Option<(SeriesKey, i64)> {
        let series = match self.series.entry(key) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let key = series_key(new.key(), raw)?;
                new.insert(TrackedSeries { key, counter: CounterTracker::default(), last_row: 0 })
            }
        };
        if std::mem::replace(&mut series.last_row, self.rows) == self.rows {
            return None;
        }
        let metric = &series.key.metric;
        let value = match raw {
            RawValue::Gauge(value) => metric.quantize(value),
            RawValue::Counter { count, per_unit } => {
                // Scaling the total instead of each increase keeps rounding errors from adding up.
                let scaled =
                    series.counter.advance(run, count)? * 10_u128.pow(metric.decimals.into());
                i64::try_from(scaled.checked_div(per_unit.into())?).ok()?
            }
        };
        (value != MISSING).then(|| (series.key.clone(), value))
    }
}

fn series_key(key: &ReadingKey, raw: RawValue) -> Option<SeriesKey> {
    let entry = catalog::find(key.name).filter(|entry| entry.labels.len() == key.labels.len());
    debug_assert!(entry.is_some(), "{key:?} does not match the metric catalog");
    let entry = entry?;
    let values = key.labels.iter().map(String::as_str);
    let labels: Vec<(&str, &str)> = entry.labels.iter().copied().zip(values).collect();
    let kind = match raw {
        RawValue::Gauge(_) => MetricKind::Gauge,
        RawValue::Counter { .. } => MetricKind::Counter,
    };
    let metric = Metric::new(key.name, &labels, kind, entry.decimals).ok()?;
    Some(SeriesKey { metric, vm: key.vm })
}

/// Sums the increases of a raw counter within each run, starting at 0.
#[derive(Debug, Default)]
struct CounterTracker {
    /// The run and count of the previous reading.
    baseline: Option<(u64, u64)>,
    total: u128,
}

impl CounterTracker {
    /// Returns the new total, or `None` if the count decreased within a run. That is a reset or a
    /// wrong reading, and the latter would cause a spike if it became the baseline.
    fn advance(&mut self, run: u64, count: u64) -> Option<u128> {
        if let Some((_, before)) = self.baseline.take().filter(|(last_run, _)| *last_run == run) {
            self.total += u128::from(count.checked_sub(before)?);
        }
        self.baseline = Some((run, count));
        Some(self.total)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use novacron_protocol::Timestamp;

    use super::*;
    use crate::vm::testing::vm_id;

    fn values(tracker: &mut SeriesTracker, readings: Readings) -> Vec<i64> {
        let mut values = Vec::new();
        tracker.handle_row([readings], |_, value| values.push(value));
        values
    }

    fn of_vm(counters: &VmCounters) -> Readings {
        Readings::of_vm(vm_id(1), counters, Timestamp(100_000), Duration::from_secs(10))
    }

    /// Returns the samples, in milliseconds, for readings of (run, CPU time in microseconds).
    fn cpu_samples<const N: usize>(readings: [(u64, Option<u64>); N]) -> [Option<i64>; N] {
        let mut tracker = SeriesTracker::default();
        readings.map(|(run, time_us)| {
            let cpu_time_ns = time_us.map(|time_us| time_us * 1000);
            let counters = VmCounters { run, cpu_time_ns, ..VmCounters::default() };
            values(&mut tracker, of_vm(&counters)).pop()
        })
    }

    #[test]
    fn omitted_counter_is_a_gap_and_keeps_its_baseline() {
        let samples = cpu_samples([(1, Some(900_000)), (1, None), (1, Some(920_000))]);
        assert_eq!(samples, [Some(0), None, Some(20)]);
    }

    #[test]
    fn new_run_continues_the_total_without_a_jump() {
        let readings = [(1, 0), (1, 5), (2, 900), (2, 901), (3, 1), (3, 3)];
        let samples = cpu_samples(readings.map(|(run, ms)| (run, Some(ms * 1000))));
        assert_eq!(samples, [0, 5, 5, 6, 6, 8].map(Some));
    }

    #[test]
    fn false_zero_causes_no_spike() {
        let samples = cpu_samples([900, 0, 902, 903].map(|ms| (1, Some(ms * 1000))));
        assert_eq!(samples, [Some(0), None, Some(0), Some(1)]);
    }

    #[test]
    fn increases_below_the_resolution_add_up() {
        let samples = cpu_samples([0, 400, 800, 1200].map(|us| (1, Some(us))));
        assert_eq!(samples, [0, 0, 0, 1].map(Some));
    }

    #[test]
    fn stale_guest_memory_is_a_gap() {
        for (at, expected) in [(Some(70_000), Some(7)), (Some(69_000), None), (None, None)] {
            let counters = VmCounters {
                memory_used_bytes: Some(7),
                memory_reported_at: at.map(Timestamp),
                ..VmCounters::default()
            };
            assert_eq!(values(&mut SeriesTracker::default(), of_vm(&counters)).pop(), expected);
        }
    }

    #[test]
    fn bad_readings_do_not_affect_the_rest_of_the_row() {
        let (mut readings, long) = (Readings::default(), "x".repeat(1000));
        for (sensor, value) in [
            ("a", f64::NAN),
            ("b", f64::INFINITY),
            ("c", 1e300),
            (long.as_str(), 1.0),
            ("d", 41.5),
            ("d", 2.0),
        ] {
            readings.gauge("novacron_host_temperature_celsius", &[sensor], value);
        }
        assert_eq!(values(&mut SeriesTracker::default(), readings), [415]);
    }

    #[test]
    fn oversized_row_loses_only_its_last_samples() {
        let (mut readings, mut last) = (Readings::default(), 0);
        for n in 1..=ROW_SAMPLES_MAX + 2 {
            readings.gauge("novacron_host_pool_size_bytes", &[&n.to_string()], n as f64);
        }
        assert_eq!(SeriesTracker::default().handle_row([readings], |_, value| last = value), 2);
        assert_eq!(last, ROW_SAMPLES_MAX as i64);
    }

    #[test]
    fn series_of_a_departed_vm_are_forgotten() {
        let mut tracker = SeriesTracker::default();
        values(&mut tracker, of_vm(&VmCounters { cpus: Some(1), ..VmCounters::default() }));
        for _ in 0..ABSENT_ROWS_MAX {
            assert_eq!(tracker.series.len(), 1);
            values(&mut tracker, Readings::default());
        }
        assert!(tracker.series.is_empty());
    }
}
