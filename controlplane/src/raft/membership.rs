//! Raft membership changes: adding, promoting and removing voters and learners.
//!
//! A log entry stores each change twice. Its `data` field holds raft-rs's protobuf, which only the
//! proposing leader parses. Its `context` field holds our own encoding, which members read to apply
//! the change. The protobuf parser therefore never sees bytes from the network or the disk.
//!
//! An empty `context` marks the entry that ends joint consensus.

use bincode::{Decode, Encode};
use novacron_protocol::MemberId;
use novacron_protocol::encoding::codec::{self, CodecError};
use raft::eraftpb;

/// Maximum encoded size of a membership change.
const CHANGE_BYTES_MAX: usize = 64;

/// A change to the membership of the Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum MembershipChange {
    AddLearner(MemberId),
    Promote(MemberId),
    Remove(MemberId),
    /// Promotes `new` and removes `old` atomically, using joint consensus.
    Replace {
        old: MemberId,
        new: MemberId,
    },
}

impl MembershipChange {
    pub(super) fn to_raft(self) -> eraftpb::ConfChangeV2 {
        use eraftpb::ConfChangeType as T;
        let changes = match self {
            Self::AddLearner(id) => vec![(T::AddLearnerNode, id)],
            Self::Promote(id) => vec![(T::AddNode, id)],
            Self::Remove(id) => vec![(T::RemoveNode, id)],
            Self::Replace { old, new } => vec![(T::AddNode, new), (T::RemoveNode, old)],
        };
        let single = |(kind, id): (T, MemberId)| {
            let mut change = eraftpb::ConfChangeSingle::default();
            change.set_change_type(kind);
            change.node_id = id.0;
            change
        };
        let mut out = eraftpb::ConfChangeV2::default();
        out.set_changes(changes.into_iter().map(single).collect::<Vec<_>>().into());
        out
    }

    /// Returns whether `configuration` already reflects this change.
    pub(super) fn is_applied(self, configuration: &eraftpb::ConfState) -> bool {
        let votes = |id: MemberId| configuration.voters.contains(&id.0);
        let learns = |id: MemberId| configuration.learners.contains(&id.0);
        match self {
            Self::AddLearner(id) => votes(id) || learns(id),
            Self::Promote(id) => votes(id),
            Self::Remove(id) => !votes(id) && !learns(id),
            Self::Replace { old, new } => votes(new) && !votes(old),
        }
    }

    pub(super) fn encode(self) -> Vec<u8> {
        codec::encode(&self).expect("a membership change always encodes")
    }
}

/// Decodes a membership change from the `context` field of a Raft log entry.
pub(super) fn change_from_context(context: &[u8]) -> Result<eraftpb::ConfChangeV2, CodecError> {
    if context.is_empty() {
        return Ok(eraftpb::ConfChangeV2::default());
    }
    codec::decode::<MembershipChange>(context, CHANGE_BYTES_MAX).map(MembershipChange::to_raft)
}
