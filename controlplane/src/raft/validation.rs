//! Validates Raft messages from other members.
//!
//! raft-rs trusts its peers: a malformed message can panic it or leave gaps in the log. This module
//! is the only place where network messages become raft-rs types. It does not defend against
//! well-formed Byzantine messages.

use bytes::Bytes;
use novacron_protocol::limits::MEMBERS_MAX;
use novacron_protocol::wire::raft::{
    RaftConfiguration, RaftMessage, RaftMessageKind, SnapshotMeta,
};
use novacron_protocol::{LogIndex, MemberId, Term};
use raft::eraftpb::{self, MessageType};

use super::convert;

/// Highest Raft term accepted from a peer. The limit prevents integer overflow.
///
/// The limit cannot be relative to this member's own term, because a valid term may be far ahead of
/// it. For example, a joining member starts at term 0, while a cluster restored from a backup has a
/// term of about 2^51 (the microseconds since 1970).
const TERM_MAX: Term = Term(1 << 60);
/// Maximum number of members in a Raft configuration. It is twice the cluster's member limit,
/// because removed members stay in the configuration for a while.
const CONFIGURED_MAX: usize = 2 * MEMBERS_MAX;

/// Validates messages against this member's ID and log.
#[derive(Debug, Clone, Copy)]
pub(super) struct MessageValidator {
    pub(super) member: MemberId,
    /// Last index of this member's log, durable or not.
    pub(super) last: LogIndex,
}

/// A Raft message that no correct member would send.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{kind:?} message {why}")]
pub(super) struct MessageRejection {
    kind: RaftMessageKind,
    why: &'static str,
}

impl MessageValidator {
    /// Validates and converts a message other than a snapshot.
    pub(super) fn message(
        &self,
        message: RaftMessage,
    ) -> Result<eraftpb::Message, MessageRejection> {
        let kind = message.kind;
        let reject = |why| MessageRejection { kind, why };
        ensure(message.snapshot.is_none(), "has snapshot metadata without its body")
            .map_err(reject)?;
        self.check(&message).map_err(reject)?;
        let Some(raft_kind) = kind_from_wire(kind) else {
            return Err(reject("is not allowed over the network"));
        };
        Ok(message_from_wire(message, raft_kind))
    }

    /// Validates and converts a snapshot message together with its separately transferred `state`.
    pub(super) fn snapshot(
        &self,
        message: RaftMessage,
        state: Bytes,
    ) -> Result<eraftpb::Message, MessageRejection> {
        let kind = message.kind;
        let reject = |why| MessageRejection { kind, why };
        ensure(kind == RaftMessageKind::Snapshot, "has unexpected snapshot data")
            .map_err(reject)?;
        self.check(&message).map_err(reject)?;
        let Some(meta) = message.snapshot.clone() else {
            return Err(reject("has no snapshot metadata"));
        };
        check_snapshot(&meta, message.term).map_err(reject)?;
        let mut out = message_from_wire(message, MessageType::MsgSnapshot);
        out.set_snapshot(convert::snapshot_from_wire(&meta, state));
        Ok(out)
    }

    fn check(&self, message: &RaftMessage) -> Result<(), &'static str> {
        let RaftMessage { kind, to, from, term, .. } = *message;
        ensure(to == self.member, "is for another member")?;
        ensure(from != self.member && from != MemberId(0), "has an invalid sender")?;
        ensure(term <= TERM_MAX, "has an excessive term")?;
        // raft-rs skips its term checks for a message with term 0. Only `ReadIndex` requests
        // legitimately have that term.
        ensure(
            (term == Term(0)) == (kind == RaftMessageKind::ReadIndex),
            "has a missing or unexpected term",
        )?;
        let is_plain = message.request_snapshot == LogIndex(0) && message.priority == 0;
        ensure(is_plain, "uses an unsupported Raft feature")?;
        match kind {
            RaftMessageKind::Append => check_entries(message),
            RaftMessageKind::AppendResponse => {
                let is_known = message.reject_hint <= message.index && message.index <= self.last;
                ensure(is_known, "refers to entries that do not exist")
            }
            RaftMessageKind::Heartbeat => {
                ensure(message.commit <= self.last, "commits beyond the end of the log")
            }
            RaftMessageKind::ReadIndex => {
                ensure(message.entries.len() == 1, "must contain exactly one read")
            }
            _ => Ok(()),
        }
    }
}

fn ensure(holds: bool, why: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(why) }
}

/// Checks that the entries have consecutive indices and non-decreasing terms.
fn check_entries(message: &RaftMessage) -> Result<(), &'static str> {
    let (mut index, mut term) = (message.index, message.log_term);
    ensure((index == LogIndex(0)) == (term == Term(0)), "has an invalid previous entry")?;
    for entry in &message.entries {
        ensure(index.0.checked_add(1) == Some(entry.index.0), "has entries with gaps")?;
        ensure(term <= entry.term && entry.term <= message.term, "has entries with wrong terms")?;
        (index, term) = (entry.index, entry.term);
    }
    Ok(())
}

