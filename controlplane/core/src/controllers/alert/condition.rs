//! Translates alert conditions into queries, and checks the results against them.

use std::collections::BTreeMap;

use novacron_protocol::metrics::alert::AlertCondition;
use novacron_protocol::metrics::query::{
    Aggregation, QUERY_WINDOW_MS_DEFAULT, QueryRange, QueryResult, SeriesLabels, SeriesQuery,
    WindowFunction,
};
use novacron_protocol::vm::VmState;
use novacron_protocol::{Millis, Timestamp, UtcTime};

use crate::resources::alert::{FiringAlert, overflow_labels};
use crate::resources::vm::ObservedState;
use crate::state::State;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
const WEEK_MS: u64 = 7 * DAY_MS;
/// Fewest errors that count as a burn rate, so that one error on an idle service does not.
const BURN_ERRORS_MIN: f64 = 10.0;
/// Standard deviation of a normal distribution per unit of its median absolute deviation.
const MAD_SCALE: f64 = 1.4826;

/// For each series with enough data, how it meets the condition, or `None` if it does not.
pub(super) type Findings = BTreeMap<SeriesLabels, Option<String>>;

/// Returns the queries that are needed to evaluate `condition` at time `at`.
pub fn queries(condition: &AlertCondition, at: Timestamp) -> Vec<(SeriesQuery, QueryRange)> {
    use WindowFunction::{Last, Rate, Slope};
    let instant = |query: &SeriesQuery, function: WindowFunction, window_ms: u64| {
        // With `top`, the queries of one condition could select different series.
        let query =
            SeriesQuery { function, window_ms: Some(window_ms), top: None, ..query.clone() };
        (query, QueryRange { start: UtcTime(at), end: UtcTime(at), step_ms: None })
    };
    let window = |query: &SeriesQuery| query.window_ms.unwrap_or(QUERY_WINDOW_MS_DEFAULT);
    let long_window = |query: &SeriesQuery| query.window_ms.unwrap_or(HOUR_MS);
    match condition {
        AlertCondition::Threshold { query, divide_by, .. } => {
            let both = std::iter::once(query).chain(divide_by);
            both.map(|query| instant(query, query.function, window(query))).collect()
        }
        AlertCondition::Absence { query } => {
            let windows = [window(query).saturating_add(DAY_MS), window(query)];
            windows.map(|ms| instant(query, Last, ms)).into()
        }
        AlertCondition::Forecast { query, .. } => {
            [Last, Slope].map(|function| instant(query, function, long_window(query))).into()
        }
        AlertCondition::Deviation { query, .. } => {
            // Earlier weeks are stored as hourly summaries, so only whole hours are comparable.
            let window_ms = long_window(query).next_multiple_of(HOUR_MS);
            let (query, _) = instant(query, query.function, window_ms);
            let end_ms = at.0 / HOUR_MS * HOUR_MS;
            let start_ms = end_ms.checked_sub(4 * WEEK_MS).unwrap_or(end_ms);
            let [start, end] = [start_ms, end_ms].map(|ms| UtcTime(Timestamp(ms)));
            vec![(query, QueryRange { start, end, step_ms: Some(WEEK_MS) })]
        }
        // Beyer et al., "The Site Reliability Workbook", chapter 5: multiwindow alerts.
        AlertCondition::BurnRate { errors, total, .. } => {
            let long = long_window(errors);
            // A rate needs at least two samples.
            let short = (long / 12).max(MINUTE_MS).min(long);
            let all = [(total, long), (errors, long), (total, short), (errors, short)];
            all.map(|(query, ms)| instant(query, Rate, ms)).into()
        }
        AlertCondition::HostUnreachable
        | AlertCondition::RuleFailure
        | AlertCondition::BackupFailed
        | AlertCondition::BackupOverdue
        | AlertCondition::PoolUnhealthy
        | AlertCondition::NotAsDesired
        | AlertCondition::ScheduleFailed => Vec::new(),
    }
}

/// Whether `condition` may fire although some sources could not be read. Missing samples would
/// distort sums, counts and aggregates across hosts, and would look like an absence.
pub(super) fn tolerates_partial_results(condition: &AlertCondition) -> bool {
    let tolerates = |query: &SeriesQuery| {
        let is_aggregated = query.aggregate.is_some() || !query.group_by.is_empty();
        !matches!(query.function, WindowFunction::Sum | WindowFunction::Count)
            && (!is_aggregated || query.group_by.iter().any(|label| label == "host"))
    };
    match condition {
        AlertCondition::Threshold { query, divide_by, .. } => {
            std::iter::once(query).chain(divide_by).all(tolerates)
        }
        AlertCondition::Forecast { query, .. } => tolerates(query),
        _ => false,
    }
}

