//! Failures of API requests.

use std::error::Error as _;
use std::io;

use novacron_api::{Problem, ProblemCode};
use rustls::CertificateError;

use crate::endpoint::Endpoint;

/// Failure of an API request.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ClientError {
    /// All endpoints are unreachable. Holds one error per endpoint.
    #[error("cannot reach any member ({})", list(faults))]
    Unreachable { faults: Vec<EndpointError> },
    /// A member rejected the request.
    #[error("{}", detail(.0))]
    Rejected(Box<Problem>),
    /// The response cannot be parsed.
    #[error("cannot parse the response from {endpoint}: {detail}")]
    Malformed { endpoint: Endpoint, detail: String },
    /// The request cannot be sent, because its token or its file is unavailable.
    #[error("{cause}")]
    Local { cause: String, hint: Option<String> },
}

/// Connection failure of one endpoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{endpoint}: {reason}")]
pub struct EndpointError {
    pub endpoint: Endpoint,
    pub reason: ConnectionError,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionError {
    #[error("connection refused")]
    ConnectionRefused,
    #[error("timed out")]
    TimedOut,
    #[error("connection closed unexpectedly")]
    Closed,
    #[error("no such host")]
    NoSuchHost,
    #[error("the certificate is not from the cluster's CA")]
    UntrustedCertificate,
    #[error("the certificate is not valid for this address")]
    WrongAddress,
    #[error("the certificate is expired or not yet valid")]
    CertificateTime,
    #[error("TLS: {0}")]
    Tls(String),
    #[error("{0}")]
    Other(String),
}

impl ClientError {
    /// Whether a member rejected the request with the problem `code`.
    pub fn is(&self, code: ProblemCode) -> bool {
        matches!(self, Self::Rejected(problem) if problem.is(code))
    }
}

impl ConnectionError {
    /// Whether a retry may succeed without a change to the configuration.
    pub(crate) const fn is_transient(&self) -> bool {
        !matches!(self, Self::UntrustedCertificate | Self::WrongAddress | Self::CertificateTime)
    }
}

fn list(faults: &[EndpointError]) -> String {
    let texts: Vec<String> = faults.iter().map(ToString::to_string).collect();
    texts.join("; ")
}

/// Returns the message of an API error response. Internal errors include the request ID, for
/// searching the member's log.
fn detail(problem: &Problem) -> String {
    let detail = if problem.detail.is_empty() { &problem.title } else { &problem.detail };
    if problem.is(ProblemCode::Internal) && !problem.request_id.is_empty() {
        return format!("{detail} (request {})", problem.request_id);
    }
    detail.clone()
}

impl EndpointError {
    pub(crate) fn of(endpoint: &Endpoint, error: &ureq::Error) -> Self {
        Self { endpoint: endpoint.clone(), reason: reason(error) }
    }

    pub(crate) fn of_io(endpoint: &Endpoint, error: &io::Error) -> Self {
        Self { endpoint: endpoint.clone(), reason: io_reason(error) }
    }
}

fn reason(error: &ureq::Error) -> ConnectionError {
    match error {
        ureq::Error::Io(error) => io_reason(error),
        ureq::Error::Rustls(error) => tls_reason(error),
        ureq::Error::Timeout(_) => ConnectionError::TimedOut,
        ureq::Error::HostNotFound => ConnectionError::NoSuchHost,
        ureq::Error::ConnectionFailed => ConnectionError::Other("cannot connect".to_owned()),
        ureq::Error::Protocol(error) => ConnectionError::Other(format!("not HTTP: {error}")),
        other => ConnectionError::Other(other.to_string()),
    }
}

fn io_reason(error: &io::Error) -> ConnectionError {
    let inner = error.get_ref();
    if let Some(error) = inner.and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        return tls_reason(error);
    }
    if let Some(error) = inner.and_then(|inner| inner.downcast_ref::<ureq::Error>()) {
        return reason(error);
    }
    match error.kind() {
        io::ErrorKind::ConnectionRefused => ConnectionError::ConnectionRefused,
        io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock => ConnectionError::TimedOut,
        io::ErrorKind::ConnectionReset
        | io::ErrorKind::ConnectionAborted
        | io::ErrorKind::BrokenPipe
        | io::ErrorKind::UnexpectedEof => ConnectionError::Closed,
        _ => ConnectionError::Other(
            error.source().map_or_else(|| error.to_string(), ToString::to_string),
        ),
    }
}

fn tls_reason(error: &rustls::Error) -> ConnectionError {
    match error {
        rustls::Error::InvalidCertificate(error) => match error {
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                ConnectionError::UntrustedCertificate
            }
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                ConnectionError::WrongAddress
            }
            CertificateError::Expired
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYet
            | CertificateError::NotValidYetContext { .. } => ConnectionError::CertificateTime,
            other => ConnectionError::Tls(other.to_string()),
        },
        other => ConnectionError::Tls(other.to_string()),
    }
}
