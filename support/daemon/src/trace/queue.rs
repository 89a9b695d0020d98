//! The queue of finished spans, and their encoding as OTLP.
//!
//! Unlike the SDK's batch processor, the queue needs no thread and no timer while it is empty.

use std::sync::Mutex;
use std::time::Duration;

use opentelemetry::{Context, KeyValue};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::transform::common::tonic::ResourceAttributesWithSchema;
use opentelemetry_proto::transform::trace::tonic::group_spans_by_resource_and_scope;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{Span, SpanData, SpanProcessor};
use prost::Message as _;
use tokio::sync::mpsc;

/// Upper bound on the encoded size of a batch.
pub const BATCH_BYTES_MAX: usize = BATCH_SPANS_MAX * 2_048;
const BATCH_SPANS_MAX: usize = 64;
/// Spans that end while this many are queued are dropped.
pub(super) const QUEUE_SPANS_MAX: usize = 2_048;
/// Time to wait for more spans before an incomplete batch is sent.
const BATCH_DELAY: Duration = Duration::from_millis(200);

/// The receiver of the global subscriber's spans, until the daemon knows its name and takes it.
static GLOBAL_RX: Mutex<Option<mpsc::Receiver<SpanData>>> = Mutex::new(None);

/// The sending end of the queue. It never blocks.
#[derive(Debug)]
pub(crate) struct SpanQueue(mpsc::Sender<SpanData>);

/// The receiving end of this process's queue of finished spans.
#[derive(Debug)]
pub struct SpanBatches {
    spans_rx: mpsc::Receiver<SpanData>,
    resource: ResourceAttributesWithSchema,
}

impl SpanQueue {
    pub(crate) fn new() -> (Self, mpsc::Receiver<SpanData>) {
        let (spans_tx, spans_rx) = mpsc::channel(QUEUE_SPANS_MAX);
        (Self(spans_tx), spans_rx)
    }

    /// Creates the queue that [`SpanBatches::take`] reads.
    pub(crate) fn global() -> Self {
        let (queue, spans_rx) = Self::new();
        *GLOBAL_RX.lock().expect("no holder of the lock panics") = Some(spans_rx);
        queue
    }
}

impl SpanProcessor for SpanQueue {
    fn on_start(&self, _: &mut Span, _: &Context) {}

    fn on_end(&self, span: SpanData) {
        let _ = self.0.try_send(span);
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        Ok(())
    }
}

impl SpanBatches {
    /// Takes this process's spans, and attributes them to the program `service` on the member or
    /// host `instance`. Returns `None` if logging has not started or the spans are already taken.
    pub fn take(service: &'static str, instance: &str) -> Option<Self> {
        Some(Self::new(GLOBAL_RX.lock().ok()?.take()?, service, instance))
    }

    pub(super) fn new(
        spans_rx: mpsc::Receiver<SpanData>,
        service: &'static str,
        instance: &str,
    ) -> Self {
        let resource = Resource::builder_empty()
            .with_service_name(service)
            .with_attribute(KeyValue::new("service.instance.id", instance.to_owned()))
            .with_attribute(KeyValue::new("service.version", crate::version()))
            .build();
        Self { spans_rx, resource: (&resource).into() }
    }

    /// Waits for spans, and returns them as an encoded OTLP `ExportTraceServiceRequest`.
    pub async fn recv(&mut self) -> Option<Vec<u8>> {
        let mut spans = vec![self.spans_rx.recv().await?];
        if self.spans_rx.len() < BATCH_SPANS_MAX {
            tokio::time::sleep(BATCH_DELAY).await;
        }
        let queued = std::iter::from_fn(|| self.spans_rx.try_recv().ok());
        spans.extend(queued.take(BATCH_SPANS_MAX - 1));
        let resource_spans = group_spans_by_resource_and_scope(spans, &self.resource);
        Some(ExportTraceServiceRequest { resource_spans }.encode_to_vec())
    }
}
