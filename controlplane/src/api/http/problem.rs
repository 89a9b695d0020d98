//! The API's error type, and the mapping from internal errors to the error codes that clients see.
//!
//! A handler that fails returns a response with no body, and stores the error in the response's
//! `http::Extensions`. The middleware then builds the JSON body from that error and the request id.

use std::time::Duration;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use novacron_api::{Problem, ProblemCode};
use novacron_controlplane_core::{Outcome, Rejection, RejectionCode};
use novacron_protocol::wire::call::{CallRejection, CallResponse};
use novacron_transport::SessionError;

use crate::blobs::BlobError;
use crate::cluster::ClusterError;
use crate::federation::PeerLinkError;
use crate::peers::PeerError;
use crate::secrets::KeyringError;

/// The hint for a request that needs a newer cluster version.
pub(crate) const FINALIZE_HINT: &str =
    "upgrade and start all members, then run `novacron upgrade finalize`";

/// An error response: a problem document (RFC 9457) and an optional `Retry-After`.
#[derive(Debug, Clone)]
pub(crate) struct ApiError {
    pub(crate) problem: Box<Problem>,
    pub(crate) retry_after: Option<Duration>,
    pub(crate) audit_reason: Option<String>,
}

impl ApiError {
    pub(crate) fn new(code: ProblemCode, detail: impl Into<String>) -> Self {
        Self {
            problem: Box::new(Problem::new(code, detail)),
            retry_after: None,
            audit_reason: None,
        }
    }

    /// Builds the 422 error for the field at the JSON `pointer` of the request body.
    pub(crate) fn invalid(pointer: &str, message: impl std::fmt::Display) -> Self {
        let detail = format!("{pointer}: {message}");
        Self::new(ProblemCode::InvalidRequest, detail).on(pointer, message.to_string())
    }

    pub(crate) fn invalid_path() -> Self {
        Self::new(ProblemCode::InvalidParameter, "cannot parse the request path")
    }

    /// Builds a 500 error. The cause is logged but not sent to the client.
    pub(crate) fn internal(cause: impl std::fmt::Display) -> Self {
        tracing::error!("API request failed: {cause}");
        let failure = Self::new(ProblemCode::Internal, "internal error; see this member's log");
        failure.hint("retry, or use another member; include the request id in a bug report")
    }

    #[must_use]
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.problem.hint = Some(hint.into());
        self
    }

    #[must_use]
    pub(crate) fn on(mut self, pointer: impl Into<String>, message: impl Into<String>) -> Self {
        *self.problem = self.problem.on(pointer, message);
        self
    }

    #[must_use]
    pub(crate) fn retry_after(mut self, after: Duration) -> Self {
        self.retry_after = Some(after);
        self
    }

    /// Makes the audit log record the request as denied for `reason`, which the client never sees.
    #[must_use]
    pub(crate) fn audit_reason(mut self, reason: impl Into<String>) -> Self {
        self.audit_reason = Some(reason.into());
        self
    }

    /// Adapts this error to a request whose body holds the spec at the JSON pointer `prefix`.
    ///
    /// Prepends `prefix` to the pointer of each invalid spec field. A 404 error caused by a field
    /// that names a missing resource becomes a 422, because the request's URL does exist.
    #[must_use]
    pub(crate) fn with_spec_at(mut self, prefix: &str) -> Self {
        if self.problem.is(ProblemCode::NotFound) && !self.problem.errors.is_empty() {
            let errors = std::mem::take(&mut self.problem.errors);
            *self.problem = Problem::new(ProblemCode::InvalidRequest, self.problem.detail);
            self.problem.errors = errors;
        }
        for error in &mut self.problem.errors {
            if error.pointer != "/name" && error.pointer.starts_with('/') {
                error.pointer.insert_str(0, prefix);
            }
        }
        self
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.problem.status);
        let mut response =
            status.expect("every code has a valid status, as a test proves").into_response();
        response.extensions_mut().insert(self);
        response
    }
}

