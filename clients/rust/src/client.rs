//! Failover between members, and retries.

use std::fmt::Debug;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use novacron_api::identity::login::ConfirmLogin;
use novacron_api::{Page, ProblemCode};
use novacron_protocol::{Digest, Name};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use ureq::http::{self, Method};
use ureq::tls::Certificate;

use crate::endpoint::Endpoint;
use crate::error::{ClientError, EndpointError};
use crate::request::{ApiRequest, RequestBody, encode, with_default};
use crate::response::{self, JsonResponse, RawResponse};
use crate::token::BearerToken;

/// The source of the token for each request.
pub trait Credentials: Debug + Send + Sync {
    /// Returns the token to send. `refused` is a token that a member has just refused. An
    /// implementation may obtain a new one through [`Client::public`].
    ///
    /// # Errors
    /// If there is no token.
    fn token(
        &self,
        client: &Client,
        refused: Option<&BearerToken>,
    ) -> Result<BearerToken, ClientError>;

    /// Returns the user's password when a member asks for it again, or `None` to let the request fail.
    fn password(&self) -> Option<String> {
        None
    }
}

impl Credentials for BearerToken {
    fn token(&self, _: &Client, _: Option<&BearerToken>) -> Result<BearerToken, ClientError> {
        Ok(self.clone())
    }
}

/// Result of a request that returns JSON.
pub type JsonResult<T> = Result<JsonResponse<T>, ClientError>;

/// Calls the API of one cluster. A call fails with a [`ClientError`].
#[derive(Debug)]
pub struct Client {
    agent: ureq::Agent,
    /// The only trusted root certificates.
    pub(crate) roots: Vec<Certificate<'static>>,
    endpoints: Vec<Endpoint>,
    credentials: Arc<dyn Credentials>,
    /// Tells the user about retries and reconnections.
    pub(crate) notify: fn(&str),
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
    /// Whether an outage is retried even if no member has responded yet, or asked for a retry.
    always_retries: bool,
    reads_stale: bool,
}

/// A streaming response body.
#[derive(derive_more::Debug)]
#[debug("ResponseStream({endpoint})")]
pub struct ResponseStream {
    pub endpoint: Endpoint,
    pub reader: ureq::BodyReader<'static>,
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
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a member may take to receive, verify and store an uploaded image chunk or manifest.
const BLOB_RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout of a single read or write. Exceeds the 15 s keep-alive interval of event streams.
const IO_TIMEOUT: Duration = Duration::from_secs(45);

/// How long to retry a busy or leaderless cluster. An election takes under 2 s and a member restart
/// under 10 s.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// Delay before retrying when all endpoints are unreachable.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Size of the connection pool, so that many threads can share a client without reconnecting.
const IDLE_CONNECTIONS_MAX: usize = 128;
/// Maximum size of an API response: about eight times the size of a full list page (1,000 VMs at 4
/// KiB each).
const RESPONSE_BYTES_MAX: u64 = 32 << 20;

impl Client {
    /// Creates a client that tries `endpoints` in order, and trusts only `roots`.
    pub fn new(
        endpoints: Vec<Endpoint>,
        roots: Vec<Certificate<'static>>,
        credentials: impl Credentials + 'static,
    ) -> Self {
        let agent = novacron_http::config(&roots)
            .https_only(true)
            .max_idle_connections(IDLE_CONNECTIONS_MAX)
            .max_idle_connections_per_host(IDLE_CONNECTIONS_MAX)
            .timeout_resolve(Some(CONNECT_TIMEOUT))
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_per_read(Some(IO_TIMEOUT))
            .timeout_per_write(Some(IO_TIMEOUT))
            .build()
            .new_agent();
        Self {
            agent,
            roots,
            endpoints,
            credentials: Arc::new(credentials),
            notify: |_| {},
            project: None,
            peer: None,
            preferred: AtomicUsize::new(0),
            reached: AtomicBool::new(false),
            outage_reported: AtomicBool::new(false),
            retry_timeout: RETRY_TIMEOUT,
            always_retries: false,
            reads_stale: false,
        }
    }

    /// Sets the project in which requests act unless they name one. `None` leaves it to the API.
    #[must_use]
    pub fn with_project(self, project: Option<Name>) -> Self {
        Self { project, ..self }
    }

    /// Sets the function that tells the user about retries and reconnections.
    #[must_use]
    pub fn with_notices(self, notify: fn(&str)) -> Self {
        Self { notify, ..self }
    }

    /// Retries every outage, also at the first request. This suits programs that run unattended.
    #[must_use]
    pub fn always_retrying(self) -> Self {
        Self { always_retries: true, ..self }
    }

