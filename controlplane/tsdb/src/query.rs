//! Query evaluation across several stores.
//!
//! Each store reduces its sources to a [`PartialResult`] with [`QueryPlan::evaluate`]. One member
//! then calls [`QueryPlan::merge`] on all parts. Aggregation waits until then, because a migrated
//! VM has samples in several sources.

mod aggregate;
mod limits;
#[cfg(test)]
mod tests;
mod window;

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::atomic::{AtomicBool, Ordering};

use bincode::{Decode, Encode};
use novacron_protocol::metrics::query::{
    Aggregation, QUERY_WINDOW_MS_DEFAULT, QueryRange, QueryResult, ResultSeries, SeriesLabels,
    SeriesQuery,
};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{SeriesKey, TimeSpan};
use novacron_protocol::{Timestamp, VmId};

pub use self::limits::{QueryError, QueryLimit};
use self::window::WindowState;
use crate::store::{SeriesData, Store};

const PERCENTILE_DEFAULT: f64 = 95.0;
/// Windows at least this far apart are scanned separately, which skips the blocks between them.
const SEPARATE_SCAN_GAP_MS: u64 = 86_400_000;

/// Returns the labels of a series, or `None` if the caller may not see it.
pub type Labeler<'a> = &'a dyn Fn(Peer, &SeriesKey) -> Option<SeriesLabels>;

/// A validated query and the times of its points.
#[derive(Debug, Clone)]
pub struct QueryPlan {
    query: SeriesQuery,
    times_ms: Vec<u64>,
    window_ms: u64,
}

/// The result of a query for some of the sources.
#[derive(Debug, Default, Encode, Decode)]
pub struct PartialResult {
    series: BTreeMap<SeriesId, PartialSeries>,
    approximate: bool,
    read_error: Option<String>,
    scanned_samples: u64,
    /// Samples in all windows. Overlapping windows count a sample several times.
    window_samples: u64,
    percentile_values: u64,
}

/// Identifies a series across stores, whose members may briefly disagree about a VM's name.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
struct SeriesId {
    subject: SeriesSubject,
    metric_labels: Vec<(String, String)>,
    /// The host and site, if the query groups by them.
    location: Vec<Option<String>>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
enum SeriesSubject {
    Source(Peer),
    Vm(VmId),
}

#[derive(Debug, Default, Encode, Decode)]
struct PartialSeries {
    /// The labels from the source with the newest sample.
    labels: SeriesLabels,
    newest_ms: u64,
    /// One entry per point.
    windows: Vec<Option<WindowState>>,
}

impl PartialSeries {
    fn add(&mut self, point: usize, state: WindowState) {
        match self.windows.get_mut(point) {
            Some(Some(known)) => known.merge(state),
            Some(empty) => *empty = Some(state),
            None => {}
        }
    }
}

impl PartialResult {
    /// Describes the first source that could not be read, if any. The text may name local files.
    pub fn read_error(&self) -> Option<&str> {
        self.read_error.as_deref()
    }
}

impl QueryPlan {
    /// Validates a query.
    ///
    /// # Errors
    /// If a field is invalid or the range has too many points.
    pub fn new(mut query: SeriesQuery, range: QueryRange) -> Result<Self, QueryError> {
        query.check()?;
        range.check()?;
        let (start, end) = (range.start.0.0, range.end.0.0);
        let times_ms = match range.step_ms {
            Some(step) => {
                let points = ((end - start) / step).saturating_add(1);
                QueryLimit::Points.check(points)?;
                (0..points).map(|point| start + point * step).collect()
            }
            None => vec![end],
        };
        if !query.group_by.is_empty() {
            query.aggregate = query.aggregate.or(Some(Aggregation::Sum));
        }
        let range_ms = if start < end { end - start } else { QUERY_WINDOW_MS_DEFAULT };
        let window_ms = query.window_ms.or(range.step_ms).unwrap_or(range_ms);
        Ok(Self { query, times_ms, window_ms })
    }

    /// Evaluates the query for `sources`. A source that cannot be read is reported in
    /// [`PartialResult::read_error`] and does not affect the others.
    ///
    /// # Errors
    /// If the query exceeds a [`QueryLimit`], or `cancelled` is set.
    pub fn evaluate(
        &self,
        store: &Store,
        sources: &[Peer],
        labels: Labeler<'_>,
        cancelled: &AtomicBool,
    ) -> Result<PartialResult, QueryError> {
        let mut part = PartialResult::default();
        let scans = self.scans();
        for &source in sources {
            let selected = |key: &SeriesKey| {
                labels(source, key)
                    .filter(|all| self.query.matchers.iter().all(|it| it.matches(all)))
            };
            for points in &scans {
                check_cancelled(cancelled)?;
                let span = TimeSpan {
                    after: self.window(points.start).after,
                    ..self.window(points.end - 1)
                };
                let mut outcome = Ok(());
                let mut visit = |key: &SeriesKey, data: SeriesData<'_>| {
                    if let Some(labels) = selected(key) {
                        outcome = check_cancelled(cancelled).and_then(|()| {
                            self.add_series(&mut part, source, key, labels, &data, points.clone())
                        });
                    }
                    if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
                };
                let select = |key: &SeriesKey| selected(key).is_some();
                let read = store.scan(source, &self.query.metric, span, &select, &mut visit);
                outcome?;
                if let Err(error) = read {
                    part.read_error.get_or_insert_with(|| format!("{source}: {error}"));
                }
            }
        }
        Ok(part)
    }

