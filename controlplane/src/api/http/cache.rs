//! Conditional requests and gzip compression for responses that hold no secret.

use std::io::Write as _;

use axum::body::{Body, to_bytes};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use headers::{ETag, HeaderMapExt as _, IfNoneMatch};
use hyper::body::Body as _;
use novacron_protocol::Digest;

use super::problem::ApiError;

/// Smaller bodies fit in one packet without compression.
const COMPRESSED_BYTES_MIN: usize = 1024;

/// Response extension with the `Cache-Control` value to send instead of `no-store`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CachePolicy(pub(crate) &'static str);

/// The versions of a response that a client has cached, and the encoding that it accepts.
#[derive(Debug)]
pub(crate) struct ClientCache {
    cached: Option<IfNoneMatch>,
    accepts_gzip: bool,
}

impl ClientCache {
    pub(crate) fn of(request: &HeaderMap) -> Self {
        let lines = request.get_all(header::ACCEPT_ENCODING).into_iter();
        let mut codings = lines.filter_map(|it| it.to_str().ok()).flat_map(|it| it.split(','));
        Self { cached: request.typed_get(), accepts_gzip: codings.any(is_accepted_gzip) }
    }

    /// Gives `response` an ETag and either `content` or the status 304. `hash` identifies the
    /// content, and `compress` returns it in gzip format.
    pub(crate) fn fill(
        &self,
        response: &mut Response,
        content: Bytes,
        hash: Digest,
        compress: impl FnOnce(&[u8]) -> Bytes,
    ) {
        // The tag is weak, because both encodings share it.
        let etag: ETag = format!("W/\"{hash}\"").parse().expect("a digest is hexadecimal");
        let is_cached = self.cached.as_ref().is_some_and(|it| !it.precondition_passes(&etag));
        let headers = response.headers_mut();
        headers.typed_insert(etag);
        headers.insert(header::VARY, HeaderValue::from_static("accept-encoding"));
        if is_cached {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
        } else if self.accepts_gzip && content.len() >= COMPRESSED_BYTES_MIN {
            headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            *response.body_mut() = Body::from(compress(&content));
        } else {
            *response.body_mut() = Body::from(content);
        }
    }

    /// Applies [`Self::fill`] to a complete JSON response. It stays `no-store`, so that it is not
    /// left on the browser's disk after a logout. The dashboard keeps its copies in memory.
    ///
    /// Skips an object that has its version as ETag for `If-Match`. Its view can change while that
    /// version stays, as when a VM's host becomes unreachable.
    pub(crate) async fn apply_to_json(self, mut response: Response) -> Response {
        let headers = response.headers();
        if response.status() != StatusCode::OK
            || headers.contains_key(header::ETAG)
            || headers.get(header::CONTENT_TYPE).is_none_or(|it| it != "application/json")
            || response.body().size_hint().exact().is_none()
        {
            return response;
        }
        let body = std::mem::take(response.body_mut());
        let content = match to_bytes(body, usize::MAX).await {
            Ok(content) => content,
            Err(error) => return ApiError::internal(error).into_response(),
        };
        let hash = Digest::of(&content);
        self.fill(&mut response, content, hash, |it| gzip(it, Compression::fast()));
        response
    }
}

/// Whether an item of `Accept-Encoding` is gzip with a weight above zero.
fn is_accepted_gzip(item: &str) -> bool {
    let (coding, weight) = item.split_once(';').unwrap_or((item, "q=1"));
    let weight = weight.split_once('=').and_then(|(_, it)| it.trim().parse::<f32>().ok());
    coding.trim().eq_ignore_ascii_case("gzip") && weight.is_some_and(|it| it > 0.0)
}

/// Compresses `content` in gzip format.
pub(crate) fn gzip(content: &[u8], level: Compression) -> Bytes {
    let mut encoder = GzEncoder::new(Vec::new(), level);
    let written = encoder.write_all(content);
    written.and_then(|()| encoder.finish()).expect("writes to memory succeed").into()
}
