//! Encoder for [Prometheus remote write 1.0](https://prometheus.io/docs/specs/prw/remote_write_spec/).
//!
//! Version 2.0 is unsafe to send: VictoriaMetrics 1.145 and Prometheus 2.42 acknowledge it and
//! store nothing.

use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::Batch;
use novacron_tsdb::query::Labeler;
use prost::Message;

use super::series::{ExportedSeries, exported_series};

#[derive(Message)]
struct WriteRequest {
    #[prost(message, repeated, tag = "1")]
    timeseries: Vec<WriteSeries>,
}

#[derive(Message)]
struct WriteSeries {
    /// Sorted by name.
    #[prost(message, repeated, tag = "1")]
    labels: Vec<WriteLabel>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<WriteSample>,
}

#[derive(Message)]
struct WriteLabel {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Message)]
struct WriteSample {
    #[prost(double, tag = "1")]
    value: f64,
    #[prost(int64, tag = "2")]
    timestamp_ms: i64,
}

/// Encodes `batches` as the Snappy-compressed body of a remote write 1.0 request.
///
/// # Panics
/// If the uncompressed request exceeds Snappy's limit of about 4 GiB.
pub fn encode_remote_write(batches: &[(Peer, Batch)], labels: Labeler<'_>) -> Vec<u8> {
    encode(exported_series(batches, labels))
}

pub(super) fn encode(series: Vec<ExportedSeries>) -> Vec<u8> {
    let request = WriteRequest { timeseries: series.into_iter().map(convert).collect() };
    let compressed = snap::raw::Encoder::new().compress_vec(&request.encode_to_vec());
    compressed.expect("a request is smaller than Snappy's limit")
}

fn convert(ExportedSeries { metric, mut labels, samples }: ExportedSeries) -> WriteSeries {
    labels.insert("__name__".to_owned(), metric.name.clone());
    WriteSeries {
        labels: labels.into_iter().map(|(name, value)| WriteLabel { name, value }).collect(),
        samples: samples
            .into_iter()
            .map(|(at, value)| WriteSample { value, timestamp_ms: at.0.cast_signed() })
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use novacron_protocol::wire::telemetry::{MISSING, Metric, MetricKind, SeriesKey};
    use novacron_protocol::{MemberId, Timestamp};

    use super::*;

    #[test]
    fn request_has_sorted_labels_base_units_and_no_missing_values() {
        let key = |name| SeriesKey {
            metric: Metric::new(name, &[], MetricKind::Gauge, 1).unwrap(),
            vm: None,
        };
        let (layout, times) = ([key("absent"), key("load")], vec![Timestamp(1), Timestamp(2)]);
        let batch =
            Batch::new(layout.into(), Timestamp(0), times, vec![MISSING, MISSING, MISSING, 15]);
        let labels = [("host", "h1"), ("label_team", "web"), ("site", "")];
        let body = encode_remote_write(&[(Peer::Member(MemberId(1)), batch.unwrap())], &|_, _| {
            Some(labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into())
        });

        let body = snap::raw::Decoder::new().decompress_vec(&body).unwrap();
        let request = WriteRequest::decode(body.as_slice()).unwrap();
        let [series] = &request.timeseries[..] else { panic!("{request:?}") };
        let labels: Vec<_> = series.labels.iter().map(|it| (&*it.name, &*it.value)).collect();
        assert_eq!(labels, [("__name__", "load"), ("host", "h1")]);
        let samples: Vec<_> = series.samples.iter().map(|it| (it.timestamp_ms, it.value)).collect();
        assert_eq!(samples, [(2, 1.5)]);
    }
}
