//! HTTPS client for the API, with failover between members.
//!
//! A write keeps its idempotency key across retries, so the cluster applies it once.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use anyhow::{Context as _, Result, anyhow, ensure};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::Deserialize;
use serde_json::Value;
use ureq::http::{self, Method};
use ureq::tls::{Certificate, RootCerts, TlsConfig};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Exceeds the 10 s for which a member waits for a Raft leader.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long after its first failure a request is retried. Covers an election or a member's restart.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// About eight times the size of a full page of VMs.
const RESPONSE_BYTES_MAX: u64 = 32 << 20;

/// Calls the API of one cluster.
pub struct Client {
    agent: ureq::Agent,
    endpoints: Vec<String>,
    /// Index of the endpoint to try first.
    preferred: AtomicUsize,
    token: String,
    /// The project of resources that name none.
    pub project: String,
    /// How long to wait for one operation or image transfer.
    pub timeout: Duration,
}

pub struct ApiRequest<'a> {
    pub method: Method,
    /// Path and query, relative to `/api/v1`.
    pub target: String,
    pub body: RequestBody<'a>,
    /// Makes the request fail if the object has changed since it had this `etag`.
    pub etag: Option<u64>,
}

pub enum RequestBody<'a> {
    None,
    Json(&'a Value),
    File(&'a Path),
}

/// An error response of the API (RFC 9457).
#[derive(Debug, Deserialize)]
pub struct Problem {
    pub code: String,
    detail: String,
    hint: Option<String>,
    #[serde(default)]
    pub errors: Vec<FieldError>,
    request_id: String,
}

#[derive(Debug, Deserialize)]
pub struct FieldError {
    pointer: String,
    message: String,
}

/// The failure of one attempt.
enum AttemptError {
    /// Another member, or this one after the delay, may succeed.
    Retryable(anyhow::Error, Duration),
    Permanent(anyhow::Error),
}

impl Client {
    /// Without `ca_pem`, the client trusts the system's CAs.
    ///
    /// # Errors
    /// If there is no endpoint, an endpoint is not an HTTPS URL, or `ca_pem` is invalid.
    pub fn new(
        endpoints: Vec<String>,
        ca_pem: Option<&str>,
        token: String,
        project: String,
        timeout: Duration,
    ) -> Result<Self> {
        ensure!(!endpoints.is_empty(), "set `endpoints`, `config_file` or NOVACRON_CONFIG");
        for endpoint in &endpoints {
            ensure!(endpoint.starts_with("https://"), "endpoint `{endpoint}` is not an HTTPS URL");
        }
        let roots = match ca_pem {
            Some(pem) => CertificateDer::pem_slice_iter(pem.as_bytes())
                .collect::<Result<Vec<_>, _>>()
                .ok()
                .filter(|roots| !roots.is_empty())
                .context("`ca_pem` is not a PEM certificate")?,
            None => rustls_native_certs::load_native_certs().certs,
        };
        let roots: Vec<_> = roots.iter().map(|der| Certificate::from_der(der).to_owned()).collect();
        #[allow(deprecated, reason = "tonic and the other NovaCron programs also use ring")]
        let crypto = Arc::new(rustls::crypto::ring::default_provider());
        let tls = TlsConfig::builder()
            .root_certs(RootCerts::new_with_certs(&roots))
            .unversioned_rustls_crypto_provider(crypto)
            .build();
        let agent = ureq::Agent::config_builder()
            .tls_config(tls)
            .http_status_as_error(false)
            // Members never redirect, and following a redirect could leak the token.
            .max_redirects(0)
            .proxy(None)
            .user_agent(concat!(env!("CARGO_PKG_NAME"), "/", env!("CARGO_PKG_VERSION")))
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .build()
            .new_agent();
        Ok(Self { agent, endpoints, preferred: AtomicUsize::new(0), token, project, timeout })
    }

    /// Sends `request`, and returns the JSON of the response, or null if it is empty.
    ///
    /// # Errors
    /// A [`Problem`] if the API refuses the request, or another error if no member responds.
    pub fn send(&self, request: &ApiRequest<'_>) -> Result<Value> {
        let key = uuid::Uuid::new_v4().to_string();
        let mut deadline = None;
        loop {
            let (first, count) = (self.preferred.load(Ordering::Relaxed), self.endpoints.len());
            let (mut failures, mut delay) = (Vec::new(), RETRY_DELAY);
            for at in (first..first + count).map(|at| at % count) {
                match self.attempt(&self.endpoints[at], request, &key) {
                    Ok(response) => {
                        self.preferred.store(at, Ordering::Relaxed);
                        return Ok(response);
                    }
                    Err(AttemptError::Permanent(error)) => return Err(error),
                    Err(AttemptError::Retryable(error, wait)) => {
                        failures.push(error.to_string());
                        delay = delay.max(wait);
                    }
                }
            }
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + RETRY_TIMEOUT);
            ensure!(
                delay < deadline.saturating_duration_since(Instant::now()),
                failures.join("\n")
            );
            thread::sleep(delay);
        }
    }

    fn attempt(
        &self,
        endpoint: &str,
        request: &ApiRequest<'_>,
        key: &str,
    ) -> Result<Value, AttemptError> {
        let mut builder = http::Request::builder()
            .method(request.method.clone())
            .uri(format!("{}/api/v1{}", endpoint.trim_end_matches('/'), request.target))
            .header("authorization", format!("Bearer {}", self.token));
        if request.method != Method::GET {
            builder = builder.header("idempotency-key", key);
        }
        if let Some(etag) = request.etag {
            builder = builder.header("if-match", format!("\"{etag}\""));
        }
        // A member responds to an image import only when the transfer is complete.
        let is_transfer = request.target.starts_with("/image-imports/");
        let timeout = if is_transfer { self.timeout } else { RESPONSE_TIMEOUT };
        let exchange = match request.body {
            // An empty body gives the request a length, which proxies may require.
            RequestBody::None if request.method == Method::POST => {
                self.exchange(builder, "", timeout)
            }
            RequestBody::None => self.exchange(builder, (), timeout),
            RequestBody::Json(json) => {
                let builder = builder.header("content-type", "application/json");
                self.exchange(builder, json.to_string(), timeout)
            }
            RequestBody::File(path) => {
                let file = open(path).map_err(AttemptError::Permanent)?;
                // Lets the member refuse the request before the upload starts.
                let builder = builder
                    .header("content-type", "application/octet-stream")
                    .header("expect", "100-continue");
                self.exchange(builder, file, timeout)
            }
        };
        let response = exchange.map_err(|error| {
            let is_permanent = match &error {
                ureq::Error::Io(cause) => {
                    cause.get_ref().is_some_and(|it| it.is::<rustls::Error>())
                }
                ureq::Error::Http(_) | ureq::Error::BadUri(_) | ureq::Error::Rustls(_) => true,
                _ => false,
            };
            let error = anyhow!("no response from {endpoint}: {error}");
            match is_permanent {
                true => AttemptError::Permanent(error),
                false => AttemptError::Retryable(error, RETRY_DELAY),
            }
        })?;
        let (status, body) = (response.status(), response.body());
        if status.is_success() && body.is_empty() {
            return Ok(Value::Null);
        }
        if let (true, Ok(json)) = (status.is_success(), serde_json::from_slice(body)) {
            return Ok(json);
        }
        let error = serde_json::from_slice::<Problem>(body).map_or_else(
            |_| anyhow!("{endpoint} sent a response ({status}) that is not from NovaCron's API"),
            anyhow::Error::new,
        );
        let seconds =
            response.headers().get("retry-after").and_then(|it| it.to_str().ok()?.parse().ok());
        Err(match status.as_u16() {
            429 | 502..=504 => {
                AttemptError::Retryable(error, seconds.map_or(RETRY_DELAY, Duration::from_secs))
            }
            _ => AttemptError::Permanent(error),
        })
    }

    fn exchange(
        &self,
        builder: http::request::Builder,
        body: impl ureq::AsSendBody,
        timeout: Duration,
    ) -> Result<http::Response<Vec<u8>>, ureq::Error> {
        let request = self.agent.configure_request(builder.body(body)?);
        let response = self.agent.run(request.timeout_global(Some(timeout)).build())?;
        let (head, mut body) = response.into_parts();
        let body = body.with_config().limit(RESPONSE_BYTES_MAX).read_to_vec()?;
        Ok(http::Response::from_parts(head, body))
    }
}

