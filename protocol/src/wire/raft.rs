//! Raft messages in a bounded bincode encoding.
//!
//! The protobuf parser of raft-rs must never see bytes from the network (RUSTSEC-2024-0437), so
//! every field that raft-rs uses is mirrored here and converted by the driver. Snapshot data is
//! sent separately on a bulk stream.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{LogIndex, MemberId, Term};

/// Mirror of `eraftpb::MessageType`, with the same numbering.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum RaftMessageKind {
    Hup,
    Beat,
    Propose,
    Append,
    AppendResponse,
    RequestVote,
    RequestVoteResponse,
    Snapshot,
    Heartbeat,
    HeartbeatResponse,
    Unreachable,
    SnapStatus,
    CheckQuorum,
    TransferLeader,
    TimeoutNow,
    ReadIndex,
    ReadIndexResponse,
    RequestPreVote,
    RequestPreVoteResponse,
}

/// Mirror of `eraftpb::EntryType`, with the same numbering.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum EntryKind {
    Normal,
    ConfChange,
    ConfChangeV2,
}

/// An entry of the Raft log.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct RaftEntry {
    pub kind: EntryKind,
    pub term: Term,
    pub index: LogIndex,
    pub data: Vec<u8>,
    pub context: Vec<u8>,
}

/// Raft membership: the voters and learners, plus the old voters while a joint-consensus change is
/// in progress.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct RaftConfiguration {
    pub voters: Vec<MemberId>,
    pub learners: Vec<MemberId>,
    pub voters_outgoing: Vec<MemberId>,
    pub learners_next: Vec<MemberId>,
    pub auto_leave: bool,
}

/// The log position and membership that a Raft snapshot covers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct SnapshotMeta {
    pub index: LogIndex,
    pub term: Term,
    pub configuration: RaftConfiguration,
}

/// `eraftpb::Message` without the fields that raft-rs deprecated.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct RaftMessage {
    pub kind: RaftMessageKind,
    pub to: MemberId,
    pub from: MemberId,
    pub term: Term,
    pub log_term: Term,
    pub index: LogIndex,
    pub entries: Vec<RaftEntry>,
    pub commit: LogIndex,
    pub commit_term: Term,
    pub snapshot: Option<SnapshotMeta>,
    pub request_snapshot: LogIndex,
    pub reject: bool,
    pub reject_hint: LogIndex,
    pub context: Vec<u8>,
    pub priority: i64,
}
