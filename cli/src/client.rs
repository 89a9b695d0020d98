//! Synchronous HTTPS client for the admin API.
//!
//! Each request first goes to the control-plane member that responded most recently. If that fails,
//! the client tries the other configured members. A mutating request keeps the same idempotency key
//! across retries, so the cluster never applies it twice.
//!
//! After a `503` or `429` response with `Retry-After`, the client retries for up to
//! [`RETRY_TIMEOUT`]. If no member is reachable, the client retries only if it has received a
//! response before.

mod credentials;
mod error;
pub(crate) mod events;
#[cfg(test)]
pub(crate) mod fake;
mod response;
pub(crate) mod socket;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

pub(crate) use error::{ClientError, EndpointError};
use novacron_api::Page;
use novacron_protocol::{Digest, LogIndex, Name};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
pub(crate) use response::{JsonResponse, RawResponse};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use ureq::http::{self, Method};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use uuid::Uuid;

use crate::context::{Context, Endpoint};
use crate::output;

/// Result of a request that returns JSON.
pub(crate) type JsonResult<T> = Result<JsonResponse<T>, ClientError>;

/// Calls the API of one cluster.
#[derive(Debug)]
pub(crate) struct Client {
    agent: ureq::Agent,
    /// The only trusted root certificates.
    roots: Vec<Certificate<'static>>,
    endpoints: Vec<Endpoint>,
    /// Source of the token, which changes when a login is refreshed.
    context: Arc<Mutex<Context>>,
    project: Option<Name>,
    /// The peer cluster to which the API forwards the requests.
    peer: Option<Name>,
    /// Index of the API endpoint that responded most recently, which the next request tries first.
    preferred: AtomicUsize,
    /// Whether any endpoint has responded to this process.
    reached: AtomicBool,
    /// Whether the "trying again" notice has been printed since the last successful request.
    outage_reported: AtomicBool,
    retry_timeout: Duration,
    reads_stale: bool,
}

/// An API request that can be retried.
#[derive(Debug)]
pub(crate) struct ApiRequest {
    method: Method,
    prefix: &'static str,
    /// Path and query, relative to `prefix`.
    target: String,
    payload: RequestBody,
    idempotency_key: Option<String>,
    /// Value of the `If-Match` header.
    etag: Option<LogIndex>,
    accept: &'static str,
    response_timeout: Duration,
}

#[derive(Debug)]
enum RequestBody {
    None,
    Json(Vec<u8>),
    Zstd(Vec<u8>),
}

/// A streaming response body.
pub(crate) struct ResponseStream {
    pub(crate) endpoint: Endpoint,
    pub(crate) reader: ureq::BodyReader<'static>,
}

/// Failure of a single attempt against one endpoint.
enum AttemptError {
    /// The connection failed.
    Connection(EndpointError),
    /// The member is busy or has no leader. Another member or a later retry may succeed.
    Retryable { after: Option<Duration>, error: ClientError },
    /// An error that every member would return, so the request is not retried.
    Permanent(ClientError),
}

/// The error after a request has failed on every API endpoint. `pause` is the delay before trying
/// them again, or `None` if a retry would not help.
struct RoundError {
    error: ClientError,
    pause: Option<Duration>,
}

/// How long a connection and its TLS handshake may take before the next endpoint is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for an API response. Exceeds the 10 s for which a member waits for a Raft leader, so
/// that the member's own error arrives first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a member may take to receive, verify and store an uploaded image chunk or manifest.
const BLOB_RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of a single read or write. Exceeds the 15 s keep-alive interval of event streams.
const IO_TIMEOUT: Duration = Duration::from_secs(45);
/// How long to retry a busy or leaderless cluster. An election takes under 2 s and a member restart
/// under 10 s.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before retrying when all endpoints are unreachable.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Maximum size of an API response: about eight times the size of a full list page (1,000 VMs at 4
/// KiB each).
const RESPONSE_BYTES_MAX: u64 = 32 << 20;