fn check_snapshot(meta: &SnapshotMeta, term: Term) -> Result<(), &'static str> {
    let is_valid = meta.index > LogIndex(0) && meta.term > Term(0) && meta.term <= term;
    ensure(is_valid, "has an invalid snapshot position")?;
    check_configuration(&meta.configuration)
}

/// Validates the Raft membership in a snapshot. A joint configuration is rejected, because members
/// never take a snapshot during joint consensus.
fn check_configuration(configuration: &RaftConfiguration) -> Result<(), &'static str> {
    let RaftConfiguration { voters, learners, voters_outgoing, learners_next, auto_leave } =
        configuration;
    let is_joint = *auto_leave || !voters_outgoing.is_empty() || !learners_next.is_empty();
    ensure(!is_joint, "has a joint configuration")?;
    let count = voters.len() + learners.len();
    ensure(!voters.is_empty() && count <= CONFIGURED_MAX, "has too few or too many members")?;
    let mut ids: Vec<MemberId> = voters.iter().chain(learners).copied().collect();
    ids.sort_unstable();
    ids.dedup();
    ensure(ids.len() == count && ids[0] != MemberId(0), "lists a member twice or with ID 0")
}

/// Converts all fields of `message` except the snapshot.
fn message_from_wire(message: RaftMessage, kind: MessageType) -> eraftpb::Message {
    let mut out = eraftpb::Message::default();
    out.set_msg_type(kind);
    out.to = message.to.0;
    out.from = message.from.0;
    out.term = message.term.0;
    out.log_term = message.log_term.0;
    out.index = message.index.0;
    out.set_entries(message.entries.into_iter().map(convert::entry_from_wire).collect());
    out.commit = message.commit.0;
    out.commit_term = message.commit_term.0;
    out.request_snapshot = message.request_snapshot.0;
    out.reject = message.reject;
    out.reject_hint = message.reject_hint.0;
    out.context = message.context.into();
    out.priority = message.priority;
    out
}

