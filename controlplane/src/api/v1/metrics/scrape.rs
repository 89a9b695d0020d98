//! Handlers that let Prometheus discover and scrape hosts and their VMs.

use std::collections::BTreeMap;
use std::fmt;

use axum::http::StatusCode;
use novacron_api::PREFIX;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{MetricKind, SeriesKey, catalog, owners};
use novacron_protocol::{DialAddress, Millis};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use serde::Serialize;
use utoipa::ToSchema;

use crate::api::find;
use crate::api::http::{ApiResponse, ApiResult};
use crate::api::request::RequestContext;
use crate::telemetry::export::{ExportedSeries, exported_series};
use crate::telemetry::labels::series_labels;
use crate::threads::run_blocking;

/// Age at which a host's latest row is no longer served; Prometheus's default lookback.
const STALE_AFTER: Millis = Millis(300_000);

/// A target group of Prometheus's HTTP service discovery.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct ScrapeTarget {
    /// The API address of the member to scrape.
    targets: Vec<String>,
    labels: BTreeMap<String, String>,
}

impl ScrapeTarget {
    fn new(address: &DialAddress, labels: &[(&str, &str)]) -> Self {
        let labels = labels.iter().chain(&[("__scheme__", "https")]);
        let labels = labels.map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        Self { targets: vec![address.to_string()], labels }
    }
}

/// List members and hosts for Prometheus's HTTP service discovery.
#[utoipa::path(get, path = "/api/v1/metrics/targets",
    responses((status = 200, description = "One target per member and host",
        body = Vec<ScrapeTarget>)))]
pub(crate) async fn targets(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let (readers, own) = (ctx.api.telemetry.readers(), ctx.api.telemetry.own());
    run_blocking(move || {
        let mut groups = Vec::new();
        for member in read.state.members() {
            let labels = [("instance", member.meta.name.as_str()), ("role", "member")];
            groups.push(ScrapeTarget::new(&member.spec.addresses.api, &labels));
        }
        for host in read.state.hosts() {
            let reader = owners(Peer::Host(host.meta.id), &readers).first().copied().unwrap_or(own);
            let Some(member) = read.state.member(reader) else { continue };
            let path = format!("{PREFIX}/metrics/hosts/{}", host.meta.id);
            let labels = [
                ("instance", host.meta.name.as_str()),
                ("role", "host"),
                ("__metrics_path__", path.as_str()),
                // Scrapes must keep working while the cluster has no quorum.
                ("__param_consistency", "stale"),
            ];
            groups.push(ScrapeTarget::new(&member.spec.addresses.api, &labels));
        }
        Ok(ApiResponse::ok(&groups).read_from(&read))
    })
    .await
}

/// Get the latest samples of a host and its VMs in the Prometheus text format.
///
/// The response is empty if this member has no sample of the host from the last five minutes.
/// Series of the host need `read hosts`, and those of a VM `read vms` in its project.
#[utoipa::path(get, path = "/api/v1/metrics/hosts/{host}",
    responses((status = 200, description = "The samples, with timestamps",
        body = String, content_type = "text/plain")))]
pub(crate) async fn scrape_host(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let source = Peer::Host(find::host(&read.state, &ctx.target)?.meta.id);
    run_blocking(move || {
        let (state, now) = (&read.state, ctx.api.telemetry.now());
        let labels = |source: Peer, key: &SeriesKey| {
            let is_visible = match key.vm {
                Some(vm) => {
                    let project = &state.vm(vm)?.meta.project;
                    ctx.caller.may(state, Verb::Read, AccessKind::Vms, Some(project))
                }
                None => ctx.sees_hosts(state),
            };
            is_visible.then(|| series_labels(state, source, key))
        };
        let latest = ctx.api.telemetry.store.latest_until(source, now + STALE_AFTER);
        let latest = latest.filter(|row| now < row.span().through + STALE_AFTER);
        let text = latest.map(|row| render(exported_series(&[(source, row)], &labels)));
        let body = text.unwrap_or_default().into_bytes();
        Ok(ApiResponse::bytes(StatusCode::OK, "text/plain; version=0.0.4", body).read_from(&read))
    })
    .await
}

/// Renders the series of one row.
fn render(series: Vec<ExportedSeries>) -> String {
    let Some(first) = series.first() else { return String::new() };
    let sample_end = format!(" {}\n", first.samples[0].0.0);
    let mut registry = Registry::default();
    registry.register_collector(Box::new(RowCollector(series)));
    let mut text = String::new();
    prometheus_text::encode(&mut text, &registry).expect("writing to a string cannot fail");
    // prometheus-client 0.26 writes no timestamps. Without them, rates would jitter whenever the
    // scrape interval differs from the sampling interval.
    text.lines()
        .flat_map(|line| [line, if line.starts_with('#') { "\n" } else { sample_end.as_str() }])
        .collect()
}

/// Series with one sample each, sorted by metric name.
#[derive(Debug)]
struct RowCollector(Vec<ExportedSeries>);

impl Collector for RowCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for family in self.0.chunk_by(|a, b| a.metric.name == b.metric.name) {
            let metric = &family[0].metric;
            let help = catalog::help(&metric.name).unwrap_or("Reported by the agent");
            // The encoder appends `_total` to the names of counters.
            let counter =
                metric.name.strip_suffix("_total").filter(|_| metric.kind == MetricKind::Counter);
            let kind = if counter.is_some() { MetricType::Counter } else { MetricType::Gauge };
            let mut out =
                encoder.encode_descriptor(counter.unwrap_or(&metric.name), help, None, kind)?;
            for series in family {
                let labels: Vec<_> = series
                    .labels
                    .iter()
                    .map(|(name, value)| (name.as_str(), value.as_str()))
                    .collect();
                let (out, value) = (out.encode_family(&labels)?, series.samples[0].1);
                match counter {
                    Some(_) => ConstCounter::new(value).encode(out)?,
                    None => ConstGauge::new(value).encode(out)?,
                }
            }
        }
        Ok(())
    }
}