/// Maps a state machine rejection to a problem code.
pub(crate) const fn code_of(code: RejectionCode) -> ProblemCode {
    match code {
        RejectionCode::NotFound => ProblemCode::NotFound,
        RejectionCode::NameTaken => ProblemCode::NameTaken,
        RejectionCode::Conflict => ProblemCode::Conflict,
        RejectionCode::PreconditionFailed => ProblemCode::PreconditionFailed,
        RejectionCode::KeyReused => ProblemCode::IdempotencyKeyReused,
        RejectionCode::LimitReached => ProblemCode::LimitReached,
        RejectionCode::QuotaExceeded => ProblemCode::QuotaExceeded,
        RejectionCode::Infeasible => ProblemCode::Infeasible,
        RejectionCode::TokenUnknown
        | RejectionCode::TokenExpired
        | RejectionCode::TokenUsedUp
        | RejectionCode::TokenWrongRole => ProblemCode::Forbidden,
        RejectionCode::WrongPhase => ProblemCode::NotReady,
        RejectionCode::Invalid => ProblemCode::InvalidRequest,
    }
}

const fn hint_for(code: RejectionCode) -> Option<&'static str> {
    match code {
        RejectionCode::PreconditionFailed => {
            Some("read the object again and retry with its new ETag")
        }
        RejectionCode::KeyReused => Some("use a new key for a new request"),
        RejectionCode::QuotaExceeded => {
            Some("free resources in the project, or ask an administrator to raise its quota")
        }
        RejectionCode::NameTaken => Some("choose another name"),
        _ => None,
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        let mut failure = Self::new(code_of(rejection.code), rejection.message.clone());
        failure.problem.hint = hint_for(rejection.code).map(str::to_owned);
        match rejection.field {
            Some(field) => failure.on(format!("/{field}"), rejection.message),
            None => failure,
        }
    }
}

impl From<ClusterError> for ApiError {
    fn from(error: ClusterError) -> Self {
        match error {
            ClusterError::Unavailable { ref retry_after, .. } => {
                let after = *retry_after;
                let failure = Self::new(ProblemCode::Unavailable, error.to_string());
                failure
                    .hint("try again with the same Idempotency-Key, here or at another member")
                    .retry_after(after)
            }
            ClusterError::Busy { retry_after } => {
                Self::new(ProblemCode::TooManyRequests, error.to_string()).retry_after(retry_after)
            }
            ClusterError::TooLarge(detail) => Self::new(ProblemCode::BodyTooLarge, detail),
            ClusterError::TooNew(detail) => {
                Self::new(ProblemCode::Conflict, detail).hint(FINALIZE_HINT)
            }
            ClusterError::NotLeader { .. } => {
                Self::new(ProblemCode::NotLeader, "this member is not the leader")
            }
        }
    }
}

impl From<KeyringError> for ApiError {
    fn from(error: KeyringError) -> Self {
        match error {
            KeyringError::Cluster(error) => error.into(),
            KeyringError::Invalid => Self::internal(error),
            // The cause can name files and Vault's address, which not every caller may know.
            _ => {
                tracing::warn!(%error, "the encryption key is unavailable");
                Self::new(ProblemCode::Unavailable, "the encryption key is unavailable")
                    .hint("use another member, or see this member's log for the cause")
                    .retry_after(Duration::from_secs(1))
            }
        }
    }
}

impl From<PeerError> for ApiError {
    fn from(error: PeerError) -> Self {
        match error {
            PeerError::NotConnected(_) => Self::new(ProblemCode::NotConnected, error.to_string())
                .hint("use another member, or check that the host is connected"),
            PeerError::Session(SessionError::Timeout(_) | SessionError::NoResponse) => {
                Self::new(ProblemCode::BadGateway, error.to_string())
                    .hint("the request may still take effect; check that before you repeat it")
            }
            PeerError::Session(_) => {
                Self::new(ProblemCode::BadGateway, error.to_string()).hint("try again in a moment")
            }
        }
    }
}

impl From<PeerLinkError> for ApiError {
    fn from(error: PeerLinkError) -> Self {
        let code = match &error {
            PeerLinkError::Unknown(_) => ProblemCode::NotFound,
            PeerLinkError::Unreachable { .. } => {
                return Self::new(ProblemCode::BadGateway, error.to_string()).hint(
                    "see `novacron peer list`; retry a change with the same Idempotency-Key",
                );
            }
            PeerLinkError::Rejected { rejection, .. } => match rejection {
                CallRejection::NotFound(_) => ProblemCode::NotFound,
                CallRejection::Forbidden(_) => ProblemCode::Forbidden,
                CallRejection::Rejected(_) => ProblemCode::Conflict,
                CallRejection::Busy => ProblemCode::TooManyRequests,
                CallRejection::NotLeader { .. } | CallRejection::Unavailable(_) => {
                    ProblemCode::Unavailable
                }
            },
        };
        Self::new(code, error.to_string())
    }
}

