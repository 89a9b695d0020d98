//! Tests of sampling, span hierarchy and the limits of the queue.

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::trace::v1::Span as ExportedSpan;
use prost::Message as _;
use tracing_subscriber::layer::SubscriberExt as _;

use super::*;

const SAMPLED: &str = "00-11111111111111111111111111111111-2222222222222222-01";

/// Runs `work` and returns its spans in the order in which they ended.
async fn exported(work: impl FnOnce()) -> Vec<ExportedSpan> {
    let (queue, mut spans_rx) = SpanQueue::new();
    tracing::subscriber::with_default(tracing_subscriber::registry().with(layer(queue)), work);
    spans_rx.close();
    let (mut batches, mut spans) = (SpanBatches::new(spans_rx, "test", "h1"), Vec::new());
    while let Some(batch) = batches.recv().await {
        assert!(batch.len() <= BATCH_BYTES_MAX);
        let resources = ExportTraceServiceRequest::decode(&*batch).unwrap().resource_spans;
        spans.extend(resources.into_iter().flat_map(|it| it.scope_spans).flat_map(|it| it.spans));
    }
    spans
}

#[tokio::test]
async fn valid_traceparent_overrides_the_sample_ratio() {
    let spans = exported(|| {
        drop(request("requested", Some(SAMPLED), 0.0));
        drop(request("declined", Some(&SAMPLED.replace("-01", "-00")), 1.0));
        drop(request("malformed, always", Some("00-xyz"), 1.0));
        drop(request("malformed, never", Some("00-xyz"), 0.0));
        drop(request("always", None, 1.0));
        request("never", None, 0.0).in_scope(|| drop(child("child of never")));
        drop(tracing::error_span!("library"));
    })
    .await;
    let names: Vec<&str> = spans.iter().map(|span| span.name.as_str()).collect();
    assert_eq!(names, ["requested", "malformed, always", "always"]);
}

#[tokio::test]
async fn spans_form_a_chain_below_the_callers_span() {
    let spans = exported(|| {
        let propose = request("request", Some(SAMPLED), 0.0).in_scope(|| child("propose"));
        let parent = propose.in_scope(current);
        drop(propose);
        assert_eq!(current(), None);
        fail(&resume("task", parent), "no such bridge");
    })
    .await;
    assert!(spans.iter().all(|span| span.trace_id == [0x11; 16]));
    assert_eq!(spans[0].parent_span_id, [0x22; 8]);
    assert_eq!(spans[1].parent_span_id, spans[0].span_id);
    assert_eq!(spans[2].parent_span_id, spans[1].span_id);
    assert_eq!(spans[2].status.as_ref().unwrap().message, "no such bridge");
}

#[tokio::test]
async fn queue_and_batches_are_bounded() {
    let reason = "x".repeat(10_000);
    let spans = exported(|| {
        for _ in 0..=queue::QUEUE_SPANS_MAX {
            fail(&request("request", None, 1.0), &reason);
        }
    })
    .await;
    assert_eq!(spans.len(), queue::QUEUE_SPANS_MAX);
}
