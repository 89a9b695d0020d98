//! API client errors and their troubleshooting hints.

use std::error::Error as _;
use std::io;

use novacron_api::{Problem, ProblemCode};
use rustls::CertificateError;

use crate::context::Endpoint;
use crate::error::CliError;

/// Failure of an API request.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum ClientError {
    /// All endpoints are unreachable. Holds one error per endpoint.
    #[error("cannot reach any member ({})", list(faults))]
    Unreachable { faults: Vec<EndpointError> },
    /// A member rejected the request.
    #[error("{}", detail(.0))]
    Rejected(Box<Problem>),
    /// The response cannot be parsed.
    #[error("cannot parse the response from {endpoint}: {detail}")]
    Malformed { endpoint: Endpoint, detail: String },
    /// The context has no token, or its file cannot be updated.
    #[error(transparent)]
    Context(#[from] CliError),
}

/// Connection failure of one endpoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{endpoint}: {reason}")]
pub(crate) struct EndpointError {
    pub(crate) endpoint: Endpoint,
    pub(crate) reason: ConnectionError,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error("connection refused")]
    ConnectionRefused,
    #[error("timed out")]
    TimedOut,
    #[error("connection closed unexpectedly")]
    Closed,
    #[error("no such host")]
    NoSuchHost,
    #[error("the certificate is not from this context's cluster CA")]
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
    pub(crate) fn is(&self, code: ProblemCode) -> bool {
        matches!(self, Self::Rejected(problem) if problem.is(code))
    }

    fn hint(&self) -> Option<String> {
        match self {
            Self::Unreachable { faults } => Some(unreachable_hint(faults).to_owned()),
            Self::Rejected(problem) => {
                problem_hint(problem).map(str::to_owned).or_else(|| problem.hint.clone())
            }
            Self::Context(error) => error.hint_text().map(str::to_owned),
            Self::Malformed { .. } => Some(
                "the member may run a different release; check with `novacron doctor`".to_owned(),
            ),
        }
    }
}

impl From<ClientError> for CliError {
    fn from(error: ClientError) -> Self {
        let failure = match &error {
            ClientError::Rejected(problem) => from_problem(problem),
            _ => Self::new(error.to_string()),
        };
        match error.hint() {
            Some(hint) => failure.hint(hint),
            None => failure,
        }
    }
}

/// Converts an API error response to a CLI error, naming invalid fields by dotted path
/// (`spec.memory`). A single field error is omitted if the main message already contains it.
fn from_problem(problem: &Problem) -> CliError {
    let field = |pointer: &str| pointer.trim_start_matches('/').replace('/', ".");
    let cause = detail(problem);
    match &problem.errors[..] {
        [only] if cause.contains(&only.message) => {
            CliError::new(cause.replace(&only.pointer, &field(&only.pointer)))
        }
        errors => {
            let fields = errors.iter().map(|error| (field(&error.pointer), error.message.clone()));
            CliError::new(cause).fields(fields.collect())
        }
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

impl ConnectionError {
    /// Returns a troubleshooting hint for this connection error.
    pub(crate) fn hint(&self) -> &'static str {
        match self {
            Self::UntrustedCertificate => {
                "this context file may belong to another or a recreated cluster; use the \
                 cluster's current admin.toml"
            }
            Self::CertificateTime => "compare the clocks of this machine and the members",
            Self::WrongAddress => "use the API address shown by `novacron member list`",
            _ => "check that novacron-controlplane is running and that its API port is reachable",
        }
    }
}

/// Returns a troubleshooting hint for an unreachable cluster: a specific one if all endpoints
/// failed the same way, otherwise a pointer to `novacron doctor`.
fn unreachable_hint(faults: &[EndpointError]) -> &'static str {
    match faults {
        [first, rest @ ..] if rest.iter().all(|fault| fault.reason == first.reason) => {
            first.reason.hint()
        }
        _ => "`novacron doctor` checks each endpoint",
    }
}

