//! Error responses in the problem details format (RFC 9457).

use novacron_protocol::{ByteCount, LogIndex};
use serde::{Deserialize, Serialize};

/// Media type of a [`Problem`].
pub const PROBLEM_MEDIA_TYPE: &str = "application/problem+json";

/// Body of an error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Problem {
    /// Problem type URI: `urn:novacron:problem:<code>`.
    #[serde(rename = "type")]
    pub kind: String,
    /// Short summary, identical for all problems with the same code.
    pub title: String,
    /// HTTP status code of the response.
    pub status: u16,
    /// Human-readable explanation of why this request failed.
    pub detail: String,
    /// Stable, machine-readable problem name; see [`ProblemCode`].
    pub code: String,
    /// Identifies the request in the member's log; also sent as the `X-Request-Id` header.
    pub request_id: String,
    /// Suggested way to fix the problem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// Validation errors of individual request fields.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<FieldError>,
    /// For an `events-expired` error: the log index after which to resume reading events. The
    /// client has missed events, so it should first fetch the current resources again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resume_after: Option<LogIndex>,
    /// For a `blobs-missing` error: the number of blobs that the client must still upload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing: Option<u64>,
    /// For a `body-too-large` error: the maximum request body size in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<ByteCount>,
}

/// A validation error of one request field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FieldError {
    /// The invalid part of the request: a body field as a JSON pointer (RFC 6901), a query
    /// parameter such as `?limit`, or a header such as `If-Match`.
    pub pointer: String,
    pub message: String,
}

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $code:literal, $status:literal, $title:literal;)*) => {
        /// Stable, machine-readable codes of API errors. Each code has a fixed HTTP status.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum ProblemCode {
            $($(#[$doc])* $name,)*
        }

        impl ProblemCode {
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$name => $code,)* }
            }

            /// HTTP status of a response with this code.
            pub const fn status(self) -> u16 {
                match self { $(Self::$name => $status,)* }
            }

            pub const fn title(self) -> &'static str {
                match self { $(Self::$name => $title,)* }
            }
        }
    };
}

codes! {
    /// The body is not JSON.
    MalformedJson = "malformed-json", 400, "The body is not JSON";
    /// Fields are missing, unknown, of a wrong type or out of bounds.
    InvalidRequest = "invalid-request", 422, "The request has invalid fields";
    /// A path or query parameter is invalid.
    InvalidParameter = "invalid-parameter", 400, "A parameter is invalid";
    InvalidPageToken = "invalid-page-token", 400, "The page token does not belong to this list";
    /// A header, such as `If-Match` or `Idempotency-Key`, is invalid.
    InvalidHeader = "invalid-header", 400, "A header is invalid";
    InvalidBlob = "invalid-blob", 422, "The blob does not match its digest";
    Unauthenticated = "unauthenticated", 401, "A valid bearer token is needed";
    /// The password is correct, and the login must be repeated with a TOTP code.
    TotpRequired = "totp-required", 401, "A TOTP code is needed";
    Forbidden = "forbidden", 403, "The user's role does not allow this";
    /// The request must be repeated after `POST /auth/confirm`.
    PasswordRequired = "password-required", 403, "The password is needed again";
    NotFound = "not-found", 404, "The resource does not exist";
    NoSuchRoute = "no-such-route", 404, "The API has no such path";
    MethodNotAllowed = "method-not-allowed", 405, "The path does not support this method";
    RequestTimeout = "request-timeout", 408, "The body did not arrive in time";
    Conflict = "conflict", 409, "The resource's current state does not allow this request";
    NameTaken = "name-taken", 409, "The name is already in use";
    /// Some blobs of an image have not been uploaded to this member.
    BlobsMissing = "blobs-missing", 409, "Blobs of the image are missing";
    Infeasible = "infeasible", 409, "No host can run the VM";
    /// The requested events are no longer retained.
    EventsExpired = "events-expired", 410, "The events are no longer retained";
    PreconditionFailed = "precondition-failed", 412, "The resource changed since it was read";
    BodyTooLarge = "body-too-large", 413, "The body is too large";
    UnsupportedMediaType = "unsupported-media-type", 415, "The body's media type is not supported";
    IdempotencyKeyReused = "idempotency-key-reused", 422,
        "The idempotency key was already used for a different request";
    TooManyRequests = "too-many-requests", 429, "Too many requests";
    Internal = "internal", 500, "Internal server error";
    /// A host or another member sent an invalid response.
    BadGateway = "bad-gateway", 502, "A host or another member sent an invalid response";
    Unavailable = "unavailable", 503, "The cluster is temporarily unavailable";
    /// The request needs a host or another member that is not connected to the responding member.
    NotConnected = "not-connected", 503, "The API server has no connection to the target machine";
    NotLeader = "not-leader", 503, "This member is not the leader";
    NotReady = "not-ready", 503, "This member is not ready";
    LimitReached = "limit-reached", 409, "A system limit has been reached";
    QuotaExceeded = "quota-exceeded", 409, "The request exceeds the project's quota";
    StorageFull = "storage-full", 507, "This member's disk is full";
}

impl Problem {
    pub fn new(code: ProblemCode, detail: impl Into<String>) -> Self {
        Self {
            kind: format!("urn:novacron:problem:{}", code.as_str()),
            title: code.title().to_owned(),
            status: code.status(),
            detail: detail.into(),
            code: code.as_str().to_owned(),
            request_id: String::new(),
            hint: None,
            errors: Vec::new(),
            resume_after: None,
            missing: None,
            limit: None,
        }
    }

    /// Returns whether the problem has the given code.
    pub fn is(&self, code: ProblemCode) -> bool {
        self.code == code.as_str()
    }

    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Adds a validation error for the field at `pointer`.
    #[must_use]
    pub fn on(mut self, pointer: impl Into<String>, message: impl Into<String>) -> Self {
        self.errors.push(FieldError { pointer: pointer.into(), message: message.into() });
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_is_kebab_case_unique_and_an_error() {
        let mut seen = std::collections::BTreeSet::new();
        for code in ProblemCode::ALL {
            assert!(seen.insert(code.as_str()), "{code:?} twice");
            assert!(code.as_str().bytes().all(|b| b.is_ascii_lowercase() || b == b'-'));
            assert!((400..600).contains(&code.status()), "{code:?}");
        }
    }
}
