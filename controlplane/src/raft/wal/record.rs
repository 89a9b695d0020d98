//! Encoding of WAL records and segment headers. Records are replayed in order.
//!
//! ```text
//! a batch:   | length: u32 | record | record | ...
//! a record:  | length: u32 | kind: u8 | body (bincode) |
//! ```
//! New record kinds may be added. A release that finds an unknown kind refuses to start.

use bincode::{Decode, Encode};
use novacron_protocol::encoding::codec::{self, CodecError};
use novacron_protocol::limits::COMMAND_BYTES_MAX;
use novacron_protocol::wire::raft::RaftEntry;
use novacron_protocol::{LogIndex, MemberId, Term};

use crate::raft::store::HardState;

/// Format version of WAL segments.
pub(super) const FORMAT: u16 = 1;
/// Maximum size in bytes of a WAL record's body: a log entry with the largest command, plus its
/// context, term and index.
const BODY_BYTES_MAX: usize = COMMAND_BYTES_MAX + 4096;
const ENTRY: u8 = 1;
const VOTE: u8 = 2;
const COMMIT: u8 = 3;
const TRUNCATE: u8 = 4;
const SNAPSHOT_SAVED: u8 = 5;
const SNAPSHOT_INSTALLED: u8 = 6;

/// One record of the WAL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum WalRecord {
    Entry(RaftEntry),
    Vote(Vote),
    /// The Raft commit index. This record is always written after all log entries up to that index.
    Commit(LogIndex),
    /// Discards the Raft log entries at this index and above.
    Truncate(LogIndex),
    /// Records that this member took a Raft snapshot and saved it to disk. The log entries written
    /// before this record remain valid.
    SnapshotSaved(LogPosition),
    /// Records that this member received a Raft snapshot from the leader and saved it to disk. All
    /// log entries written before this record are discarded.
    SnapshotInstalled(LogPosition),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Vote {
    pub(super) term: Term,
    pub(super) vote: Option<MemberId>,
}

/// Index and term of an entry or snapshot. Both are 0 for an empty log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct LogPosition {
    pub(super) index: LogIndex,
    pub(super) term: Term,
}

/// The last log index, hard state and snapshot position at one point in the WAL. Each segment
/// header stores this summary, so that earlier segments can be deleted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct WalSummary {
    /// Index of the last log entry. Right after a snapshot has replaced the whole log, this is the
    /// snapshot's index.
    pub(super) last: LogIndex,
    pub(super) hard_state: HardState,
    pub(super) snapshot: LogPosition,
}

/// Header stored in the first sector of a WAL segment file.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(super) struct SegmentHeader {
    pub(super) format: u16,
    /// Random ID of the WAL that the segment belongs to.
    pub(super) log: u64,
    pub(super) sequence: u32,
    /// Length of the file in sectors, including the header.
    pub(super) sectors: u32,
    /// Number of write batches (one per fsync) in the previous WAL segment, used to detect that the
    /// previous segment was truncated.
    pub(super) batches_before: u32,
    pub(super) summary: WalSummary,
}

impl SegmentHeader {
    /// Encodes the header as the payload of the segment's first sector.
    pub(super) fn encode(&self) -> Vec<u8> {
        let body = codec::encode(self).expect("a segment header always encodes");
        let len = u16::try_from(body.len()).expect("a segment header is a few dozen bytes");
        [len.to_le_bytes().as_slice(), &body].concat()
    }

    pub(super) fn decode(payload: &[u8]) -> Result<Self, MalformedRecord> {
        let [l0, l1, rest @ ..] = payload else { return Err(MalformedRecord::Short) };
        let len = usize::from(u16::from_le_bytes([*l0, *l1]));
        let body = rest.get(..len).ok_or(MalformedRecord::Short)?;
        // Decode the leading format version first, because a newer format may lay out the other
        // fields differently.
        let format: u16 = codec::decode_prefix(body, BODY_BYTES_MAX)?;
        if format > FORMAT {
            return Err(MalformedRecord::Newer(format));
        }
        Ok(codec::decode(body, BODY_BYTES_MAX)?)
    }
}

/// Why a WAL record or segment header cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub(super) enum MalformedRecord {
    #[error("truncated record")]
    Short,
    #[error("unknown record kind {0}; install a newer release")]
    UnknownKind(u8),
    #[error("format {0}; this release reads up to {FORMAT}: install a newer release")]
    Newer(u16),
    #[error(transparent)]
    Codec(#[from] CodecError),
}

/// Appends an entry record to `out` without cloning the entry.
pub(super) fn push_entry(entry: &RaftEntry, out: &mut Vec<u8>) {
    push_body(ENTRY, entry, out);
}

pub(super) fn push(record: &WalRecord, out: &mut Vec<u8>) {
    match record {
        WalRecord::Entry(entry) => push_entry(entry, out),
        WalRecord::Vote(vote) => push_body(VOTE, vote, out),
        WalRecord::Commit(index) => push_body(COMMIT, index, out),
        WalRecord::Truncate(from) => push_body(TRUNCATE, from, out),
        WalRecord::SnapshotSaved(position) => push_body(SNAPSHOT_SAVED, position, out),
        WalRecord::SnapshotInstalled(position) => push_body(SNAPSHOT_INSTALLED, position, out),
    }
}

fn push_body<T: Encode>(kind: u8, body: &T, out: &mut Vec<u8>) {
    let at = out.len();
    out.extend([0, 0, 0, 0, kind]);
    let body_at = out.len();
    codec::encode_into(body, out).expect("a WAL record always encodes");
    let len =
        u32::try_from(out.len() - body_at).expect("commands are limited to far less than 4 GiB");
    out[at..at + 4].copy_from_slice(&len.to_le_bytes());
}

/// Decodes the WAL records that were written together as one batch.
pub(super) fn parse(mut bytes: &[u8]) -> Result<Vec<WalRecord>, MalformedRecord> {
    let mut records = Vec::new();
    while let [l0, l1, l2, l3, kind, rest @ ..] = bytes {
        let len = u32::from_le_bytes([*l0, *l1, *l2, *l3]) as usize;
        let (body, after) = rest.split_at_checked(len).ok_or(MalformedRecord::Short)?;
        records.push(decode_record(*kind, body)?);
        bytes = after;
    }
    if bytes.is_empty() { Ok(records) } else { Err(MalformedRecord::Short) }
}

fn decode_record(kind: u8, body: &[u8]) -> Result<WalRecord, MalformedRecord> {
    Ok(match kind {
        ENTRY => WalRecord::Entry(decode(body)?),
        VOTE => WalRecord::Vote(decode(body)?),
        COMMIT => WalRecord::Commit(decode(body)?),
        TRUNCATE => WalRecord::Truncate(decode(body)?),
        SNAPSHOT_SAVED => WalRecord::SnapshotSaved(decode(body)?),
        SNAPSHOT_INSTALLED => WalRecord::SnapshotInstalled(decode(body)?),
        other => return Err(MalformedRecord::UnknownKind(other)),
    })
}

fn decode<T: Decode<()>>(body: &[u8]) -> Result<T, CodecError> {
    codec::decode(body, BODY_BYTES_MAX)
}
