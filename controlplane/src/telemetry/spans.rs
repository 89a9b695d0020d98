//! Samples API requests, and posts the spans of this member and of agents to an OTLP collector.
//!
//! Spans are not stored or retried: a slow or failed collector loses spans and delays nothing else.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use novacron_daemon::trace::{self, BATCH_BYTES_MAX, SpanBatches};
use novacron_protocol::wire::call::CallRejection;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use prost::Message as _;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tracing::Span;
use ureq::http::request::Parts;
use ureq::http::{self, StatusCode, header};

use super::export::ExportError;
use crate::config::{EndpointConfig, TracesConfig};
use crate::outbound::{Outbound, OutboundError};

/// Maximum concurrent requests to the collector on behalf of agents.
const AGENT_POSTS_MAX: usize = 4;
/// Time after which an agent's spans are dropped if they are still waiting for their turn.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// This member's client of the trace collector, if one is configured. Cheap to clone.
#[derive(Debug, Clone)]
pub struct SpanForwarder(Option<Arc<TraceCollector>>);

#[derive(Debug)]
struct TraceCollector {
    endpoint: EndpointConfig,
    http: Outbound,
    sample_ratio: f64,
    agent_posts: Arc<Semaphore>,
    is_failing: AtomicBool,
}

#[derive(Debug, thiserror::Error)]
enum SpanPostError {
    #[error(transparent)]
    Endpoint(#[from] ExportError),
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Outbound(#[from] OutboundError),
    #[error("the collector responded with {0}")]
    Status(StatusCode),
}

impl SpanForwarder {
    /// Starts posting this member's `own` spans. Without `config`, no request is traced.
    ///
    /// # Errors
    /// If the collector's URL, CA file or authorization file is unusable.
    pub fn start(
        config: Option<&TracesConfig>,
        own: Option<SpanBatches>,
    ) -> Result<Self, ExportError> {
        let Some(config) = config else { return Ok(Self(None)) };
        let endpoint = EndpointConfig {
            name: "traces".parse().expect("the name is valid"),
            url: config.url.clone(),
            ca_file: config.ca_file.clone(),
            authorization_file: config.authorization_file.clone(),
        };
        let collector = Arc::new(TraceCollector {
            http: endpoint.client()?,
            endpoint,
            sample_ratio: config.sample_ratio,
            agent_posts: Arc::new(Semaphore::new(AGENT_POSTS_MAX)),
            is_failing: AtomicBool::new(false),
        });
        if let Some(own) = own {
            tokio::spawn(post_all(Arc::clone(&collector), own));
        }
        Ok(Self(Some(collector)))
    }

    /// Starts the span of a request to the path template `route`, if the request is sampled.
    pub(crate) fn request_span(&self, request: &Parts, route: &str) -> Span {
        let Some(collector) = &self.0 else { return Span::none() };
        let (method, ratio) = (&request.method, collector.sample_ratio);
        let parent = request.headers.get("traceparent").and_then(|value| value.to_str().ok());
        let span = trace::request(format_args!("{method} {route}"), parent, ratio);
        trace::set(&span, "http.request.method", method);
        trace::set(&span, "http.route", route);
        span
    }

    /// Posts an agent's encoded `ExportTraceServiceRequest`, and returns an empty response.
    ///
    /// # Errors
    /// `NotFound` if no collector is configured, `Rejected` for an oversized or malformed batch,
    /// and `Busy` or `Unavailable` if the collector is slow or fails.
    pub async fn serve(&self, batch: Vec<u8>) -> Result<Vec<u8>, CallRejection> {
        let Some(collector) = self.0.clone() else {
            return Err(CallRejection::NotFound("a trace collector".to_owned()));
        };
        let turn = Arc::clone(&collector.agent_posts).acquire_owned();
        let Ok(Ok(permit)) = tokio::time::timeout(QUEUE_TIMEOUT, turn).await else {
            return Err(CallRejection::Busy);
        };
        let posted = spawn_blocking(move || {
            let _permit = permit;
            if batch.len() > BATCH_BYTES_MAX || ExportTraceServiceRequest::decode(&*batch).is_err()
            {
                let reason = format!("spans must be OTLP of at most {BATCH_BYTES_MAX} bytes");
                return Err(CallRejection::Rejected(reason));
            }
            match collector.post(batch) {
                true => Ok(Vec::new()),
                false => Err(CallRejection::Unavailable("the trace collector".to_owned())),
            }
        });
        posted.await.map_err(|error| CallRejection::Unavailable(error.to_string()))?
    }
}

async fn post_all(collector: Arc<TraceCollector>, mut batches: SpanBatches) {
    while let Some(batch) = batches.recv().await {
        let collector = Arc::clone(&collector);
        let _ = spawn_blocking(move || collector.post(batch)).await;
    }
}

impl TraceCollector {
    /// Returns whether the collector accepted `batch`. Logs the start and the end of an outage.
    fn post(&self, batch: Vec<u8>) -> bool {
        let result = self.try_post(batch);
        match (&result, self.is_failing.swap(result.is_err(), Ordering::Relaxed)) {
            (Err(error), false) => tracing::warn!(%error, "cannot export spans; dropping them"),
            (Ok(()), true) => tracing::info!("the trace collector accepts spans again"),
            _ => {}
        }
        result.is_ok()
    }

    fn try_post(&self, batch: Vec<u8>) -> Result<(), SpanPostError> {
        let request = self.endpoint.post()?.header(header::CONTENT_TYPE, "application/x-protobuf");
        let status = self.http.send_blocking(request.body(batch)?)?.status();
        if status.is_success() { Ok(()) } else { Err(SpanPostError::Status(status)) }
    }
}

#[cfg(test)]
mod tests {
    use opentelemetry_proto::tonic::trace::v1::ResourceSpans;

    use super::*;

    fn with_dead_collector() -> SpanForwarder {
        let url = "http://127.0.0.1:1/v1/traces".to_owned();
        let config =
            TracesConfig { url, ca_file: None, authorization_file: None, sample_ratio: 1.0 };
        SpanForwarder::start(Some(&config), None).unwrap()
    }

    fn batch(padding_bytes: usize) -> Vec<u8> {
        let spans = ResourceSpans { schema_url: "x".repeat(padding_bytes), ..Default::default() };
        ExportTraceServiceRequest { resource_spans: vec![spans] }.encode_to_vec()
    }

    #[tokio::test]
    async fn only_valid_batches_are_posted() {
        let forwarder = with_dead_collector();
        for bad in [vec![0xff], batch(BATCH_BYTES_MAX)] {
            assert!(matches!(forwarder.serve(bad).await, Err(CallRejection::Rejected(_))));
        }
        assert!(matches!(forwarder.serve(batch(1)).await, Err(CallRejection::Unavailable(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn batches_do_not_pile_up_behind_a_slow_collector() {
        let forwarder = with_dead_collector();
        forwarder.0.as_ref().unwrap().agent_posts.forget_permits(AGENT_POSTS_MAX);
        assert_eq!(forwarder.serve(batch(1)).await, Err(CallRejection::Busy));
    }
}
