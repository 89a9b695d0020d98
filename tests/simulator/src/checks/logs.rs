//! Checks on Raft logs: they match, applied entries never change, and fsynced entries are never
//! lost.

use novacron_controlplane::raft::HardState;
use novacron_protocol::{LogIndex, MemberId, RequestId, Term};

use super::{Invariant, Violation};
use crate::checks::recorder::{EntryFingerprint, LogWrite};

/// Maximum number of log entries by which a newly promoted voter may lag. Some lag is expected: a
/// learner need not be fully caught up, and the log grows during its promotion.
const VOTER_BEHIND_MAX: u64 = 300;

#[derive(Debug)]
pub(super) struct LogChecks {
    members: Vec<MemberLog>,
    /// For each Raft log index, every distinct entry that any member has written at that index.
    seen: Vec<Vec<EntryFingerprint>>,
    /// The committed entry at each Raft log index, recorded when a member applies it. `None` if no
    /// member was seen to apply it, for example because a snapshot covered the index.
    committed: Vec<Option<EntryFingerprint>>,
}

/// A member's log, reconstructed from its disk writes.
#[derive(Debug, Clone, Default)]
struct MemberLog {
    base: u64,
    entries: Vec<EntryFingerprint>,
    /// Index of the last applied Raft entry that is durable on this member's disk.
    applied: u64,
    /// Index of the last Raft entry that the member has applied since it last started. The entry
    /// may not be on the member's disk yet. It must be durable once the next fsync completes.
    ahead: u64,
    hard_state: HardState,
    /// The member's in-memory term, which may be ahead of the disk.
    term: Term,
}

impl MemberLog {
    fn get(&self, index: u64) -> Option<&EntryFingerprint> {
        self.entries.get(usize::try_from(index.checked_sub(self.base + 1)?).ok()?)
    }

    fn last(&self) -> u64 {
        self.base + self.entries.len() as u64
    }
}

impl LogChecks {
    pub(super) fn new(members: usize) -> Self {
        Self {
            members: vec![MemberLog::default(); members],
            seen: Vec::new(),
            committed: Vec::new(),
        }
    }

    pub(super) fn observe(&mut self, node: usize, note: LogWrite) -> Result<(), Violation> {
        match note {
            LogWrite::Reset(index) => {
                let log = &mut self.members[node];
                (log.base, log.ahead) = (index.0, 0);
                log.entries.clear();
                Ok(())
            }
            LogWrite::Entry { index, fingerprint } => {
                self.observe_entry(node, index.0, fingerprint)
            }
            LogWrite::Synced(hard_state) => self.observe_synced(node, hard_state),
        }
    }

    fn observe_entry(
        &mut self,
        node: usize,
        index: u64,
        fingerprint: EntryFingerprint,
    ) -> Result<(), Violation> {
        let log = &mut self.members[node];
        let member = node + 1;
        let is_changed = log.get(index).is_some_and(|before| *before != fingerprint);
        if is_changed && index <= log.applied {
            let detail = format!("member {member} replaces entry {index}, which it has applied");
            return Err(Invariant::CommittedStays.violated(detail));
        }
        if index <= log.base || index > log.last() + 1 {
            let detail = format!("member {member} writes entry {index} after {}", log.last());
            return Err(Invariant::LogsMatch.violated(detail));
        }
        log.entries.truncate((index - log.base - 1) as usize);
        log.entries.push(fingerprint);
        let seen = at(&mut self.seen, index);
        match seen.iter().find(|other| other.term == fingerprint.term) {
            Some(other) if *other != fingerprint => {
                let detail = format!("there are two entries {index} of term {}", fingerprint.term);
                Err(Invariant::LogsMatch.violated(detail))
            }
            Some(_) => Ok(()),
            None => {
                seen.push(fingerprint);
                Ok(())
            }
        }
    }

