//! Results of applying a command. They are identical on every member.

use bincode::{Decode, Encode};
use novacron_protocol::encoding::codec::{self, CodecError};
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::{HostId, ImageId, MemberId, OperationId, VmId};
use serde::{Deserialize, Serialize};

pub use crate::rejection::{Rejection, RejectionCode};
use crate::resources::ResourceId;

/// The result of an accepted command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum Outcome {
    Done,
    /// A `Create` or `Update` command stored the resource with this id.
    Stored(ResourceId),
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
    /// This operation has started.
    Operation(OperationId),
}

/// The result of applying one command.
pub type ApplyResult = Result<Outcome, Rejection>;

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
