//! Results of applying a command. They are identical on every member.

use bincode::{Decode, Encode};
use novacron_protocol::encoding::codec::{self, CodecError};
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::{HostId, ImageId, MemberId, OperationId, TokenId, UserId, VmId};

/// The result of an accepted command.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Outcome {
    Done,
    User(UserId),
    Token(TokenId),
    Host(HostId),
    Member(MemberId),
    /// A long-running operation on a VM has started.
    Vm {
        vm: VmId,
        operation: OperationId,
    },
    Image {
        image: ImageId,
        operation: OperationId,
    },
    Drain {
        host: HostId,
        operation: OperationId,
    },
}

/// A rejected command. The state is unchanged, except possibly for an event.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, thiserror::Error)]
#[error("{message}")]
pub struct Rejection {
    pub code: RejectionCode,
    pub message: String,
    /// The request field that caused the rejection, if any.
    pub field: Option<String>,
}

/// Stable rejection codes, which the API exposes as problem codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum RejectionCode {
    NotFound,
    /// The name is taken.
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
    /// The cluster is initialised already, or not yet.
    WrongPhase,
    Invalid,
}

/// The result of applying one command.
pub type ApplyResult = Result<Outcome, Rejection>;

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

    pub(crate) fn conflict(message: impl Into<String>) -> Self {
        Self::new(RejectionCode::Conflict, message)
    }
}

/// Encodes a result for the member that forwarded the command.
///
/// # Errors
/// If the encoder fails.
pub fn encode_applied(applied: &ApplyResult) -> Result<Vec<u8>, CodecError> {
    codec::encode(applied)
}

/// Decodes a result sent by the leader.
///
/// # Errors
/// If `bytes` is malformed or exceeds the frame size limit.
pub fn decode_applied(bytes: &[u8]) -> Result<ApplyResult, CodecError> {
    codec::decode(bytes, FRAME_BYTES_MAX)
}
