//! Consecutive rows of one source.

use std::collections::BTreeMap;

use super::coverage::TimeSpan;
use super::series::{Layout, MISSING, SampleError, SeriesKey};
use crate::Timestamp;

/// Maximum number of series in a row that a source produces.
pub const LAYOUT_SERIES_MAX: usize = 32_768;
/// Maximum number of series in any batch: ten statistics for each of a day's 65,536 series.
pub const HOURLY_SERIES_MAX: usize = 655_360;
/// Maximum number of values in a batch, including gaps.
pub const BATCH_SAMPLES_MAX: usize = 1 << 20;

/// Times below this bound are exact as `f64`, and rounding them up cannot overflow.
const TIME_END: Timestamp = Timestamp(1 << 53);
const ABSENT_ROWS_MAX: u8 = 30;

/// One or more consecutive rows. Each covers the time since the row before it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    layout: Layout,
    after: Timestamp,
    times: Vec<Timestamp>,
    values: Vec<i64>,
}

impl Batch {
    /// Creates a batch from row-major `values`. The first row covers the time since `after`.
    ///
    /// # Errors
    /// If series or times do not strictly increase, the lengths disagree, or a limit is exceeded.
    pub fn new(
        layout: Layout,
        after: Timestamp,
        times: Vec<Timestamp>,
        values: Vec<i64>,
    ) -> Result<Self, SampleError> {
        if layout.len() > HOURLY_SERIES_MAX || values.len().max(times.len()) > BATCH_SAMPLES_MAX {
            return Err(SampleError::TooLarge);
        }
        if times.is_empty() || values.len() != times.len() * layout.len() {
            return Err(SampleError::Shape);
        }
        if after >= times[0]
            || !times.is_sorted_by(|a, b| a < b)
            || times[times.len() - 1] >= TIME_END
        {
            return Err(SampleError::Times);
        }
        if !layout.is_sorted_by(|a, b| a < b) {
            return Err(SampleError::Layout);
        }
        Ok(Self { layout, after, times, values })
    }

    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Returns the covered time, which ends at the last row.
    pub fn span(&self) -> TimeSpan {
        TimeSpan { after: self.after, through: self.times[self.times.len() - 1] }
    }

    pub fn times(&self) -> &[Timestamp] {
        &self.times
    }

    /// Returns all values, row by row.
    pub fn values(&self) -> &[i64] {
        &self.values
    }

    /// Returns each row's time and its values in the order of the layout.
    pub fn rows(&self) -> impl Iterator<Item = (Timestamp, &[i64])> {
        let width = self.layout.len();
        self.times
            .iter()
            .enumerate()
            .map(move |(row, at)| (*at, &self.values[row * width..][..width]))
    }

    /// Returns the rows whose times lie in `span`, if any. They cover nothing outside `span`.
    pub fn slice(&self, span: TimeSpan) -> Option<Self> {
        let (rows, width) = (span.positions(&self.times), self.layout.len());
        (!rows.is_empty()).then(|| Self {
            layout: self.layout.clone(),
            after: self.after.max(span.after),
            values: self.values[rows.start * width..rows.end * width].to_vec(),
            times: self.times[rows].to_vec(),
        })
    }

    /// Removes the series that `keep` rejects. The layout's `Arc` changes only if there are any.
    pub fn retain_series(&mut self, keep: impl FnMut(&SeriesKey) -> bool) {
        let kept: Vec<bool> = self.layout.iter().map(keep).collect();
        if kept.contains(&false) {
            let keys = self.layout.iter().zip(&kept).filter(|(_, kept)| **kept);
            self.layout = keys.map(|(key, _)| key.clone()).collect();
            let mut flags = kept.iter().cycle();
            self.values.retain(|_| flags.next() == Some(&true));
        }
    }
}

/// Builds one row at a time. An absent series stays in the layout as a gap for 30 rows, so that an
/// occasional failed reading does not change the layout.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BatchBuilder {
    /// Each series' value in the current row, and the number of rows since it was pushed.
    series: BTreeMap<SeriesKey, (i64, u8)>,
    layout: Layout,
}

impl BatchBuilder {
    /// Sets the value of `key` in the current row.
    pub fn push(&mut self, key: SeriesKey, value: i64) {
        self.series.insert(key, (value, 0));
    }

    /// Returns the current row at time `span.through`, and starts the next one.
    ///
    /// # Errors
    /// If `span` is empty, or more than [`LAYOUT_SERIES_MAX`] series were pushed. The row is lost.
    pub fn finish(&mut self, span: TimeSpan) -> Result<Batch, SampleError> {
        let age_max = if self.series.len() > LAYOUT_SERIES_MAX { 0 } else { ABSENT_ROWS_MAX };
        self.series.retain(|_, (_, age)| *age <= age_max);
        if self.series.len() > LAYOUT_SERIES_MAX {
            self.series.clear();
            return Err(SampleError::TooLarge);
        }
        if !self.series.keys().eq(self.layout.iter()) {
            self.layout = self.series.keys().cloned().collect();
        }
        let values = self.series.values_mut().map(|(value, age)| {
            *age += 1;
            std::mem::replace(value, MISSING)
        });
        Batch::new(self.layout.clone(), span.after, vec![span.through], values.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::super::series::{Metric, MetricKind};
    use super::*;

    fn key(name: &str) -> SeriesKey {
        SeriesKey { metric: Metric::new(name, &[], MetricKind::Gauge, 0).unwrap(), vm: None }
    }

    fn batch(
        names: &[&str],
        after: u64,
        times: &[u64],
        values: &[i64],
    ) -> Result<Batch, SampleError> {
        let times = times.iter().copied().map(Timestamp).collect();
        Batch::new(
            names.iter().copied().map(key).collect(),
            Timestamp(after),
            times,
            values.to_vec(),
        )
    }

    const SPAN: TimeSpan = TimeSpan { after: Timestamp(10), through: Timestamp(35) };

    #[test]
    fn malformed_batches_are_rejected() {
        assert_eq!(batch(&["a", "a"], 0, &[1], &[1, 2]), Err(SampleError::Layout));
        assert_eq!(batch(&["a"], 0, &[], &[]), Err(SampleError::Shape));
        assert_eq!(batch(&["a"], 0, &[1], &[1, 2]), Err(SampleError::Shape));
        for times in [[0, 1], [2, 2], [1, u64::MAX]] {
            assert_eq!(batch(&["a"], 0, &times, &[1, 2]), Err(SampleError::Times));
        }
    }

    #[test]
    fn selecting_rows_and_series_keeps_values_aligned() {
        let whole = batch(&["a", "b"], 0, &[10, 20, 30, 40], &[1, 2, 3, 4, 5, 6, 7, 8]).unwrap();
        let mut part = whole.slice(SPAN).unwrap();
        part.retain_series(|key| key.metric.name == "b");
        assert_eq!(Ok(part), batch(&["b"], 10, &[20, 30], &[4, 6]));
    }

    #[test]
    fn absent_series_is_a_gap_until_it_leaves_the_layout() {
        let mut builder = BatchBuilder::default();
        builder.push(key("a"), 7);
        let first = builder.finish(SPAN).unwrap();
        assert_eq!(first.values(), [7]);
        for _ in 0..ABSENT_ROWS_MAX {
            let row = builder.finish(SPAN).unwrap();
            assert_eq!(row.values(), [MISSING]);
            assert!(Layout::ptr_eq(row.layout(), first.layout()));
        }
        assert!(builder.finish(SPAN).unwrap().layout().is_empty());
    }
}
