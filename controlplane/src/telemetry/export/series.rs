//! Turns stored rows into labelled series, the common input of all export formats.

use std::sync::Arc;

use novacron_protocol::Timestamp;
use novacron_protocol::metrics::query::SeriesLabels;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{Batch, MISSING, Metric};
use novacron_tsdb::query::Labeler;

/// One series of a batch, with at least one sample.
#[derive(Debug)]
pub(crate) struct ExportedSeries {
    pub(crate) metric: Arc<Metric>,
    pub(crate) labels: SeriesLabels,
    /// Oldest first, in the metric's base unit.
    pub(crate) samples: Vec<(Timestamp, f64)>,
}

/// Lists the series of each batch, without missing values and series for which `labels` is `None`.
pub(crate) fn exported_series(
    batches: &[(Peer, Batch)],
    labels: Labeler<'_>,
) -> Vec<ExportedSeries> {
    let mut series = Vec::new();
    for (source, batch) in batches {
        for (column, key) in batch.layout().iter().enumerate() {
            let rows = batch.rows().filter(|(_, row)| row[column] != MISSING);
            let samples: Vec<_> =
                rows.map(|(at, row)| (at, key.metric.to_f64(row[column]))).collect();
            if !samples.is_empty()
                && let Some(mut labels) = labels(*source, key)
            {
                // Editing a user label must not start a new series in the receiver. Remote write
                // forbids empty values and reserves names that start with two underscores.
                labels.retain(|name, value| {
                    !(name.starts_with("label_") || name.starts_with("__") || value.is_empty())
                });
                series.push(ExportedSeries { metric: Arc::clone(&key.metric), labels, samples });
            }
        }
    }
    series
}
