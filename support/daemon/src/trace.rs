//! OpenTelemetry spans that follow a sampled API request across members and agents.
//!
//! Outside a sampled request, every function returns or ignores a disabled span. Only spans from
//! this module are exported; log lines and the spans of libraries are not.

mod queue;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::fmt::Display;

use novacron_protocol::wire::telemetry::trace::TraceParent;
use opentelemetry::Context;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{
    SpanContext, SpanId, Status, TraceContextExt as _, TraceFlags, TraceId, TraceState,
    TracerProvider as _,
};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider};
use tracing::{Level, Span, Subscriber, field};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::registry::LookupSpan;

pub(crate) use self::queue::SpanQueue;
pub use self::queue::{BATCH_BYTES_MAX, SpanBatches};

/// The `tracing` target of exported spans.
pub(crate) const TARGET: &str = "novacron_trace";
/// Attribute values and error messages are cut to this many characters.
const VALUE_LEN_MAX: usize = 200;

/// Starts the span of an API request if the request is sampled.
///
/// A valid W3C `traceparent` header decides. Without one, the probability is `sample_ratio`.
pub fn request(name: impl Display, traceparent: Option<&str>, sample_ratio: f64) -> Span {
    let remote = traceparent.map(|header| {
        let headers = HashMap::from([("traceparent".to_owned(), header.to_owned())]);
        TraceContextPropagator::new().extract_with_context(&Context::new(), &headers)
    });
    let remote = remote.filter(Context::has_active_span);
    let is_sampled = match &remote {
        Some(remote) => sampled_span(remote).is_some(),
        None => rand::random::<f64>() < sample_ratio,
    };
    if is_sampled { start(&name, "server", remote.unwrap_or_default()) } else { Span::none() }
}

/// Starts a span below `parent`, which may belong to another thread or machine.
pub fn resume(name: impl Display, parent: Option<TraceParent>) -> Span {
    let Some(parent) = parent else { return Span::none() };
    let parent = SpanContext::new(
        TraceId::from_bytes(parent.trace_id),
        SpanId::from_bytes(parent.span_id),
        TraceFlags::SAMPLED,
        true,
        TraceState::default(),
    );
    start(&name, "internal", Context::new().with_remote_span_context(parent))
}

/// Starts a span below the entered span, if there is one.
pub fn child(name: &str) -> Span {
    current().map_or_else(Span::none, |_| start(&name, "internal", Context::current()))
}

/// Returns the ids of the entered span.
pub fn current() -> Option<TraceParent> {
    Context::map_current(sampled_span)
}

/// Sets an attribute of `span`. `value` is formatted only if the span is sampled.
pub fn set(span: &Span, key: &'static str, value: impl Display) {
    if !span.is_disabled() {
        span.set_attribute(key, truncated(&value));
    }
}

/// Records the status of the response to a [`request`]. A server error fails the span.
pub fn set_http_status(span: &Span, status: u16) {
    span.set_attribute("http.response.status_code", i64::from(status));
    if status >= 500 {
        fail(span, "");
    }
}

/// Marks `span` as failed.
pub fn fail(span: &Span, reason: impl Display) {
    if !span.is_disabled() {
        span.set_status(Status::error(truncated(&reason)));
    }
}

fn start(name: &dyn Display, kind: &str, parent: Context) -> Span {
    // The span has no parent in `tracing`, where a child would keep its parent from ending.
    let span = tracing::span!(
        target: TARGET, parent: None, Level::ERROR, "trace",
        otel.name = %name, otel.kind = kind, trace_id = field::Empty
    );
    if span.set_parent(parent).is_ok() {
        let trace_id = span.context().span().span_context().trace_id();
        span.record("trace_id", field::display(trace_id));
    }
    span
}

fn sampled_span(context: &Context) -> Option<TraceParent> {
    let span = context.span();
    let ids = span.span_context();
    ids.is_sampled().then(|| TraceParent {
        trace_id: ids.trace_id().to_bytes(),
        span_id: ids.span_id().to_bytes(),
    })
}

fn truncated(value: &dyn Display) -> String {
    value.to_string().chars().take(VALUE_LEN_MAX).collect()
}

/// Returns the layer that puts finished spans into `queue`.
pub(crate) fn layer<S>(queue: SpanQueue) -> impl Layer<S> + Send + Sync
where
    S: Subscriber + for<'a> LookupSpan<'a> + Send + Sync,
{
    let provider = SdkTracerProvider::builder()
        .with_sampler(Sampler::AlwaysOn)
        .with_span_processor(queue)
        .build();
    tracing_opentelemetry::layer::<S>()
        .with_tracer(provider.tracer("novacron"))
        .with_location(false)
        .with_target(false)
        .with_threads(false)
        .with_tracked_inactivity(false)
        .with_filter(Targets::new().with_target(TARGET, Level::ERROR))
}
