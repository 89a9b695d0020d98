//! Buffers request bodies, and drains their unread part before the response is sent.
//!
//! A client that is still sending when the connection closes sees a reset instead of the response.
//! Draining lets it receive the error for a rejected upload, and keeps the connection reusable.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes};
use futures_util::StreamExt as _;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use novacron_api::ProblemCode;
use novacron_protocol::ByteCount;
use tokio::sync::oneshot;

use super::problem::ApiError;

/// Timeout for reading a whole request body into memory. A client must send 35 kB/s to deliver a
/// body of the maximum size, 1 MiB, in time.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of unread request body bytes to read and discard before responding. Equals the
/// size of the largest accepted body.
const DRAIN_BYTES_MAX: usize = novacron_protocol::limits::BLOB_BYTES_MAX;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Wraps an HTTP request body. When the handler drops the wrapper, any unread data passes to
/// [`UnreadBody`], so that the server can finish reading the request before it responds.
struct ReclaimableBody {
    body: Body,
    rest_tx: Option<oneshot::Sender<Body>>,
}

/// Receives the part of a request body that the handler did not read.
pub(crate) struct UnreadBody(Option<oneshot::Receiver<Body>>);

/// Wraps an HTTP request body for a handler. If the handler drops the body before its end, the
/// returned [`UnreadBody`] can read and discard the rest.
pub(crate) fn reclaimable(body: Body) -> (Body, UnreadBody) {
    if body.is_end_stream() {
        return (body, UnreadBody(None));
    }
    let (rest_tx, rest_rx) = oneshot::channel();
    (Body::new(ReclaimableBody { body, rest_tx: Some(rest_tx) }), UnreadBody(Some(rest_rx)))
}

impl UnreadBody {
    /// Reads and discards the rest of the request body.
    pub(crate) async fn drain(self) {
        let Some(body) = self.0.and_then(|mut rest_rx| rest_rx.try_recv().ok()) else { return };
        let mut stream = body.into_data_stream();
        let draining = async {
            let mut drained = 0;
            while let Some(Ok(chunk)) = stream.next().await {
                drained += chunk.len();
                if drained > DRAIN_BYTES_MAX {
                    break;
                }
            }
        };
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, draining).await;
    }
}

impl Drop for ReclaimableBody {
    fn drop(&mut self) {
        if self.body.is_end_stream() {
            return;
        }
        if let Some(rest) = self.rest_tx.take() {
            // Ignore a send error, which means that the HTTP connection has closed and the body no
            // longer needs draining.
            let _ = rest.send(std::mem::take(&mut self.body));
        }
    }
}

impl HttpBody for ReclaimableBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Buffers a request body, up to `bytes_max` and within a time limit.
pub(crate) async fn buffer(body: Body, bytes_max: usize) -> Result<Bytes, ApiError> {
    if body.is_end_stream() {
        return Ok(Bytes::new());
    }
    let read = async {
        let (mut stream, mut bytes) = (body.into_data_stream(), Vec::new());
        while let Some(chunk) = stream.next().await.transpose().map_err(interrupted)? {
            if bytes.len() + chunk.len() > bytes_max {
                return Err(too_large(bytes_max));
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes.into())
    };
    tokio::time::timeout(BODY_TIMEOUT, read).await.map_err(|_| interrupted("timed out"))?
}

/// Builds the error for a request body that did not arrive completely.
pub(crate) fn interrupted(cause: impl std::fmt::Display) -> ApiError {
    ApiError::new(ProblemCode::RequestTimeout, format!("cannot read the request body: {cause}"))
}

/// Builds the error for a request body larger than `max` bytes.
pub(crate) fn too_large(max: usize) -> ApiError {
    let limit = ByteCount(max as u64);
    let detail = format!("the request body exceeds the limit of {limit}");
    let mut failure = ApiError::new(ProblemCode::BodyTooLarge, detail);
    failure.problem.limit = Some(limit);
    failure
}