/// Opens a file, with its path in the error.
pub fn open(path: &Path) -> Result<File> {
    File::open(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Returns whether `error` is the API's problem `code`.
pub fn is_problem(error: &anyhow::Error, code: &str) -> bool {
    error.downcast_ref::<Problem>().is_some_and(|problem| problem.code == code)
}

impl FieldError {
    /// Returns the steps of the path to the resource's attribute.
    pub fn steps(&self) -> impl Iterator<Item = &str> {
        self.pointer.strip_prefix("/spec").unwrap_or(&self.pointer).split('/').skip(1)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The detail often only repeats a field error.
        if !self.errors.iter().any(|it| self.detail.ends_with(&it.message)) {
            writeln!(f, "{}", self.detail)?;
        }
        for error in &self.errors {
            match error.steps().collect::<Vec<_>>().join(".").as_str() {
                "" => writeln!(f, "{}", error.message)?,
                path => writeln!(f, "{path}: {}", error.message)?,
            }
        }
        if self.code == "name-taken" {
            writeln!(f, "hint: to manage the existing object, import it")?;
        } else if let Some(hint) = &self.hint {
            writeln!(f, "hint: {hint}")?;
        }
        write!(f, "({}, request {})", self.code, self.request_id)
    }
}

impl std::error::Error for Problem {}