impl Client {
    pub(crate) fn new(context: &Context) -> Self {
        let tls = TlsConfig::builder()
            .root_certs(RootCerts::new_with_certs(&context.roots))
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .build();
        let agent = ureq::Agent::config_builder()
            .tls_config(tls)
            .https_only(true)
            .http_status_as_error(false)
            // Members never redirect, and following a redirect could leak the token.
            .max_redirects(0)
            // Ignore proxy environment variables: members are reached directly.
            .proxy(None)
            .user_agent(concat!("novacron/", env!("CARGO_PKG_VERSION")))
            .timeout_resolve(Some(CONNECT_TIMEOUT))
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_per_read(Some(IO_TIMEOUT))
            .timeout_per_write(Some(IO_TIMEOUT))
            .build()
            .new_agent();
        Self {
            agent,
            roots: context.roots.clone(),
            endpoints: context.endpoints.clone(),
            context: Arc::new(Mutex::new(context.clone())),
            project: context.project.clone(),
            peer: None,
            preferred: AtomicUsize::new(0),
            reached: AtomicBool::new(false),
            outage_reported: AtomicBool::new(false),
            retry_timeout: RETRY_TIMEOUT,
            reads_stale: false,
        }
    }

    /// Sets whether reads may be served from a member's local, possibly stale, state.
    #[must_use]
    pub(crate) fn with_stale_reads(self, reads_stale: bool) -> Self {
        Self { reads_stale, ..self }
    }

    /// Sets the peer cluster in which requests act.
    #[must_use]
    pub(crate) fn with_peer(self, peer: Option<Name>) -> Self {
        Self { peer, ..self }
    }

    pub(crate) fn acts_in_peer(&self) -> bool {
        self.peer.is_some()
    }

    /// Sets how long failed requests are retried.
    #[must_use]
    pub(crate) fn with_retry_timeout(self, retry_timeout: Duration) -> Self {
        Self { retry_timeout, ..self }
    }

    /// Returns a client for a single endpoint, without failover.
    pub(crate) fn only(&self, endpoint: &Endpoint) -> Self {
        Self {
            agent: self.agent.clone(),
            roots: self.roots.clone(),
            endpoints: vec![endpoint.clone()],
            context: Arc::clone(&self.context),
            project: self.project.clone(),
            peer: self.peer.clone(),
            preferred: AtomicUsize::new(0),
            reached: AtomicBool::new(false),
            outage_reported: AtomicBool::new(false),
            retry_timeout: self.retry_timeout,
            reads_stale: self.reads_stale,
        }
    }

    /// Makes later requests try `endpoint` first.
    pub(crate) fn prefer(&self, endpoint: &Endpoint) {
        let at = self.endpoints.iter().position(|known| known == endpoint).unwrap_or(0);
        self.preferred.store(at, Ordering::Relaxed);
    }