    /// Combines the results of disjoint sets of sources, then aggregates and ranks the series.
    ///
    /// # Errors
    /// If the parts together exceed a [`QueryLimit`].
    pub fn merge(&self, parts: Vec<PartialResult>) -> Result<QueryResult, QueryError> {
        let values = parts.iter().map(|part| part.percentile_values).fold(0, u64::saturating_add);
        QueryLimit::PercentileValues.check(values)?;
        let approximate = parts.iter().any(|part| part.approximate);
        let partial = parts.iter().any(|part| part.read_error.is_some());
        let mut all = BTreeMap::new();
        for (id, piece) in parts.into_iter().flat_map(|part| part.series) {
            let series = self.entry(&mut all, id, piece.labels, piece.newest_ms)?;
            for (point, state) in piece.windows.into_iter().enumerate() {
                if let Some(state) = state {
                    series.add(point, state);
                }
            }
        }
        let percentile = self.query.percentile.unwrap_or(PERCENTILE_DEFAULT);
        let finish = |series: PartialSeries| ResultSeries {
            labels: series.labels,
            values: series.windows.into_iter().map(|state| state?.finish(percentile)).collect(),
        };
        let mut series: Vec<ResultSeries> = all.into_values().map(finish).collect();
        series.retain(|series| series.values.iter().any(Option::is_some));
        series.sort_by(|a, b| a.labels.cmp(&b.labels));
        if let Some(aggregation) = self.query.aggregate {
            series = aggregate::by_labels(&series, aggregation, percentile);
        }
        if let Some(count) = self.query.top {
            series = aggregate::top(series, count as usize);
        }
        let warning = "a member could not read some stored samples; see its log";
        let warnings = partial.then(|| warning.to_owned()).into_iter().collect();
        Ok(QueryResult { times_ms: self.times_ms.clone(), series, partial, approximate, warnings })
    }

    fn window(&self, point: usize) -> TimeSpan {
        let end = self.times_ms[point];
        TimeSpan { after: Timestamp(end.saturating_sub(self.window_ms)), through: Timestamp(end) }
    }

    /// Splits the points into the ranges that share one scan of the store.
    fn scans(&self) -> Vec<Range<usize>> {
        let points = self.times_ms.len();
        let step_ms = self.times_ms.get(1).map_or(0, |second| second - self.times_ms[0]);
        let is_sparse = step_ms.saturating_sub(self.window_ms) >= SEPARATE_SCAN_GAP_MS;
        let len = if is_sparse { 1 } else { points };
        (0..points).step_by(len).map(|first| first..first + len).collect()
    }

    /// Adds the samples that one source has of one series to the windows of `points`.
    fn add_series(
        &self,
        part: &mut PartialResult,
        source: Peer,
        key: &SeriesKey,
        mut labels: SeriesLabels,
        data: &SeriesData<'_>,
        points: Range<usize>,
    ) -> Result<(), QueryError> {
        let Some(newest) = window::last_time(data) else { return Ok(()) };
        QueryLimit::Samples.charge(&mut part.scanned_samples, window::len(data))?;
        let group_by = &self.query.group_by;
        let location = group_by.iter().filter(|name| matches!(name.as_str(), "host" | "site"));
        let id = SeriesId {
            subject: key.vm.map_or(SeriesSubject::Source(source), SeriesSubject::Vm),
            metric_labels: key.metric.labels.clone(),
            location: location.map(|name| labels.get(name).cloned()).collect(),
        };
        if self.query.aggregate.is_some() {
            labels.retain(|name, value| group_by.contains(name) && !value.is_empty());
        }
        let series = self.entry(&mut part.series, id, labels, newest.0)?;
        for point in points {
            let span = self.window(point);
            let samples = window::slice(data, span);
            QueryLimit::Samples.charge(&mut part.window_samples, window::len(&samples))?;
            part.approximate |= !samples.hours.is_empty();
            if let Some(state) = WindowState::new(self.query.function, &key.metric, &samples, span)
            {
                QueryLimit::PercentileValues
                    .charge(&mut part.percentile_values, state.percentile_values())?;
                series.add(point, state);
            }
        }
        Ok(())
    }

    /// Finds or creates a series, and gives it `labels` unless it has a newer sample.
    fn entry<'a>(
        &self,
        all: &'a mut BTreeMap<SeriesId, PartialSeries>,
        id: SeriesId,
        labels: SeriesLabels,
        newest_ms: u64,
    ) -> Result<&'a mut PartialSeries, QueryError> {
        let count = all.len() as u64 + u64::from(!all.contains_key(&id));
        QueryLimit::Series.check(count)?;
        QueryLimit::Cells.check(count * self.times_ms.len() as u64)?;
        let series = all.entry(id).or_default();
        series.windows.resize_with(self.times_ms.len(), || None);
        // The labels break ties, so that the result does not depend on the order of the sources.
        if (newest_ms, &labels) > (series.newest_ms, &series.labels) {
            (series.newest_ms, series.labels) = (newest_ms, labels);
        }
        Ok(series)
    }
}

fn check_cancelled(cancelled: &AtomicBool) -> Result<(), QueryError> {
    if cancelled.load(Ordering::Relaxed) { Err(QueryError::Cancelled) } else { Ok(()) }
}
