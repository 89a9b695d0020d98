//! One-way messages between members.

use bincode::{Decode, Encode};

use crate::wire::raft::RaftMessage;

/// A message between members, sent in traffic class `lease`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum FromMember {
    /// A Raft message that fits in a frame. Snapshots use
    /// [`super::call::CallRequest::InstallSnapshot`].
    Raft(RaftMessage),
}