    /// Endpoints in the order in which the next call tries them.
    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        let first = self.preferred.load(Ordering::Relaxed);
        let turn = |at: usize| self.endpoints[(first + at) % self.endpoints.len()].clone();
        (0..self.endpoints.len()).map(turn).collect()
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, target: &str) -> JsonResult<T> {
        self.execute(&ApiRequest::get(target))?.json()
    }

    /// Fetches all pages of a list. `target` may include a query.
    pub(crate) fn list<T: DeserializeOwned>(&self, target: &str) -> JsonResult<Vec<T>> {
        let mut values = Vec::new();
        let mut views = Vec::new();
        let mut page_token: Option<String> = None;
        loop {
            let separator = if target.contains('?') { '&' } else { '?' };
            let mut page =
                format!("{target}{separator}limit={}", novacron_protocol::limits::PAGE_LIMIT_MAX);
            if let Some(token) = page_token {
                page.push_str(&format!("&page_token={}", encode(&token)));
            }
            let response: JsonResponse<Page<T>> = self.get(&page)?;
            if let Value::Object(mut object) = response.value
                && let Some(Value::Array(items)) = object.remove("items")
            {
                values.extend(items);
            }
            views.extend(response.view.items);
            page_token = response.view.next_page_token;
            if page_token.is_none() {
                return Ok(JsonResponse { value: Value::Array(values), view: views });
            }
        }
    }

    /// Sends an idempotent POST with a JSON body.
    pub(crate) fn post<T: DeserializeOwned>(
        &self,
        target: &str,
        body: &impl Serialize,
    ) -> JsonResult<T> {
        self.execute(&ApiRequest::post_json(target, body))?.json()
    }

    /// Sends an idempotent POST without a body.
    pub(crate) fn post_empty<T: DeserializeOwned>(&self, target: &str) -> JsonResult<T> {
        self.execute(&ApiRequest::post_empty(target))?.json()
    }

    /// Sends an idempotent PUT with a JSON body.
    pub(crate) fn put<T: DeserializeOwned>(
        &self,
        target: &str,
        body: &impl Serialize,
    ) -> JsonResult<T> {
        self.execute(&ApiRequest::put_json(target, body))?.json()
    }

    /// Sends a read-only query as a POST, because it is too long for a URL.
    pub(crate) fn query<T: DeserializeOwned>(
        &self,
        target: &str,
        body: &impl Serialize,
    ) -> JsonResult<T> {
        self.execute(&ApiRequest::post(target, RequestBody::Json(to_json(body))))?.json()
    }

    pub(crate) fn delete(&self, target: &str) -> Result<RawResponse, ClientError> {
        self.execute(&ApiRequest::new(Method::DELETE, target).idempotent())
    }

    /// Uploads a zstd-compressed image chunk or manifest.
    pub(crate) fn put_blob(&self, digest: Digest, frames: Vec<u8>) -> Result<(), ClientError> {
        let mut request = ApiRequest::new(Method::PUT, &format!("/blobs/{digest}"));
        request.payload = RequestBody::Zstd(frames);
        request.response_timeout = BLOB_RESPONSE_TIMEOUT;
        self.execute(&request).map(drop)
    }

    /// Sends a request with failover and retries, and buffers the response.
    pub(crate) fn execute(&self, request: &ApiRequest) -> Result<RawResponse, ClientError> {
        self.authenticated(|authorization| self.buffered(request, Some(authorization)))
    }

    /// Sends a request without credentials or a project, for the routes that log in.
    pub(crate) fn public<T: DeserializeOwned>(&self, request: &ApiRequest) -> JsonResult<T> {
        self.buffered(request, None)?.json()
    }

    fn buffered(
        &self,
        request: &ApiRequest,
        authorization: Option<&str>,
    ) -> Result<RawResponse, ClientError> {
        self.with_retries(request, authorization, |response, endpoint| {
            RawResponse::read(response, endpoint, RESPONSE_BYTES_MAX)
        })
    }

    /// Sends a request with failover and retries, and streams the response.
    pub(crate) fn open(&self, request: &ApiRequest) -> Result<ResponseStream, ClientError> {
        self.authenticated(|authorization| {
            self.with_retries(request, Some(authorization), |response, endpoint| {
                Ok(ResponseStream {
                    endpoint: endpoint.clone(),
                    reader: response.into_body().into_reader(),
                })
            })
        })
    }

    fn with_retries<T>(
        &self,
        request: &ApiRequest,
        authorization: Option<&str>,
        read: impl Fn(http::Response<ureq::Body>, &Endpoint) -> Result<T, EndpointError>,
    ) -> Result<T, ClientError> {
        let started = Instant::now();
        loop {
            let RoundError { error, pause } =
                match self.try_endpoints(request, authorization, &read) {
                    Ok(response) => {
                        self.outage_reported.store(false, Ordering::Relaxed);
                        return Ok(response);
                    }
                    Err(miss) => miss,
                };
            let Some(pause) = pause
                .filter(|pause| *pause <= self.retry_timeout.saturating_sub(started.elapsed()))
            else {
                return Err(error);
            };
            if !self.outage_reported.swap(true, Ordering::Relaxed) {
                let seconds = self.retry_timeout.as_secs();
                output::note(&format!("{error}; trying again for up to {seconds} s"));
            }
            thread::sleep(pause);
        }
    }

    /// Sends `request` to each API endpoint in order, until one succeeds or returns a permanent
    /// error.
    fn try_endpoints<T>(
        &self,
        request: &ApiRequest,
        authorization: Option<&str>,
        read: impl Fn(http::Response<ureq::Body>, &Endpoint) -> Result<T, EndpointError>,
    ) -> Result<T, RoundError> {
        let first = self.preferred.load(Ordering::Relaxed);
        let mut faults = Vec::new();
        let mut later: Option<RoundError> = None;
        for turn in 0..self.endpoints.len() {
            let at = (first + turn) % self.endpoints.len();
            let outcome = self.try_endpoint(request, authorization, &self.endpoints[at], &read);
            if !matches!(outcome, Err(AttemptError::Connection(_))) {
                self.reached.store(true, Ordering::Relaxed);
            }
            match outcome {
                Ok(response) => {
                    self.preferred.store(at, Ordering::Relaxed);
                    return Ok(response);
                }
                Err(AttemptError::Permanent(error)) => {
                    self.preferred.store(at, Ordering::Relaxed);
                    return Err(RoundError { error, pause: None });
                }
                Err(AttemptError::Connection(fault)) => faults.push(fault),
                Err(AttemptError::Retryable { after, error }) => {
                    let sooner = |known: &RoundError| match (after, known.pause) {
                        (Some(after), Some(pause)) => after < pause,
                        (after, pause) => after.is_some() && pause.is_none(),
                    };
                    if later.as_ref().is_none_or(sooner) {
                        later = Some(RoundError { error, pause: after });
                    }
                }
            }
        }
        let should_retry = self.reached.load(Ordering::Relaxed);
        Err(later.unwrap_or_else(|| RoundError {
            error: ClientError::Unreachable { faults },
            pause: should_retry.then_some(RETRY_DELAY),
        }))
    }

    /// Sends a request to one endpoint, without retries.
    fn try_endpoint<T>(
        &self,
        request: &ApiRequest,
        authorization: Option<&str>,
        endpoint: &Endpoint,
        read: impl Fn(http::Response<ureq::Body>, &Endpoint) -> Result<T, EndpointError>,
    ) -> Result<T, AttemptError> {
        let fault =
            |error: &ureq::Error| AttemptError::Connection(EndpointError::of(endpoint, error));
        let response =
            self.send(request, authorization, endpoint).map_err(|error| fault(&error))?;
        if response.status().is_success() {
            return read(response, endpoint).map_err(AttemptError::Connection);
        }
        let retry_after = response::retry_after(&response);
        let reply = RawResponse::read(response, endpoint, RESPONSE_BYTES_MAX)
            .map_err(AttemptError::Connection)?;
        let status = reply.status;
        let error = reply.into_error();
        match status {
            429 | 503 => Err(AttemptError::Retryable { after: retry_after, error }),
            _ => Err(AttemptError::Permanent(error)),
        }
    }

    fn send(
        &self,
        request: &ApiRequest,
        authorization: Option<&str>,
        endpoint: &Endpoint,
    ) -> Result<http::Response<ureq::Body>, ureq::Error> {
        let mut builder = http::Request::builder()
            .method(request.method.clone())
            .header("accept", request.accept);
        let mut target = request.target.clone();
        if let Some(authorization) = authorization {
            builder = builder.header("authorization", authorization);
            target = self.in_project(&target);
            if self.reads_stale && request.method == Method::GET {
                target = with_default(&target, "consistency", "stale");
            }
        }
        builder = builder.uri(format!("{endpoint}{}{target}", request.prefix));
        if let Some(key) = &request.idempotency_key {
            builder = builder.header(novacron_api::IDEMPOTENCY_KEY_HEADER, key);
        }
        // OpenTelemetry passes trace context to child processes in this variable.
        if let Ok(parent) = std::env::var("TRACEPARENT")
            && let Ok(parent) = http::HeaderValue::from_str(&parent)
        {
            builder = builder.header("traceparent", parent);
        }
        if let Some(etag) = request.etag {
            builder = builder.header("if-match", format!("\"{etag}\""));
        }
        let (media_type, bytes) = match &request.payload {
            RequestBody::None => {
                return self.agent.run(self.with_timeouts(request, builder.body(())?));
            }
            RequestBody::Json(bytes) => ("application/json", bytes),
            RequestBody::Zstd(bytes) => ("application/zstd", bytes),
        };
        let built = builder.header("content-type", media_type).body(bytes)?;
        self.agent.run(self.with_timeouts(request, built))
    }

    /// Adds the selected project and peer to `target`, unless it names them.
    fn in_project(&self, target: &str) -> String {
        let target = match &self.project {
            Some(project) => with_default(target, "project", project.as_str()),
            None => target.to_owned(),
        };
        match &self.peer {
            // The list of kinds describes the API, and is needed to build other requests.
            Some(peer) if !target.starts_with("/kinds") => {
                with_default(&target, "cluster", peer.as_str())
            }
            _ => target,
        }
    }

    /// Configures `built` to wait up to `request.response_timeout` for the HTTP response.
    fn with_timeouts<S: ureq::AsSendBody>(
        &self,
        request: &ApiRequest,
        built: http::Request<S>,
    ) -> http::Request<S> {
        self.agent
            .configure_request(built)
            .timeout_recv_response(Some(request.response_timeout))
            .timeout_per_read(Some(IO_TIMEOUT.max(request.response_timeout)))
            .build()
    }
}

