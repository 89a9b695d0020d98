//! Tests of queries on a real store.

use std::sync::LazyLock;

use novacron_protocol::encoding::codec;
use novacron_protocol::metrics::query::{LabelMatcher, WindowFunction};
use novacron_protocol::wire::telemetry::{Batch, MISSING, Metric, MetricKind, Tier};
use novacron_protocol::{ByteCount, MemberId, UtcTime};
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::store::StoreOptions;

const DAY_S: u64 = 86_400;
const FUNCTIONS: [WindowFunction; 9] = {
    use WindowFunction::{Count, Last, Max, Mean, Min, Percentile, Rate, Slope, Sum};
    [Last, Mean, Min, Max, Sum, Count, Rate, Slope, Percentile]
};
const AGGREGATIONS: [Aggregation; 6] = {
    use Aggregation::{Count, Max, Mean, Min, Percentile, Sum};
    [Sum, Mean, Min, Max, Count, Percentile]
};
static VMS: LazyLock<Vec<VmId>> = LazyLock::new(|| {
    (0..100).map(|vm| format!("00000000-0000-0000-0000-{vm:012}").parse().unwrap()).collect()
});

/// Returns the time `seconds` after a midnight.
fn at(seconds: u64) -> Timestamp {
    Timestamp((20_000 * DAY_S + seconds) * 1_000)
}

fn range(start_s: u64, end_s: u64, step_s: Option<u64>) -> QueryRange {
    QueryRange {
        start: UtcTime(at(start_s)),
        end: UtcTime(at(end_s)),
        step_ms: step_s.map(|it| it * 1_000),
    }
}

fn source(number: usize) -> Peer {
    Peer::Member(MemberId(number as u64 + 1))
}

fn labels_of(host: Peer, vm: usize) -> SeriesLabels {
    let pairs =
        [("host", host.to_string()), ("vm", vm.to_string()), ("project", (vm % 2).to_string())];
    pairs.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

fn labeler(host: Peer, key: &SeriesKey) -> Option<SeriesLabels> {
    Some(labels_of(host, VMS.iter().position(|vm| key.vm == Some(*vm))?))
}

struct History {
    store: Store,
    dir: tempfile::TempDir,
}

impl History {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { block_rows: 64, ..StoreOptions::default() };
        Self { store: Store::open(dir.path(), options).unwrap(), dir }
    }

    /// Stores rows of the metric `m`: a time in seconds, and one value in tenths per VM.
    fn append(&self, host: usize, rows: impl IntoIterator<Item = (u64, Vec<i64>)>) {
        let (times, values): (Vec<u64>, Vec<Vec<i64>>) = rows.into_iter().unzip();
        let metric = Metric::new("m", &[], MetricKind::Counter, 1).unwrap();
        let layout = VMS[..values[0].len()]
            .iter()
            .map(|vm| SeriesKey { metric: metric.clone(), vm: Some(*vm) });
        let after = at(times[0] - 1);
        let batch = Batch::new(
            layout.collect(),
            after,
            times.into_iter().map(at).collect(),
            values.concat(),
        );
        self.store.append(source(host), Tier::Raw, &batch.unwrap()).unwrap();
    }

    /// Evaluates the sources in pairs and passes the parts through their encoding, as members do.
    fn run(&self, query: SeriesQuery, range: QueryRange) -> Result<QueryResult, QueryError> {
        let plan = QueryPlan::new(query, range)?;
        let mut parts = Vec::new();
        for sources in self.store.sources().chunks(2) {
            let part = plan.evaluate(&self.store, sources, &labeler, &AtomicBool::new(false))?;
            parts.push(codec::decode(&codec::encode(&part).unwrap(), usize::MAX).unwrap());
        }
        plan.merge(parts)
    }

    fn apply(&self, function: WindowFunction, range: QueryRange) -> QueryResult {
        self.run(SeriesQuery::new("m", function), range).unwrap()
    }
}

#[track_caller]
fn assert_close(actual: &[Option<f64>], expected: &[Option<f64>], context: impl std::fmt::Debug) {
    let is_close = actual
        .iter()
        .zip(expected)
        .all(|(a, b)| a.zip(*b).map_or(a == b, |(a, b)| (a - b).abs() < 1e-6));
    assert!(is_close && actual.len() == expected.len(), "{context:?}: {actual:?} != {expected:?}");
}

#[derive(Clone, Copy)]
struct ModelSample {
    host: usize,
    time: f64,
    value: f64,
}

