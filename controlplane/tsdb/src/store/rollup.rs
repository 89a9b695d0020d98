//! Hourly summaries. Each statistic is stored as its own series, in a row at the end of the hour.

use std::sync::Arc;

use novacron_protocol::Timestamp;
use novacron_protocol::wire::telemetry::{
    Batch, HOURLY_SERIES_MAX, Layout, MISSING, Metric, STAT_LABEL, SeriesKey, TimeSpan,
};

use super::error::StoreError;
use super::history::History;
use super::table::Table;

pub(super) const HOUR_MS: u64 = 3_600_000;
pub(super) const DAY_MS: u64 = 24 * HOUR_MS;

/// Times are stored as their distance to the end of the hour, which is usually constant.
const STATS: [&str; 10] =
    ["first_at", "last_at", "count", "min", "max", "sum", "p99", "first", "last", "increase"];

/// Statistics of a series over one UTC hour, scaled like its samples.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HourSummary {
    pub first_at: Timestamp,
    pub last_at: Timestamp,
    pub count: u32,
    pub min: i64,
    pub max: i64,
    /// Saturates at `±i64::MAX`.
    pub sum: i64,
    /// The 99th percentile by the nearest-rank method.
    pub p99: i64,
    pub first: i64,
    pub last: i64,
    /// The increase from `first` to `last`, where every decrease counts as a reset to zero.
    pub increase: i64,
}

pub(super) fn hour_end(at: Timestamp) -> Timestamp {
    Timestamp(at.0.div_ceil(HOUR_MS).saturating_mul(HOUR_MS))
}

/// Returns `metric` with its statistic label set to `stat`, or removed.
pub(super) fn with_stat(metric: &Metric, stat: Option<&str>) -> Arc<Metric> {
    let mut metric = metric.clone();
    metric.labels.retain(|(name, _)| name != STAT_LABEL);
    metric.labels.extend(stat.map(|stat| (STAT_LABEL.to_owned(), stat.to_owned())));
    metric.labels.sort();
    Arc::new(metric)
}

/// Appends the summaries of `raw`, which spans at most a day, to `hourly` and makes them durable.
/// Returns the number of samples whose series did not fit into an hourly row.
pub(super) fn roll_up(mut raw: Table, hourly: &mut History) -> Result<u64, StoreError> {
    let mut hours: Vec<Timestamp> = raw.times.iter().copied().map(hour_end).collect();
    hours.dedup();
    let mut columns: Vec<(SeriesKey, Vec<i64>)> = Vec::new();
    let (raw_layout, mut dropped) = (raw.layout.clone(), 0);
    for keys in raw_layout.chunk_by(|a, b| a.metric == b.metric) {
        let metrics = STATS.map(|stat| with_stat(&keys[0].metric, Some(stat)));
        for key in keys {
            let (times, values) = raw.samples(key)?;
            if times.is_empty() || columns.len() >= HOURLY_SERIES_MAX {
                dropped += times.len() as u64;
                continue;
            }
            let rows: Vec<_> = hours.iter().map(|end| summarize(*end, &times, &values)).collect();
            for (stat, metric) in metrics.iter().enumerate() {
                let key = SeriesKey { metric: metric.clone(), vm: key.vm };
                columns.push((key, rows.iter().map(|row| row[stat]).collect()));
            }
        }
    }
    columns.sort_by(|a, b| a.0.cmp(&b.0));
    let layout: Layout = columns.iter().map(|(key, _)| key.clone()).collect();
    for (row, end) in hours.into_iter().enumerate() {
        let values = columns.iter().map(|(_, column)| column[row]).collect();
        hourly.append(&Batch::new(
            layout.clone(),
            Timestamp(end.0 - HOUR_MS),
            vec![end],
            values,
        )?)?;
    }
    hourly.flush()?;
    Ok(dropped)
}

/// Computes the [`STATS`] of the hour that ends at `end`.
fn summarize(end: Timestamp, times: &[Timestamp], values: &[i64]) -> [i64; STATS.len()] {
    let rows = TimeSpan { after: Timestamp(end.0 - HOUR_MS), through: end }.positions(times);
    let (times, values) = (&times[rows.clone()], &values[rows]);
    let Some(last) = values.len().checked_sub(1) else { return [MISSING; STATS.len()] };
    let mut sorted = values.to_vec();
    sorted.sort_unstable();
    let steps = values
        .windows(2)
        .map(|pair| if pair[1] < pair[0] { pair[1] } else { pair[1].saturating_sub(pair[0]) });
    [
        (end.0 - times[0].0) as i64,
        (end.0 - times[last].0) as i64,
        values.len() as i64,
        sorted[0],
        sorted[last],
        saturating_sum(values.iter().copied()),
        sorted[(values.len() * 99).div_ceil(100) - 1],
        values[0],
        values[last],
        saturating_sum(steps),
    ]
}

fn saturating_sum(values: impl Iterator<Item = i64>) -> i64 {
    let limit = i128::from(i64::MAX);
    values.map(i128::from).sum::<i128>().clamp(-limit, limit) as i64
}

/// Returns the keys of the raw series that `hourly` summarizes.
pub(super) fn summarized_keys(hourly: &Table) -> impl Iterator<Item = SeriesKey> {
    hourly
        .layout
        .iter()
        .filter(|key| {
            key.metric.labels.iter().any(|(name, stat)| name == STAT_LABEL && stat == "count")
        })
        .map(|key| SeriesKey { metric: with_stat(&key.metric, None), vm: key.vm })
}

/// Reads the summaries of the raw series `key`, oldest first.
pub(super) fn summaries(
    hourly: &mut Table,
    key: &SeriesKey,
) -> Result<Vec<HourSummary>, StoreError> {
    if hourly.times.is_empty() {
        return Ok(Vec::new());
    }
    let mut columns = Vec::new();
    for stat in STATS {
        columns.push(
            hourly.column(&SeriesKey { metric: with_stat(&key.metric, Some(stat)), vm: key.vm })?,
        );
    }
    let hours = hourly.times.iter().enumerate().filter_map(|(row, end)| {
        let stats: [i64; STATS.len()] = std::array::from_fn(|stat| columns[stat][row]);
        let [first_at, last_at, count, min, max, sum, p99, first, last, increase] = stats;
        let time = |distance: i64| Timestamp(end.0.saturating_sub(distance as u64));
        let count = u32::try_from(count).ok()?;
        Some(HourSummary {
            first_at: time(first_at),
            last_at: time(last_at),
            count,
            min,
            max,
            sum,
            p99,
            first,
            last,
            increase,
        })
    });
    Ok(hours.collect())
}
