//! Encoder for [OTLP/HTTP](https://opentelemetry.io/docs/specs/otlp/) metrics in binary protobuf.

use std::collections::BTreeMap;

use novacron_protocol::wire::telemetry::{MetricKind, catalog};
use opentelemetry_proto::tonic::collector::metrics::v1::{
    ExportMetricsServiceRequest, ExportMetricsServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value};
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::{
    AggregationTemporality, Gauge, Metric, NumberDataPoint, ResourceMetrics, ScopeMetrics, Sum,
    number_data_point,
};
use opentelemetry_proto::tonic::resource::v1::Resource;
use prost::Message as _;

use super::series::ExportedSeries;

const SERVICE_NAME: &str = "novacron";

pub(super) fn encode(series: Vec<ExportedSeries>) -> Vec<u8> {
    let mut points: BTreeMap<(String, MetricKind), Vec<NumberDataPoint>> = BTreeMap::new();
    for ExportedSeries { metric, labels, samples } in series {
        let attributes: Vec<_> = labels.iter().map(|(key, value)| attribute(key, value)).collect();
        let samples = samples.into_iter().map(|(at, value)| NumberDataPoint {
            attributes: attributes.clone(),
            time_unix_nano: at.0.saturating_mul(1_000_000),
            value: Some(number_data_point::Value::AsDouble(value)),
            ..NumberDataPoint::default()
        });
        points.entry((metric.name.clone(), metric.kind)).or_default().extend(samples);
    }
    // VictoriaMetrics 1.145 makes the scope's version a label, so an upgrade would split each series.
    let scope = InstrumentationScope { name: SERVICE_NAME.to_owned(), ..Default::default() };
    let metrics = points.into_iter().map(|((name, kind), it)| convert(name, kind, it)).collect();
    let attributes = vec![attribute("service.name", SERVICE_NAME)];
    let resource = ResourceMetrics {
        resource: Some(Resource { attributes, ..Resource::default() }),
        scope_metrics: vec![ScopeMetrics { scope: Some(scope), metrics, ..Default::default() }],
        ..ResourceMetrics::default()
    };
    ExportMetricsServiceRequest { resource_metrics: vec![resource] }.encode_to_vec()
}

/// Returns how many samples the body of a successful response reports as rejected.
pub(super) fn rejected_samples(body: &[u8]) -> u64 {
    let partial = ExportMetricsServiceResponse::decode(body).ok().and_then(|it| it.partial_success);
    partial.and_then(|it| u64::try_from(it.rejected_data_points).ok()).unwrap_or(0)
}

fn convert(name: String, kind: MetricKind, data_points: Vec<NumberDataPoint>) -> Metric {
    let data = match kind {
        MetricKind::Gauge => Data::Gauge(Gauge { data_points }),
        // VictoriaMetrics 1.112 drops delta sums.
        MetricKind::Counter => Data::Sum(Sum {
            data_points,
            aggregation_temporality: AggregationTemporality::Cumulative.into(),
            is_monotonic: true,
        }),
    };
    let description = catalog::help(&name).unwrap_or_default().to_owned();
    Metric { name, description, data: Some(data), ..Metric::default() }
}

fn attribute(key: &str, value: &str) -> KeyValue {
    let value = AnyValue { value: Some(any_value::Value::StringValue(value.to_owned())) };
    KeyValue { key: key.to_owned(), value: Some(value), ..KeyValue::default() }
}

#[cfg(test)]
mod tests {
    use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsPartialSuccess;

    use super::*;

    #[test]
    fn partial_success_counts_its_rejected_samples() {
        let partial = ExportMetricsPartialSuccess { rejected_data_points: 3, ..Default::default() };
        let response = ExportMetricsServiceResponse { partial_success: Some(partial) };
        assert_eq!(rejected_samples(&response.encode_to_vec()), 3);
        assert_eq!(rejected_samples(b""), 0);
    }
}