/// Checks each series against `condition`. `results` are in the order of [`queries`].
pub(super) fn check(
    condition: &AlertCondition,
    results: &[QueryResult],
    firing: &BTreeMap<SeriesLabels, FiringAlert>,
    state: &State,
    at: Timestamp,
) -> Findings {
    let tables: Vec<BTreeMap<SeriesLabels, &[Option<f64>]>> = queries(condition, at)
        .iter()
        .zip(results)
        .map(|((query, _), result)| {
            result.series.iter().map(|it| (identity(query, &it.labels), &it.values[..])).collect()
        })
        .collect();
    let finding = |labels: &SeriesLabels, points: &[Option<f64>]| -> Option<Option<String>> {
        let value_of = |query: usize| *tables.get(query)?.get(labels)?.last()?;
        let value = value_of(0)?;
        Some(match condition {
            AlertCondition::Threshold { query, divide_by, above, below, .. } => {
                let value = if divide_by.is_some() { ratio(value, value_of(1)?)? } else { value };
                let high = above.filter(|limit| value > *limit).map(|limit| ("above", limit));
                let low = below.filter(|limit| value < *limit).map(|limit| ("below", limit));
                let is_share = divide_by.as_ref().is_some_and(|it| unit(it) == unit(query));
                let text = |number: f64| match divide_by {
                    Some(_) if is_share => percent(number),
                    Some(_) => short(number),
                    None => with_unit(query, number),
                };
                high.or(low)
                    .map(|(side, limit)| format!("{} is {side} {}", text(value), text(limit)))
            }
            AlertCondition::Absence { query } => {
                let window = Millis(query.window_ms.unwrap_or(QUERY_WINDOW_MS_DEFAULT));
                // A reconnection delays a new alert, but does not resolve a firing one.
                let is_due = reporting_since(state, labels)
                    .is_some_and(|since| at - since >= window || firing.contains_key(labels));
                (is_due && value_of(1).is_none()).then(|| format!("no samples for {window}"))
            }
            AlertCondition::Forecast { zero_within_ms, .. } => {
                let left_s = if value > 0.0 { ratio(value, -value_of(1)?) } else { Some(0.0) };
                let left_s = left_s.filter(|s| (0.0..=*zero_within_ms as f64 / 1e3).contains(s));
                left_s.map(|s| format!("nothing left in {:.1} h", s / 3600.0))
            }
            AlertCondition::Deviation { query, factor, change_min } => {
                let earlier: Vec<f64> = points.split_last()?.1.iter().flatten().copied().collect();
                let usual = median(earlier.clone())?;
                let spread = median(earlier.iter().map(|it| (it - usual).abs()).collect())?;
                ((value - usual).abs() > change_min.max(factor * MAD_SCALE * spread)).then(|| {
                    let [value, usual] = [value, usual].map(|it| with_unit(query, it));
                    format!("{value} instead of the usual {usual}")
                })
            }
            AlertCondition::BurnRate { errors, objective, factor, .. } => {
                let window_s = errors.window_ms.unwrap_or(HOUR_MS) as f64 / 1e3;
                let is_significant = value_of(1).is_some_and(|it| it * window_s >= BURN_ERRORS_MIN);
                let failing = |total: usize| ratio(value_of(total + 1)?, value_of(total)?);
                let [long, recent] = [0, 2].map(|total| failing(total).unwrap_or(0.0));
                (is_significant && long.min(recent) > factor * (1.0 - objective))
                    .then(|| format!("{:.2} % errors", long * 100.0))
            }
            AlertCondition::HostUnreachable
            | AlertCondition::RuleFailure
            | AlertCondition::BackupFailed
            | AlertCondition::BackupOverdue
            | AlertCondition::PoolUnhealthy
            | AlertCondition::NotAsDesired
            | AlertCondition::ScheduleFailed => None,
        })
    };
    let series = tables.first().into_iter().flatten().filter(|(labels, _)| exists(state, labels));
    let mut findings: Findings = series
        .filter_map(|(labels, points)| Some((labels.clone(), finding(labels, points)?)))
        .collect();
    if let (AlertCondition::Absence { query }, Some(recent)) = (condition, tables.get(1)) {
        // After a day, neither query returns an absent series. If its subject has other series,
        // it was removed or relabelled.
        for (labels, known) in firing {
            if is_expected(state, query, known) && !recent.keys().any(|it| same_subject(labels, it))
            {
                findings.entry(labels.clone()).or_insert_with(|| Some("no samples".to_owned()));
            }
        }
    }
    findings
}