impl From<BlobError> for ApiError {
    fn from(error: BlobError) -> Self {
        let detail = error.to_string();
        match error {
            BlobError::Full => Self::new(ProblemCode::StorageFull, detail)
                .hint("free space in the member's data_dir, or import through another member"),
            BlobError::WrongDigest { .. } | BlobError::Malformed(_) => {
                Self::new(ProblemCode::InvalidBlob, detail)
            }
            BlobError::TooLarge { .. } => Self::new(ProblemCode::BodyTooLarge, detail),
            BlobError::Interrupted(_) => Self::new(ProblemCode::RequestTimeout, detail),
            BlobError::Missing(_) => Self::new(ProblemCode::NotFound, detail),
            BlobError::Invalid(_) => Self::new(ProblemCode::InvalidBlob, detail),
            BlobError::Disk(_) => Self::internal(detail),
        }
    }
}

/// Converts a host's rejection or unexpected RPC response to an API error.
pub(crate) fn unexpected_response(response: &CallResponse) -> ApiError {
    match response {
        CallResponse::Rejected(CallRejection::NotFound(detail)) => {
            ApiError::new(ProblemCode::NotFound, detail)
        }
        CallResponse::Rejected(rejection @ CallRejection::Unavailable(_)) => {
            ApiError::new(ProblemCode::Unavailable, format!("host error: {rejection}"))
        }
        CallResponse::Rejected(rejection @ CallRejection::Busy) => {
            let detail = format!("host error: {rejection}");
            ApiError::new(ProblemCode::TooManyRequests, detail).hint("try again in a moment")
        }
        CallResponse::Rejected(rejection) => {
            ApiError::new(ProblemCode::BadGateway, format!("host error: {rejection}"))
        }
        _ => ApiError::new(ProblemCode::BadGateway, "the host sent an unexpected response"),
    }
}

/// Builds the 500 error for a Raft command that returned the wrong `Outcome` variant.
pub(crate) fn unexpected_outcome(outcome: &Outcome) -> ApiError {
    ApiError::internal(format!("unexpected outcome {outcome:?}"))
}

/// Returns a 422 error that lists all `errors`, each a JSON pointer and a message. Succeeds if
/// `errors` is empty.
pub(crate) fn check_fields<P: AsRef<str>>(
    errors: impl IntoIterator<Item = (P, String)>,
) -> Result<(), ApiError> {
    let mut errors = errors.into_iter();
    let Some((pointer, message)) = errors.next() else { return Ok(()) };
    let first = ApiError::invalid(pointer.as_ref(), message);
    Err(errors.fold(first, |all, (pointer, message)| all.on(pointer.as_ref(), message)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_becomes_a_response_of_its_status() {
        for code in ProblemCode::ALL {
            let response = ApiError::new(*code, "x").into_response();
            assert_eq!(response.status().as_u16(), code.status());
        }
    }

    #[test]
    fn rejections_map_to_http_statuses() {
        use RejectionCode::{
            Conflict, Infeasible, Invalid, KeyReused, LimitReached, NameTaken, NotFound,
            PreconditionFailed, TokenExpired, TokenUnknown, TokenUsedUp, TokenWrongRole,
            WrongPhase,
        };
        let codes = [
            NotFound,
            NameTaken,
            Conflict,
            PreconditionFailed,
            KeyReused,
            LimitReached,
            Infeasible,
            TokenUnknown,
            TokenExpired,
            TokenUsedUp,
            TokenWrongRole,
            WrongPhase,
            Invalid,
        ];
        let line = |code: RejectionCode| {
            let problem = code_of(code);
            format!("{code:?}: {} {}\n", problem.status(), problem.as_str())
        };
        insta::assert_snapshot!(codes.map(line).concat(), @r"
        NotFound: 404 not-found
        NameTaken: 409 name-taken
        Conflict: 409 conflict
        PreconditionFailed: 412 precondition-failed
        KeyReused: 422 idempotency-key-reused
        LimitReached: 409 limit-reached
        Infeasible: 409 infeasible
        TokenUnknown: 403 forbidden
        TokenExpired: 403 forbidden
        TokenUsedUp: 403 forbidden
        TokenWrongRole: 403 forbidden
        WrongPhase: 503 not-ready
        Invalid: 422 invalid-request
        ");
    }
}