/// Computes a function or aggregation that ignores time, by name.
fn model_statistic(name: &str, mut values: Vec<f64>, percentile: f64) -> Option<f64> {
    let (last, count) = (*values.last()?, values.len() as f64);
    values.sort_by(f64::total_cmp);
    let rank = (count - 1.0) * percentile / 100.0;
    Some(match name {
        "last" => last,
        "min" => values[0],
        "max" => values[values.len() - 1],
        "sum" => values.iter().sum(),
        "mean" => values.iter().sum::<f64>() / count,
        "count" => count,
        _ => {
            values[rank as usize] * (1.0 - rank.fract())
                + values[rank.ceil() as usize] * rank.fract()
        }
    })
}

fn model_function(
    function: WindowFunction,
    samples: &[ModelSample],
    percentile: f64,
) -> Option<f64> {
    let span = samples.last()?.time - samples[0].time;
    let sum = |term: fn(&ModelSample) -> f64| samples.iter().map(term).sum::<f64>();
    match function {
        WindowFunction::Slope => {
            let (n, x, y) = (samples.len() as f64, sum(|it| it.time), sum(|it| it.value));
            let (xy, xx) = (sum(|it| it.time * it.value), sum(|it| it.time * it.time));
            (span > 0.0).then_some((n * xy - x * y) / (n * xx - x * x))
        }
        WindowFunction::Rate => {
            let (mut increase, mut seconds) = (0.0, 0.0);
            for (index, new) in samples.iter().enumerate() {
                if let Some(old) = samples[..index].iter().rfind(|old| old.host == new.host) {
                    increase +=
                        if new.value < old.value { new.value } else { new.value - old.value };
                    seconds += new.time - old.time;
                }
            }
            (seconds > 0.0).then_some(increase / span.min(seconds))
        }
        _ => model_statistic(
            &function.to_string(),
            samples.iter().map(|it| it.value).collect(),
            percentile,
        ),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// In each row, each of four VMs has a value on one of three hosts. Host 3 stands for a gap.
    #[test]
    fn results_equal_a_brute_force_model(
        rows in prop::collection::vec(prop::array::uniform4((0..4_usize, 0..500_i64)), 1..90),
        (start, step, window) in (0..20_u64, 3..30_u64, 1..40_u64),
        percentile in 0.0..=100.0_f64,
        aggregation in select(AGGREGATIONS.to_vec()),
        group in select(vec!["vm", "project", "host"]),
    ) {
        let history = History::new();
        let mut model = BTreeMap::<String, BTreeMap<usize, Vec<ModelSample>>>::new();
        for (time, row) in (1..).zip(&rows) {
            for host in 0..3 {
                let values = row.map(|(on, value)| if on == host { value } else { MISSING });
                history.append(host, [(time, values.to_vec())]);
            }
            if time == 50 {
                history.store.compact().unwrap();
            }
            for (vm, &(host, value)) in row.iter().enumerate().skip(1).filter(|it| it.1.0 < 3) {
                let series = model.entry(labels_of(source(host), vm)[group].clone()).or_default();
                let sample = ModelSample { host, time: time as f64, value: value as f64 / 10.0 };
                series.entry(vm).or_default().push(sample);
            }
        }
        for function in FUNCTIONS {
            let query = SeriesQuery {
                matchers: vec!["vm!=0".parse().unwrap()],
                window_ms: Some(window * 1_000),
                percentile: Some(percentile),
                aggregate: Some(aggregation),
                group_by: vec![group.to_owned()],
                ..SeriesQuery::new("m", function)
            };
            let result = history.run(query, range(start, 100, Some(step))).unwrap();
            let mut actual = result.series.iter();
            for (name, series) in &model {
                let point = |end: f64| {
                    let values = series.values().cloned().filter_map(|mut samples| {
                        samples.retain(|it| it.time > end - window as f64 && it.time <= end);
                        model_function(function, &samples, percentile)
                    });
                    model_statistic(&aggregation.to_string(), values.collect(), percentile)
                };
                let ends = (start..=100).step_by(step as usize);
                let expected: Vec<_> = ends.map(|end| point(end as f64)).collect();
                if expected.iter().any(Option::is_some) {
                    let found = actual.next().unwrap();
                    assert_eq!(&found.labels[group], name);
                    assert_close(&found.values, &expected, function);
                }
            }
            assert_eq!(actual.next(), None);
        }
    }
}

#[test]
fn rate_is_steady_across_a_restart_a_migration_and_the_ends_of_a_series() {
    let history = History::new();
    history.append(2, [(10, 500), (20, 600), (30, 100), (40, 200)].map(|(at, it)| (at, vec![it])));
    history.append(0, [(50, 90_000), (60, 90_100)].map(|(at, it)| (at, vec![it])));
    let query =
        SeriesQuery { window_ms: Some(40_000), ..SeriesQuery::new("m", WindowFunction::Rate) };
    let result = history.run(query, range(10, 90, Some(10))).unwrap();
    let values = [vec![None], vec![Some(1.0); 7], vec![None]].concat();
    assert_eq!(result.series, [ResultSeries { labels: labels_of(source(0), 0), values }]);
}

#[test]
fn top_ranks_by_the_mean_and_does_not_count_gaps_as_zero() {
    let history = History::new();
    history.append(0, [(1, vec![0, 60, MISSING]), (2, vec![100, 60, 70])]);
    let query = SeriesQuery { top: Some(2), ..SeriesQuery::new("m", WindowFunction::Last) };
    let result = history.run(query, range(1, 2, Some(1))).unwrap();
    let vms: Vec<&str> = result.series.iter().map(|it| it.labels["vm"].as_str()).collect();
    assert_eq!(vms, ["2", "1"]);
}

#[test]
fn windows_a_week_apart_contain_only_their_own_samples() {
    let history = History::new();
    history.append(0, (1..=15_u64).map(|day| (day * DAY_S, vec![day as i64 * 10])));
    let query = SeriesQuery {
        window_ms: Some(2_000 * DAY_S),
        ..SeriesQuery::new("m", WindowFunction::Sum)
    };
    let result = history.run(query, range(DAY_S, 15 * DAY_S, Some(7 * DAY_S))).unwrap();
    assert_eq!(result.series[0].values, [Some(1.0), Some(15.0), Some(29.0)]);
}

#[test]
fn roll_ups_of_a_steady_counter_give_the_results_of_its_raw_samples() {
    let history = History::new();
    history.append(0, (1..144_u64).map(|row| (row * 1_200, vec![row as i64 * 700])));
    let all = range(0, 2 * DAY_S, None);
    let before = FUNCTIONS.map(|function| history.apply(function, all));
    history.store.compact().unwrap();
    // Only the first of the two days expires.
    while history.store.maintain(at(8 * DAY_S + 3_600), ByteCount::ZERO).unwrap() {}
    for (function, raw) in FUNCTIONS.into_iter().zip(before) {
        let mixed = history.apply(function, all);
        assert!(mixed.approximate && !raw.approximate);
        assert_close(&mixed.series[0].values, &raw.series[0].values, function);
    }
}

#[test]
fn large_queries_name_their_limit_and_only_selected_series_count() {
    let history = History::new();
    history.append(0, [(1, vec![1; 100])]);
    let mut query = SeriesQuery::new("m", WindowFunction::Last);
    for (end, limit) in [(11_000, QueryLimit::Points), (10_999, QueryLimit::Cells)] {
        assert_eq!(
            history.run(query.clone(), range(0, end, Some(1))),
            Err(QueryError::Limit(limit))
        );
    }
    query.matchers.push(LabelMatcher::is("vm", 7));
    assert_eq!(history.run(query, range(0, 10_999, Some(1))).unwrap().series.len(), 1);
}

#[test]
fn overlapping_percentile_windows_are_bounded() {
    let history = History::new();
    history.append(0, (1..=500).map(|time| (time, vec![1])));
    let query = SeriesQuery {
        window_ms: Some(1_000 * DAY_S),
        ..SeriesQuery::new("m", WindowFunction::Percentile)
    };
    let result = history.run(query, range(0, 10_000, Some(1)));
    assert_eq!(result, Err(QueryError::Limit(QueryLimit::PercentileValues)));
}

#[test]
fn a_cancelled_query_stops() {
    let history = History::new();
    history.append(0, [(1, vec![1])]);
    let plan = QueryPlan::new(SeriesQuery::new("m", WindowFunction::Last), range(0, 1, None));
    let result =
        plan.unwrap().evaluate(&history.store, &[source(0)], &labeler, &AtomicBool::new(true));
    assert_eq!(result.unwrap_err(), QueryError::Cancelled);
}

#[test]
fn a_damaged_block_makes_the_result_partial_and_spares_other_sources() {
    let history = History::new();
    history.append(0, [(1, vec![10])]);
    history.append(1, [(1, vec![MISSING, 20])]);
    history.store.compact().unwrap();
    for file in std::fs::read_dir(history.dir.path().join("v1/member-1")).unwrap() {
        std::fs::write(file.unwrap().path(), "damaged").unwrap();
    }
    let result = history.apply(WindowFunction::Last, range(0, 1, None));
    assert!(result.partial && result.warnings.len() == 1);
    let intact = ResultSeries { labels: labels_of(source(1), 1), values: vec![Some(2.0)] };
    assert_eq!(result.series, [intact]);
}