    /// Sets whether reads may be served from a member's local, possibly stale, state.
    #[must_use]
    pub fn with_stale_reads(self, reads_stale: bool) -> Self {
        Self { reads_stale, ..self }
    }

    /// Sets the peer cluster in which requests act.
    #[must_use]
    pub fn with_peer(self, peer: Option<Name>) -> Self {
        Self { peer, ..self }
    }

    /// Whether requests are forwarded to a peer cluster.
    pub fn acts_in_peer(&self) -> bool {
        self.peer.is_some()
    }

    /// Sets how long failed requests are retried.
    #[must_use]
    pub fn with_retry_timeout(self, retry_timeout: Duration) -> Self {
        Self { retry_timeout, ..self }
    }

    /// Returns a client for a single endpoint, without failover.
    pub fn only(&self, endpoint: &Endpoint) -> Self {
        Self {
            agent: self.agent.clone(),
            roots: self.roots.clone(),
            endpoints: vec![endpoint.clone()],
            credentials: Arc::clone(&self.credentials),
            notify: self.notify,
            project: self.project.clone(),
            peer: self.peer.clone(),
            preferred: AtomicUsize::new(0),
            reached: AtomicBool::new(false),
            outage_reported: AtomicBool::new(false),
            retry_timeout: self.retry_timeout,
            always_retries: self.always_retries,
            reads_stale: self.reads_stale,
        }
    }

    /// Makes later requests try `endpoint` first.
    pub fn prefer(&self, endpoint: &Endpoint) {
        let at = self.endpoints.iter().position(|known| known == endpoint).unwrap_or(0);
        self.preferred.store(at, Ordering::Relaxed);
    }

    /// Endpoints in the order in which the next call tries them.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let first = self.preferred.load(Ordering::Relaxed);
        let turn = |at: usize| self.endpoints[(first + at) % self.endpoints.len()].clone();
        (0..self.endpoints.len()).map(turn).collect()
    }

    /// Sends a GET.
    pub fn get<T: DeserializeOwned>(&self, target: &str) -> JsonResult<T> {
        self.execute(&ApiRequest::get(target))?.json()
    }