impl ApiRequest {
    fn new(method: Method, target: &str) -> Self {
        Self {
            method,
            prefix: novacron_api::PREFIX,
            target: target.to_owned(),
            payload: RequestBody::None,
            idempotency_key: None,
            etag: None,
            accept: "application/json, application/problem+json",
            response_timeout: RESPONSE_TIMEOUT,
        }
    }

    pub(crate) fn get(target: &str) -> Self {
        Self::new(Method::GET, target)
    }

    /// Builds a GET of a route outside `/api/v1`, such as `/metrics`.
    pub(crate) fn get_unversioned(target: &str) -> Self {
        Self { prefix: "", ..Self::get(target) }
    }

    fn post(target: &str, payload: RequestBody) -> Self {
        Self { payload, ..Self::new(Method::POST, target) }
    }

    /// Builds a POST with a JSON body and an idempotency key.
    pub(crate) fn post_json(target: &str, body: &impl Serialize) -> Self {
        Self::post(target, RequestBody::Json(to_json(body))).idempotent()
    }

    /// Builds a PUT that succeeds only if the resource still has `etag`.
    pub(crate) fn replace(target: &str, body: &impl Serialize, etag: LogIndex) -> Self {
        Self { etag: Some(etag), ..Self::put_json(target, body) }
    }

