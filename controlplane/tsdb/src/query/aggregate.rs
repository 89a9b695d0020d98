//! Aggregation and ranking of series.

use novacron_protocol::metrics::query::{Aggregation, ResultSeries};

use super::window::weighted_percentile;

/// Combines adjacent series that have the same labels. A point that none of them has stays a gap.
pub(super) fn by_labels(
    series: &[ResultSeries],
    aggregation: Aggregation,
    percentile: f64,
) -> Vec<ResultSeries> {
    let combine = |group: &[ResultSeries]| {
        let values = (0..group[0].values.len()).map(|point| {
            let present: Vec<f64> = group.iter().filter_map(|it| it.values[point]).collect();
            reduce(&present, aggregation, percentile)
        });
        ResultSeries { labels: group[0].labels.clone(), values: values.collect() }
    };
    series.chunk_by(|a, b| a.labels == b.labels).map(combine).collect()
}

fn reduce(values: &[f64], aggregation: Aggregation, percentile: f64) -> Option<f64> {
    let (count, all) = (values.len() as f64, values.iter().copied());
    match aggregation {
        _ if values.is_empty() => None,
        Aggregation::Sum => Some(all.sum()),
        Aggregation::Mean => Some(all.sum::<f64>() / count),
        Aggregation::Min => all.reduce(f64::min),
        Aggregation::Max => all.reduce(f64::max),
        Aggregation::Count => Some(count),
        Aggregation::Percentile => weighted_percentile(all.map(|it| (it, 1)).collect(), percentile),
    }
}

/// Returns the `count` series with the highest mean, highest first. Ties keep their order.
pub(super) fn top(series: Vec<ResultSeries>, count: usize) -> Vec<ResultSeries> {
    let mean = |series: &ResultSeries| {
        let present = series.values.iter().flatten();
        present.clone().sum::<f64>() / present.count() as f64
    };
    let mut ranked: Vec<(f64, ResultSeries)> =
        series.into_iter().map(|it| (mean(&it), it)).collect();
    ranked.sort_by(|a, b| b.0.total_cmp(&a.0));
    ranked.into_iter().take(count).map(|(_, series)| series).collect()
}