    /// Checks a member's Raft state after an fsync. The term must not decrease, the vote must not
    /// change within a term, and the log must reach the last applied entry.
    fn observe_synced(&mut self, node: usize, now: HardState) -> Result<(), Violation> {
        let log = &mut self.members[node];
        let member = node + 1;
        let before = std::mem::replace(&mut log.hard_state, now);
        let forgot_vote =
            now.term == before.term && before.vote.is_some() && now.vote != before.vote;
        if now.term < before.term || forgot_vote {
            let detail = format!("member {member} had {before:?} on its disk and has {now:?}");
            return Err(Invariant::OneVotePerTerm.violated(detail));
        }
        log.applied = log.applied.max(log.ahead);
        if log.last() < log.applied {
            let (last, applied) = (log.last(), log.applied);
            let detail =
                format!("the log of member {member} ends at {last}, and {applied} was applied");
            return Err(Invariant::CommittedStays.violated(detail));
        }
        Ok(())
    }

    pub(super) fn observe_term(&mut self, node: usize, term: Term) {
        self.members[node].term = term;
    }

    /// Checks that a member applied the same Raft entry at `index` as the other members. `entry` is
    /// the entry's term, or `None` if the member applied a snapshot. The entry need not be on the
    /// member's own disk yet.
    pub(super) fn observe_applied(
        &mut self,
        node: usize,
        index: LogIndex,
        entry: Option<Term>,
    ) -> Result<(), Violation> {
        let (log, member) = (&mut self.members[node], node + 1);
        let Some(term) = entry else {
            log.applied = log.applied.max(index.0);
            return Ok(());
        };
        let seen = at(&mut self.seen, index.0).iter().find(|fingerprint| fingerprint.term == term);
        let Some(fingerprint) = seen.copied() else {
            let detail = format!("member {member} applies entry {index}, which no disk has");
            return Err(Invariant::CommittedStays.violated(detail));
        };
        log.ahead = index.0;
        // Count this Raft entry as durable only if the member's current term has reached its disk.
        // Until then, WAL writes from older terms may still be queued. Such a write could
        // temporarily replace the entry on disk.
        if log.get(index.0) == Some(&fingerprint) && log.hard_state.term == log.term {
            log.applied = log.applied.max(index.0);
        }
        let committed = at(&mut self.committed, index.0);
        match committed.replace(fingerprint) {
            Some(before) if before != fingerprint => {
                let detail = format!(
                    "member {member} applied a different entry at {index} than other members"
                );
                Err(Invariant::CommittedStays.violated(detail))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the Raft log of a newly promoted voter is not too far behind. `index` is the log
    /// index of the promotion.
    pub(super) fn check_voter(&self, voter: MemberId, index: LogIndex) -> Result<(), Violation> {
        let log = voter.0.checked_sub(1).and_then(|node| self.members.get(node as usize));
        let Some(last) = log.map(MemberLog::last) else { return Ok(()) };
        if last > 0 && last + VOTER_BEHIND_MAX >= index.0 {
            return Ok(());
        }
        let detail = format!("member {voter} votes from {index} on, and its log ends at {last}");
        Err(Invariant::VotersHaveCaughtUp.violated(detail))
    }

    pub(super) fn check_acknowledged(
        &self,
        index: LogIndex,
        key: RequestId,
    ) -> Result<(), Violation> {
        let committed = self.committed.get(index.0 as usize).copied().flatten();
        match committed {
            Some(fingerprint) if fingerprint.request == Some(key) => Ok(()),
            _ => {
                let detail =
                    format!("request {key} was acknowledged at {index}, but that entry differs");
                Err(Invariant::AcknowledgedIsKept.violated(detail))
            }
        }
    }
}

/// Returns the element at `index`, and grows the list if needed.
fn at<T: Default>(list: &mut Vec<T>, index: u64) -> &mut T {
    let index = index as usize;
    if list.len() <= index {
        list.resize_with(index + 1, T::default);
    }
    &mut list[index]
}
