//! The error of a command that the state machine rejects.

use std::fmt;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// The reason why the state machine rejected a command. A rejection leaves the cluster state
/// unchanged, except that it may log an event, and that a reused refresh token ends its login.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Encode, Decode, thiserror::Error)]
#[error("{message}")]
pub struct Rejection {
    pub code: RejectionCode,
    pub message: String,
    /// The request field that caused the rejection, if any.
    pub field: Option<String>,
}

/// Stable rejection codes, which the API exposes as problem codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum RejectionCode {
    NotFound,
    /// Another resource of the same kind already has the requested name.
    NameTaken,
    /// The object's current state or use does not allow the command.
    Conflict,
    /// The object has changed since the caller read it.
    PreconditionFailed,
    /// The idempotency key was already used for a different request.
    KeyReused,
    /// A cluster-wide limit has been reached.
    LimitReached,
    /// The VM does not fit on the host.
    Infeasible,
    TokenUnknown,
    TokenExpired,
    TokenUsedUp,
    TokenWrongRole,
    /// The command would initialise the cluster a second time, or arrived before initialisation.
    WrongPhase,
    Invalid,
    /// The command would take a project's usage above its quota.
    QuotaExceeded,
}

impl Rejection {
    pub fn new(code: RejectionCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), field: None }
    }

    /// Names the request field that caused the rejection.
    #[must_use]
    pub fn on(mut self, field: &str) -> Self {
        self.field = Some(field.to_owned());
        self
    }

    pub(crate) fn not_found(object: impl std::fmt::Display) -> Self {
        Self::new(RejectionCode::NotFound, format!("there is no {object}"))
    }

    pub(crate) fn invalid(field: &str, message: impl Into<String>) -> Self {
        Self::new(RejectionCode::Invalid, message).on(field)
    }

    /// Builds the rejection for a `Create`, `Update` or `Delete` command that the resource kind
    /// does not support.
    pub(crate) fn unsupported(message: &str) -> Self {
        Self::new(RejectionCode::Invalid, message)
    }
}

/// Builds a [`RejectionCode::Conflict`] rejection from `format!` arguments.
macro_rules! conflict {
    ($($format:tt)*) => {
        $crate::rejection::Rejection::new($crate::rejection::RejectionCode::Conflict, format!($($format)*))
    };
}

/// Rejects an insertion into a collection that already has `max` entries.
pub(crate) fn check_limit(
    len: usize,
    max: usize,
    plural: impl fmt::Display,
) -> Result<(), Rejection> {
    if len < max {
        return Ok(());
    }
    let message = format!("the cluster has reached the limit of {max} {plural}");
    Err(Rejection::new(RejectionCode::LimitReached, message))
}