/// Returns a troubleshooting hint for CLI users, if one exists for `problem`. It replaces the API's
/// own hint, which is written for direct HTTP clients.
fn problem_hint(problem: &Problem) -> Option<&'static str> {
    const HINTS: [(ProblemCode, &str); 5] = [
        (ProblemCode::Unauthenticated, "run `novacron login`, or ask an admin for new credentials"),
        (
            ProblemCode::Unavailable,
            "run `novacron doctor` to diagnose, or use `--stale` to read without a leader",
        ),
        (ProblemCode::NotLeader, "run `novacron doctor` to diagnose"),
        (ProblemCode::NotConnected, "`novacron host list` shows which hosts are connected"),
        (ProblemCode::NoSuchRoute, "the member may run an older release than this CLI"),
    ];
    HINTS.iter().find(|(code, _)| problem.is(*code)).map(|(_, hint)| *hint)
}

impl EndpointError {
    pub(super) fn of(endpoint: &Endpoint, error: &ureq::Error) -> Self {
        Self { endpoint: endpoint.clone(), reason: reason(error) }
    }

    pub(super) fn of_io(endpoint: &Endpoint, error: &io::Error) -> Self {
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

#[cfg(test)]
mod tests {
    use super::*;

    fn render(problem: Problem) -> String {
        let failure = CliError::from(ClientError::Rejected(Box::new(problem)));
        failure.render(str::to_owned).unwrap()
    }

    #[test]
    fn problem_renders_detail_and_fields() {
        let problem = Problem::new(ProblemCode::InvalidRequest, "the request has 2 invalid fields")
            .on("/spec/memory", "must be 16 MiB to 16 TiB, not 1 B")
            .on("/name", "a name needs at least one character");
        insta::assert_snapshot!(render(problem), @r"
        error: the request has 2 invalid fields
          spec.memory: must be 16 MiB to 16 TiB, not 1 B
          name: a name needs at least one character
        ");
    }

    #[test]
    fn single_field_error_is_not_repeated() {
        let message = "must be 16 MiB to 16 TiB, not 1 B";
        let detail = format!("/spec/memory: {message}");
        let problem = Problem::new(ProblemCode::InvalidRequest, detail).on("/spec/memory", message);
        assert_eq!(render(problem), format!("error: spec.memory: {message}\n"));
    }

    #[test]
    fn internal_error_includes_request_id() {
        let problem = Problem {
            request_id: "r-17".to_owned(),
            ..Problem::new(ProblemCode::Internal, "internal error")
        }
        .hint("report it with the request id");
        insta::assert_snapshot!(render(problem), @r"
        error: internal error (request r-17)
        hint: report it with the request id
        ");
    }

    #[test]
    fn cli_hint_overrides_api_hint() {
        let problem = Problem::new(ProblemCode::Unavailable, "no leader").hint("same key");
        insta::assert_snapshot!(render(problem), @r"
        error: no leader
        hint: run `novacron doctor` to diagnose, or use `--stale` to read without a leader
        ");
        let problem = Problem::new(ProblemCode::Forbidden, "").hint("be an admin");
        insta::assert_snapshot!(render(problem), @r"
        error: The user's role does not allow this
        hint: be an admin
        ");
    }

    #[test]
    fn unreachable_error_lists_each_endpoint() {
        let fault =
            |endpoint: &str, reason| EndpointError { endpoint: endpoint.parse().unwrap(), reason };
        let faults = vec![
            fault("https://10.0.0.1:7411", ConnectionError::ConnectionRefused),
            fault("https://10.0.0.2:7411", ConnectionError::TimedOut),
        ];
        let failure = CliError::from(ClientError::Unreachable { faults });
        insta::assert_snapshot!(failure.render(str::to_owned).unwrap(), @r"
        error: cannot reach any member (https://10.0.0.1:7411: connection refused; https://10.0.0.2:7411: timed out)
        hint: `novacron doctor` checks each endpoint
        ");
    }
}