/// Whether the series of an absence alert should have samples, and `query` still selects it.
fn is_expected(state: &State, query: &SeriesQuery, firing: &FiringAlert) -> bool {
    let (labels, current) = (&firing.alert.labels, state.routing_labels(&firing.alert));
    // On a host's series, `member` is the other end of a link.
    let member = labels.get("member").filter(|_| !labels.contains_key("host"));
    *labels != overflow_labels()
        && exists(state, labels)
        && member.is_none_or(|name| state.members().any(|it| it.meta.name.as_str() == name))
        && reporting_since(state, labels).is_some()
        && query.matchers.iter().all(|it| !current.contains_key(&it.label) || it.matches(&current))
}

/// Whether two series belong to the same VM, host or member.
fn same_subject(a: &SeriesLabels, b: &SeriesLabels) -> bool {
    let key = ["vm_id", "host", "member"].into_iter().find(|key| a.contains_key(*key));
    key.is_some_and(|key| a.get(key) == b.get(key))
}

/// Keeps the labels that identify an alert, so that it survives a migration or a new user label.
fn identity(query: &SeriesQuery, labels: &SeriesLabels) -> SeriesLabels {
    let is_vm = labels.contains_key("vm_id");
    let mut labels = labels.clone();
    labels.retain(|key, value| {
        let varies = key.starts_with("label_") || (is_vm && (key == "host" || key == "site"));
        !value.is_empty() && (!varies || query.group_by.contains(key))
    });
    labels
}

/// Whether the VM and host that `labels` name still exist. Their history outlives them.
fn exists(state: &State, labels: &SeriesLabels) -> bool {
    (!labels.contains_key("vm_id") || state.alert_vm(labels).is_some())
        && (!labels.contains_key("host") || state.alert_host(labels).is_some())
}

/// Returns the time since which a series should have samples, or `None` if its VM is not running.
fn reporting_since(state: &State, labels: &SeriesLabels) -> Option<Timestamp> {
    let host = state.alert_host(labels).map(|host| host.status.connectivity_since);
    let connected = host.unwrap_or_default();
    match state.alert_vm(labels).map(|vm| state.observed(vm)) {
        None => Some(connected),
        Some(ObservedState::Known { state: VmState::Running, at, .. }) => Some(at.max(connected)),
        Some(_) => None,
    }
}

fn ratio(dividend: f64, divisor: f64) -> Option<f64> {
    Some(dividend / divisor).filter(|ratio| ratio.is_finite())
}

/// Returns the median, or `None` for fewer than two values.
fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_unstable_by(f64::total_cmp);
    let len = values.len();
    (len >= 2).then(|| (values[(len - 1) / 2] + values[len / 2]) / 2.0)
}

/// Returns the unit with which the name of the queried metric ends, such as `bytes`.
fn unit(query: &SeriesQuery) -> Option<&str> {
    query.metric.trim_end_matches("_total").rsplit('_').next()
}

/// Formats a result of `query`, with a binary unit if it is in bytes or bytes per second.
fn with_unit(query: &SeriesQuery, mut value: f64) -> String {
    let is_bandwidth = query.metric.ends_with("_bytes_per_second");
    let is_bytes = is_bandwidth || unit(query) == Some("bytes");
    let is_count = matches!(query.function, WindowFunction::Count)
        || matches!(query.aggregate, Some(Aggregation::Count));
    if is_count || !is_bytes {
        return short(value);
    }
    let mut symbol = "B";
    for larger in ["KiB", "MiB", "GiB", "TiB"] {
        if value.abs() >= 1024.0 {
            value /= 1024.0;
            symbol = larger;
        }
    }
    let is_rate = matches!(query.function, WindowFunction::Rate | WindowFunction::Slope);
    let per_second = "/s".repeat(usize::from(is_bandwidth) + usize::from(is_rate));
    format!("{} {symbol}{per_second}", short((value * 100.0).round() / 100.0))
}

/// Formats a fraction as a percentage with at most two decimals.
fn percent(fraction: f64) -> String {
    format!("{} %", short((fraction * 1e4).round() / 100.0))
}

/// Formats a number with at most four decimals.
fn short(value: f64) -> String {
    format!("{value:.4}").trim_end_matches('0').trim_end_matches('.').to_owned()
}
