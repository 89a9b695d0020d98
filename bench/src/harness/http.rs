//! JSON over HTTP client, for the baseline systems and for the load that is compared with theirs.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use serde::Serialize;
use serde::de::DeserializeOwned;
use ureq::tls::Certificate;

/// A client with a pool of connections. Cheap to clone; clones share the pool.
#[derive(Debug, Clone)]
pub(crate) struct Http {
    agent: ureq::Agent,
    authorization: Option<Arc<str>>,
}

impl Http {
    /// Creates an HTTP client without TLS or authentication, for third-party programs such as etcd.
    pub(crate) fn plain() -> Self {
        Self { agent: settings(&[]).build().new_agent(), authorization: None }
    }

    /// Creates a client that trusts the CA in `ca_pem` and sends the bearer `token`.
    pub(crate) fn trusting(ca_pem: &str, token: &str) -> Result<Self> {
        let ca = Certificate::from_pem(ca_pem.as_bytes()).context("parse CA certificate")?;
        let agent = settings(&[ca]).build().new_agent();
        Ok(Self { agent, authorization: Some(format!("Bearer {token}").into()) })
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, url: &str) -> Result<T> {
        let request = self.agent.get(url);
        read(url, self.authorized(request).call())
    }

    pub(crate) fn post<T: DeserializeOwned>(&self, url: &str, body: &impl Serialize) -> Result<T> {
        let request = self.agent.post(url);
        read(url, self.authorized(request).send_json(body))
    }

    fn authorized<B>(&self, request: ureq::RequestBuilder<B>) -> ureq::RequestBuilder<B> {
        match &self.authorization {
            Some(authorization) => request.header("authorization", &**authorization),
            None => request,
        }
    }
}

fn settings(
    roots: &[Certificate<'static>],
) -> ureq::config::ConfigBuilder<ureq::typestate::AgentScope> {
    novacron_http::config(roots)
        .max_idle_connections(CONNECTIONS_MAX)
        .max_idle_connections_per_host(CONNECTIONS_MAX)
        .timeout_global(Some(RESPONSE_WITHIN))
}

fn read<T: DeserializeOwned>(
    url: &str,
    response: Result<ureq::http::Response<ureq::Body>, ureq::Error>,
) -> Result<T> {
    let mut response = response.with_context(|| url.to_owned())?;
    let status = response.status();
    if !status.is_success() {
        bail!("{url}: {status}: {}", response.body_mut().read_to_string().unwrap_or_default());
    }
    response.body_mut().read_json().with_context(|| format!("read the response from {url}"))
}

/// HTTP request timeout. Exceeds the 10 s for which a member retries a request during leader
/// changes.
const RESPONSE_WITHIN: Duration = Duration::from_secs(15);
/// Size of the connection pool. Covers all load generator threads, so that measured latencies
/// include no reconnections.
const CONNECTIONS_MAX: usize = 128;
