//! API requests.

use std::path::{Path, PathBuf};
use std::time::Duration;

use novacron_protocol::LogIndex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use ureq::http::Method;
use uuid::Uuid;

/// An API request that can be retried.
#[derive(Debug)]
pub struct ApiRequest {
    pub(crate) method: Method,
    pub(crate) prefix: &'static str,
    /// Path and query, relative to `prefix`.
    pub(crate) target: String,
    pub(crate) payload: RequestBody,
    pub(crate) idempotency_key: Option<String>,
    /// Value of the `If-Match` header.
    pub(crate) etag: Option<LogIndex>,
    pub(crate) accept: &'static str,
    pub(crate) response_timeout: Duration,
    /// Added to the time for which the client retries.
    pub(crate) extra_retries: Duration,
}

#[derive(Debug)]
pub(crate) enum RequestBody {
    None,
    Json(Vec<u8>),
    Zstd(Vec<u8>),
    /// A file that is read again for each attempt.
    File(PathBuf),
}

/// Timeout for an API response. Exceeds the 10 s for which a member waits for a Raft leader, so
/// that the member's own error arrives first.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

impl ApiRequest {
    /// Builds a request without a body. `target` is a path and query, relative to `/api/v1`. Every
    /// method but GET gets a random idempotency key.
    pub fn new(method: Method, target: &str) -> Self {
        Self {
            idempotency_key: (method != Method::GET).then(|| Uuid::new_v4().to_string()),
            method,
            prefix: novacron_api::PREFIX,
            target: target.to_owned(),
            payload: RequestBody::None,
            etag: None,
            accept: "application/json, application/problem+json",
            response_timeout: RESPONSE_TIMEOUT,
            extra_retries: Duration::ZERO,
        }
    }

    /// Builds a GET.
    pub fn get(target: &str) -> Self {
        Self::new(Method::GET, target)
    }

    /// Builds a GET of a route outside `/api/v1`, such as `/metrics`.
    pub fn get_unversioned(target: &str) -> Self {
        Self { prefix: "", ..Self::get(target) }
    }

    /// Builds a POST with a JSON body.
    pub fn post_json(target: &str, body: &impl Serialize) -> Self {
        Self::post_empty(target).json(body)
    }

    /// Builds a POST without a body.
    pub fn post_empty(target: &str) -> Self {
        Self::new(Method::POST, target)
    }

    /// Builds a PUT with a JSON body.
    pub fn put_json(target: &str, body: &impl Serialize) -> Self {
        Self::new(Method::PUT, target).json(body)
    }

    /// Builds a PUT that succeeds only if the resource still has `etag`.
    pub fn replace(target: &str, body: &impl Serialize, etag: LogIndex) -> Self {
        Self { etag: Some(etag), ..Self::put_json(target, body) }
    }

    /// Sets the body to JSON.
    #[must_use]
    pub fn json(self, body: &impl Serialize) -> Self {
        Self { payload: RequestBody::Json(to_json(body)), ..self }
    }

    /// Sets the body to the content of a file.
    #[must_use]
    pub fn file(self, path: &Path) -> Self {
        Self { payload: RequestBody::File(path.to_owned()), ..self }
    }

    /// Replaces the random idempotency key, to retry a request of an earlier process.
    #[must_use]
    pub fn with_key(self, key: &str) -> Self {
        Self { idempotency_key: Some(key.to_owned()), ..self }
    }

    /// Extends the response timeout, for long polls and slow validation.
    #[must_use]
    pub fn extend_timeout(self, wait: Duration) -> Self {
        Self { response_timeout: self.response_timeout + wait, ..self }
    }

    /// Retries for `wait` longer, for a request that the server puts off until slow work has ended.
    #[must_use]
    pub fn extend_retries(self, wait: Duration) -> Self {
        Self { extra_retries: wait, ..self }
    }

    /// Sets the `Accept` header, for responses that are not JSON.
    #[must_use]
    pub fn accept(self, accept: &'static str) -> Self {
        Self { accept, ..self }
    }
}

/// Percent-encodes a path segment or query value (RFC 3986).
pub fn encode(text: &str) -> String {
    const ESCAPED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Appends a query parameter to `target`, unless it is already present.
pub(crate) fn with_default(target: &str, name: &str, value: &str) -> String {
    let is_named = |pair: &str| pair.split('=').next() == Some(name);
    match target.split_once('?') {
        Some((_, query)) if query.split('&').any(is_named) => target.to_owned(),
        Some(_) => format!("{target}&{name}={value}"),
        None => format!("{target}?{name}={value}"),
    }
}

fn to_json(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).expect("request types always serialize to JSON")
}