    /// Builds a PUT with a JSON body and an idempotency key.
    pub(crate) fn put_json(target: &str, body: &impl Serialize) -> Self {
        let payload = RequestBody::Json(to_json(body));
        Self { payload, ..Self::new(Method::PUT, target) }.idempotent()
    }

    /// Builds a POST with an idempotency key and no body.
    pub(crate) fn post_empty(target: &str) -> Self {
        Self::post(target, RequestBody::None).idempotent()
    }

    fn idempotent(self) -> Self {
        Self { idempotency_key: Some(Uuid::new_v4().to_string()), ..self }
    }

    /// Extends the response timeout, for long polls and slow validation.
    #[must_use]
    pub(crate) fn extend_timeout(self, wait: Duration) -> Self {
        Self { response_timeout: self.response_timeout + wait, ..self }
    }

    /// Sets the `Accept` header, for responses that are not JSON.
    #[must_use]
    pub(crate) fn accept(self, accept: &'static str) -> Self {
        Self { accept, ..self }
    }
}

/// Percent-encodes a path segment or query value (RFC 3986).
pub(crate) fn encode(text: &str) -> String {
    const ESCAPED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Appends a query parameter to `target`, unless it is already present.
fn with_default(target: &str, name: &str, value: &str) -> String {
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

#[cfg(test)]
mod tests;