    /// Fetches all pages of a list. `target` may include a query.
    pub fn list<T: DeserializeOwned>(&self, target: &str) -> JsonResult<Vec<T>> {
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
    pub fn post<T: DeserializeOwned>(&self, target: &str, body: &impl Serialize) -> JsonResult<T> {
        self.execute(&ApiRequest::post_json(target, body))?.json()
    }

    /// Sends an idempotent POST without a body.
    pub fn post_empty<T: DeserializeOwned>(&self, target: &str) -> JsonResult<T> {
        self.execute(&ApiRequest::post_empty(target))?.json()
    }

    /// Sends an idempotent PUT with a JSON body.
    pub fn put<T: DeserializeOwned>(&self, target: &str, body: &impl Serialize) -> JsonResult<T> {
        self.execute(&ApiRequest::put_json(target, body))?.json()
    }

    /// Sends a read-only query as a POST, because it is too long for a URL.
    pub fn query<T: DeserializeOwned>(&self, target: &str, body: &impl Serialize) -> JsonResult<T> {
        self.execute(&ApiRequest { idempotency_key: None, ..ApiRequest::post_json(target, body) })?
            .json()
    }

    /// Sends an idempotent DELETE.
    pub fn delete(&self, target: &str) -> Result<RawResponse, ClientError> {
        self.execute(&ApiRequest::new(Method::DELETE, target))
    }

    /// Uploads a zstd-compressed image chunk or manifest.
    pub fn put_blob(&self, digest: Digest, frames: Vec<u8>) -> Result<(), ClientError> {
        let mut request = ApiRequest::new(Method::PUT, &format!("/blobs/{digest}"));
        // Blobs are addressed by content, so a repeated upload is harmless.
        request.idempotency_key = None;
        request.payload = RequestBody::Zstd(frames);
        request.response_timeout = BLOB_RESPONSE_TIMEOUT;
        self.execute(&request).map(drop)
    }

    /// Sends a request with failover and retries, and buffers the response.
    pub fn execute(&self, request: &ApiRequest) -> Result<RawResponse, ClientError> {
        self.authenticated(|authorization| self.buffered(request, Some(authorization)))
    }

    /// Sends a request without credentials or a project, for the routes that log in.
    pub fn public<T: DeserializeOwned>(&self, request: &ApiRequest) -> JsonResult<T> {
        self.buffered(request, None)?.json()
    }

    /// Repeats the password of the login, which may then issue credentials for some minutes.
    pub fn confirm_login(&self, password: String) -> Result<(), ClientError> {
        let request = ApiRequest::post_json("/auth/confirm", &ConfirmLogin { password });
        self.with_token(|authorization| self.buffered(&request, Some(authorization))).map(drop)
    }

    /// Calls `send` with the `Authorization` header, and once more after confirming the login if a
    /// member asks for that.
    pub(crate) fn authenticated<T>(
        &self,
        send: impl Fn(&str) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        match self.with_token(&send) {
            Err(error) if error.is(ProblemCode::PasswordRequired) => {
                self.confirm_login(self.credentials.password().ok_or(error)?)?;
                self.with_token(&send)
            }
            result => result,
        }
    }

    /// Calls `send` with the `Authorization` header. If a member refuses the token, as it does after
    /// a signing key rotation, and the credentials have another, calls `send` once more.
    fn with_token<T>(
        &self,
        send: impl Fn(&str) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let token = self.credentials.token(self, None)?;
        match send(&token.header()) {
            Err(error) if error.is(ProblemCode::Unauthenticated) => {
                let renewed = self.credentials.token(self, Some(&token))?;
                if renewed == token { Err(error) } else { send(&renewed.header()) }
            }
            result => result,
        }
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
    pub fn open(&self, request: &ApiRequest) -> Result<ResponseStream, ClientError> {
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
        // An upload may fail after hours, so the time counts from the first failure.
        let (mut failed_at, limit) = (None, self.retry_timeout + request.extra_retries);
        loop {
            let RoundError { error, pause } =
                match self.try_endpoints(request, authorization, &read) {
                    Ok(response) => {
                        self.outage_reported.store(false, Ordering::Relaxed);
                        return Ok(response);
                    }
                    Err(miss) => miss,
                };
            let elapsed = failed_at.get_or_insert_with(Instant::now).elapsed();
            let Some(pause) = pause.filter(|pause| elapsed + *pause < limit) else {
                return Err(error);
            };
            if !self.outage_reported.swap(true, Ordering::Relaxed) {
                let seconds = limit.as_secs();
                (self.notify)(&format!("{error}; trying again for up to {seconds} s"));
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
        let should_retry = self.reached.load(Ordering::Relaxed)
            || self.always_retries && faults.iter().any(|fault| fault.reason.is_transient());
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
        let response = self.send(request, authorization, endpoint)?;
        if response.status().is_success() {
            return read(response, endpoint).map_err(AttemptError::Connection);
        }
        let retry_after = response::retry_after(&response);
        let reply = RawResponse::read(response, endpoint, RESPONSE_BYTES_MAX)
            .map_err(AttemptError::Connection)?;
        let status = reply.status;
        let error = reply.into_error();
        let after = retry_after.or(self.always_retries.then_some(RETRY_DELAY));
        match (status, &error) {
            // The last two come from a proxy that cannot reach the member.
            (429 | 503, _) | (502 | 504, ClientError::Malformed { .. }) => {
                Err(AttemptError::Retryable { after, error })
            }
            _ => Err(AttemptError::Permanent(error)),
        }
    }

    fn send(
        &self,
        request: &ApiRequest,
        authorization: Option<&str>,
        endpoint: &Endpoint,
    ) -> Result<http::Response<ureq::Body>, AttemptError> {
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
        let typed = |builder: http::request::Builder, media| builder.header("content-type", media);
        let response = match &request.payload {
            // An empty body gives the request a length, which proxies may require.
            RequestBody::None if request.method == Method::POST => self.run(request, builder, ""),
            RequestBody::None => self.run(request, builder, ()),
            RequestBody::Json(json) => self.run(request, typed(builder, "application/json"), json),
            RequestBody::Zstd(frames) => {
                self.run(request, typed(builder, "application/zstd"), frames)
            }
            RequestBody::File(path) => {
                let file = File::open(path).map_err(|error| {
                    let cause = format!("cannot read {}: {error}", path.display());
                    AttemptError::Permanent(ClientError::Local { cause, hint: None })
                })?;
                // Lets the member refuse the request before the upload starts.
                let builder = builder.header("expect", "100-continue");
                self.run(request, typed(builder, "application/octet-stream"), file)
            }
        };
        response.map_err(|error| AttemptError::Connection(EndpointError::of(endpoint, &error)))
    }

    /// Adds the selected project and peer to `target`, unless it names them.
    pub(crate) fn in_project(&self, target: &str) -> String {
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

    /// Sends `body`, and waits up to `request.response_timeout` for the HTTP response.
    fn run(
        &self,
        request: &ApiRequest,
        builder: http::request::Builder,
        body: impl ureq::AsSendBody,
    ) -> Result<http::Response<ureq::Body>, ureq::Error> {
        let configured = self
            .agent
            .configure_request(builder.body(body)?)
            .timeout_recv_response(Some(request.response_timeout))
            .timeout_per_read(Some(IO_TIMEOUT.max(request.response_timeout)));
        self.agent.run(configured.build())
    }
}