/// Converts the kind of a received Raft message to its raft-rs type. Returns `None` for kinds that
/// a peer must not send.
///
/// These are raft-rs's internal messages, and proposals. A proposal is refused because raft-rs
/// could run its protobuf parser on the untrusted contents.
fn kind_from_wire(kind: RaftMessageKind) -> Option<MessageType> {
    use MessageType as M;
    Some(match kind {
        RaftMessageKind::Append => M::MsgAppend,
        RaftMessageKind::AppendResponse => M::MsgAppendResponse,
        RaftMessageKind::RequestVote => M::MsgRequestVote,
        RaftMessageKind::RequestVoteResponse => M::MsgRequestVoteResponse,
        RaftMessageKind::Heartbeat => M::MsgHeartbeat,
        RaftMessageKind::HeartbeatResponse => M::MsgHeartbeatResponse,
        RaftMessageKind::TimeoutNow => M::MsgTimeoutNow,
        RaftMessageKind::ReadIndex => M::MsgReadIndex,
        RaftMessageKind::ReadIndexResponse => M::MsgReadIndexResp,
        RaftMessageKind::RequestPreVote => M::MsgRequestPreVote,
        RaftMessageKind::RequestPreVoteResponse => M::MsgRequestPreVoteResponse,
        RaftMessageKind::Hup
        | RaftMessageKind::Beat
        | RaftMessageKind::Propose
        | RaftMessageKind::Snapshot
        | RaftMessageKind::Unreachable
        | RaftMessageKind::SnapStatus
        | RaftMessageKind::CheckQuorum
        | RaftMessageKind::TransferLeader => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use novacron_protocol::wire::raft::{EntryKind, RaftEntry};

    const VALIDATOR: MessageValidator =
        MessageValidator { member: MemberId(1), last: LogIndex(10) };

    fn message(kind: RaftMessageKind) -> RaftMessage {
        RaftMessage {
            kind,
            to: MemberId(1),
            from: MemberId(2),
            term: if kind == RaftMessageKind::ReadIndex { Term(0) } else { Term(3) },
            log_term: Term(2),
            index: LogIndex(10),
            entries: vec![],
            commit: LogIndex(10),
            commit_term: Term(2),
            snapshot: None,
            request_snapshot: LogIndex(0),
            reject: false,
            reject_hint: LogIndex(0),
            context: vec![],
            priority: 0,
        }
    }

    fn entry(index: u64, term: u64) -> RaftEntry {
        RaftEntry {
            kind: EntryKind::Normal,
            term: Term(term),
            index: LogIndex(index),
            data: vec![],
            context: vec![],
        }
    }

    fn append(entries: Vec<RaftEntry>) -> RaftMessage {
        RaftMessage { entries, ..message(RaftMessageKind::Append) }
    }

    fn snapshot(voters: &[u64], learners: &[u64]) -> RaftMessage {
        let ids = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
        let configuration = RaftConfiguration {
            voters: ids(voters),
            learners: ids(learners),
            ..RaftConfiguration::default()
        };
        let meta = SnapshotMeta { index: LogIndex(20), term: Term(3), configuration };
        RaftMessage { snapshot: Some(meta), ..message(RaftMessageKind::Snapshot) }
    }

    #[test]
    fn valid_messages_are_accepted() {
        use RaftMessageKind as K;
        let valid = [
            message(K::RequestVote),
            message(K::RequestPreVoteResponse),
            message(K::Heartbeat),
            message(K::TimeoutNow),
            RaftMessage { reject: true, reject_hint: LogIndex(4), ..message(K::AppendResponse) },
            append(vec![]),
            append(vec![entry(11, 2), entry(12, 3)]),
            RaftMessage { index: LogIndex(0), log_term: Term(0), ..append(vec![entry(1, 1)]) },
            RaftMessage { term: TERM_MAX, ..message(K::RequestVote) },
            RaftMessage { entries: vec![entry(0, 0)], ..message(K::ReadIndex) },
        ];
        for message in valid {
            let kind = message.kind;
            assert!(VALIDATOR.message(message).is_ok(), "{kind:?}");
        }
        let state = Bytes::from_static(b"state");
        let taken = VALIDATOR.snapshot(snapshot(&[2, 3], &[1]), state.clone()).unwrap();
        assert_eq!(taken.get_snapshot().data, state);
    }

    #[test]
    fn malformed_messages_are_rejected() {
        use RaftMessageKind as K;
        let far = Term(TERM_MAX.0 + 1);
        let hostile = [
            ("another member", RaftMessage { to: MemberId(2), ..message(K::Heartbeat) }),
            ("invalid sender", RaftMessage { from: MemberId(1), ..message(K::Heartbeat) }),
            ("invalid sender", RaftMessage { from: MemberId(0), ..message(K::Heartbeat) }),
            ("excessive term", RaftMessage { term: far, ..message(K::RequestVote) }),
            ("unexpected term", RaftMessage { term: Term(0), ..message(K::Heartbeat) }),
            ("unsupported", RaftMessage { priority: -1, ..message(K::RequestPreVote) }),
            (
                "unsupported",
                RaftMessage { request_snapshot: LogIndex(5), ..message(K::AppendResponse) },
            ),
            ("without its body", RaftMessage { kind: K::Append, ..snapshot(&[1], &[]) }),
            ("without its body", snapshot(&[1], &[])),
            ("not allowed", message(K::Snapshot)),
            ("not allowed", message(K::Hup)),
            ("not allowed", message(K::Propose)),
            ("not allowed", message(K::TransferLeader)),
            ("commits beyond", RaftMessage { commit: LogIndex(11), ..message(K::Heartbeat) }),
            ("do not exist", RaftMessage { index: LogIndex(11), ..message(K::AppendResponse) }),
            (
                "do not exist",
                RaftMessage { reject_hint: LogIndex(11), ..message(K::AppendResponse) },
            ),
            ("gaps", append(vec![entry(12, 3)])),
            ("gaps", append(vec![entry(11, 3), entry(11, 3)])),
            ("gaps", RaftMessage { index: LogIndex(u64::MAX), ..append(vec![entry(0, 3)]) }),
            ("wrong terms", append(vec![entry(11, 1)])),
            ("wrong terms", append(vec![entry(11, 4)])),
            ("previous entry", RaftMessage { log_term: Term(0), ..append(vec![entry(11, 3)]) }),
            ("exactly one read", message(K::ReadIndex)),
        ];
        for (why, message) in hostile {
            let text = format!("{message:?}");
            let rejection = VALIDATOR.message(message).unwrap_err().why;
            assert!(rejection.contains(why), "{rejection:?} for {text}");
        }
    }

    #[test]
    fn malformed_snapshots_are_rejected() {
        let snapshot_at = |index, term| {
            let mut message = snapshot(&[1, 2], &[]);
            let meta = message.snapshot.as_mut().unwrap();
            (meta.index, meta.term) = (LogIndex(index), Term(term));
            message
        };
        let mut joint = snapshot(&[1, 2], &[]);
        joint.snapshot.as_mut().unwrap().configuration.voters_outgoing = vec![MemberId(1)];
        let many: Vec<u64> = (1..=1 + CONFIGURED_MAX as u64).collect();
        let hostile = [
            ("unexpected snapshot", append(vec![])),
            ("no snapshot metadata", message(RaftMessageKind::Snapshot)),
            ("position", snapshot_at(0, 3)),
            ("position", snapshot_at(20, 0)),
            ("position", snapshot_at(20, 4)),
            ("joint", joint),
            ("too few", snapshot(&[], &[1])),
            ("too many", snapshot(&many, &[])),
            ("twice", snapshot(&[1, 2], &[2])),
            ("ID 0", snapshot(&[0, 1], &[])),
        ];
        for (why, message) in hostile {
            let rejection = VALIDATOR.snapshot(message, Bytes::new()).unwrap_err().why;
            assert!(rejection.contains(why), "{rejection:?} instead of {why:?}");
        }
    }
}
