//! Errors of OIDC logins, and their API responses.

use std::io;
use std::path::PathBuf;

use novacron_api::ProblemCode;
use oauth2::{ErrorResponse, RequestTokenError};

use crate::api::http::ApiError;
use crate::outbound::OutboundError;

/// Maximum number of characters of a refusal's reason, which may quote the provider.
const REASON_LEN_MAX: usize = 200;

/// Failure to set up the OIDC client or to log a user in.
#[derive(Debug, thiserror::Error)]
pub enum OidcError {
    #[error("cannot read the OIDC client secret from {}: {cause}", path.display())]
    SecretFile { path: PathBuf, cause: io::Error },
    #[error(transparent)]
    Outbound(#[from] OutboundError),
    /// The provider is unavailable or its response is unusable.
    #[error("{0}")]
    Provider(String),
    /// The configuration or the provider does not offer the requested flow.
    #[error("{0}")]
    Unsupported(&'static str),
    /// The provider or this member refused the login.
    #[error("{0}")]
    Refused(String),
}

impl<E: ErrorResponse + 'static> From<RequestTokenError<OutboundError, E>> for OidcError {
    fn from(error: RequestTokenError<OutboundError, E>) -> Self {
        match error {
            RequestTokenError::ServerResponse(response) => {
                Self::Refused(format!("the provider responded with {response}"))
            }
            RequestTokenError::Request(error) => Self::Outbound(error),
            RequestTokenError::Parse(error, _) => {
                Self::Provider(format!("cannot parse the provider's response: {error}"))
            }
            RequestTokenError::Other(text) => Self::Provider(text),
        }
    }
}

impl From<jsonwebtoken::errors::Error> for OidcError {
    fn from(error: jsonwebtoken::errors::Error) -> Self {
        Self::Refused(format!("the ID token is invalid: {error}"))
    }
}

impl From<OidcError> for ApiError {
    fn from(error: OidcError) -> Self {
        match error {
            OidcError::Refused(reason) => {
                let reason: String =
                    reason.chars().filter(|c| !c.is_control()).take(REASON_LEN_MAX).collect();
                let detail = format!("cannot log in with OIDC: {reason}");
                Self::new(ProblemCode::Unauthenticated, detail.clone()).audit_reason(detail)
            }
            OidcError::Unsupported(reason) => {
                Self::new(ProblemCode::NotFound, format!("cannot log in with OIDC: {reason}"))
            }
            // The caller is not authenticated, so the cause goes only to the log.
            error => {
                tracing::warn!(%error, "cannot use the OIDC provider");
                Self::new(
                    ProblemCode::NotReady,
                    "cannot log in with OIDC: the provider is unavailable",
                )
                .hint("the member's log has the cause; passwords and API tokens still work")
            }
        }
    }
}
