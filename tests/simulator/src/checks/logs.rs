//! Logs: they match, what was applied anywhere never changes, and a member forgets nothing that its
//! disk has confirmed.

use novacron_controlplane::raft::HardState;
use novacron_protocol::{LogIndex, MemberId, RequestId, Term};

use super::{Rule, Violation};
use crate::recorder::{Note, Print};

/// Entries that a new voter may lack: what the product allows, and what came while it decided.
const VOTER_BEHIND_MAX: u64 = 300;

#[derive(Debug)]
pub(super) struct Logs {
    members: Vec<Log>,
    /// By index: every entry that any log has had there. Those of one term are the same.
    seen: Vec<Vec<Print>>,
    /// By index: what was applied. Unknown where everybody has it from a snapshot.
    committed: Vec<Option<Print>>,
}

/// The log of one member as its disk was told it.
#[derive(Debug, Clone, Default)]
struct Log {
    base: u64,
    entries: Vec<Print>,
    /// The last entry that the member has applied and this disk has for good.
    applied: u64,
    /// The last that it has applied in this life: the next sync brings it.
    ahead: u64,
    hard_state: HardState,
    /// The member's, of which the disk may not have heard yet.
    term: Term,
}

impl Log {
    fn get(&self, index: u64) -> Option<&Print> {
        self.entries.get(usize::try_from(index.checked_sub(self.base + 1)?).ok()?)
    }

    fn last(&self) -> u64 {
        self.base + self.entries.len() as u64
    }
}

impl Logs {
    pub(super) fn new(members: usize) -> Self {
        Self { members: vec![Log::default(); members], seen: Vec::new(), committed: Vec::new() }
    }

    pub(super) fn see(&mut self, place: usize, note: Note) -> Result<(), Violation> {
        match note {
            Note::Begins(index) => {
                let log = &mut self.members[place];
                (log.base, log.ahead) = (index.0, 0);
                log.entries.clear();
                Ok(())
            }
            Note::Entry { index, print } => self.see_entry(place, index.0, print),
            Note::Synced(hard_state) => self.see_synced(place, hard_state),
        }
    }

    fn see_entry(&mut self, place: usize, index: u64, print: Print) -> Result<(), Violation> {
        let log = &mut self.members[place];
        let member = place + 1;
        let is_changed = log.get(index).is_some_and(|before| *before != print);
        if is_changed && index <= log.applied {
            let detail = format!("member {member} replaces entry {index}, which it has applied");
            return Err(Rule::CommittedStays.broken(detail));
        }
        if index <= log.base || index > log.last() + 1 {
            let detail = format!("member {member} writes entry {index} after {}", log.last());
            return Err(Rule::LogsMatch.broken(detail));
        }
        log.entries.truncate((index - log.base - 1) as usize);
        log.entries.push(print);
        let seen = at(&mut self.seen, index);
        match seen.iter().find(|other| other.term == print.term) {
            Some(other) if *other != print => {
                let detail = format!("there are two entries {index} of term {}", print.term);
                Err(Rule::LogsMatch.broken(detail))
            }
            Some(_) => Ok(()),
            None => {
                seen.push(print);
                Ok(())
            }
        }
    }

    /// Everything up to here is durable.
    fn see_synced(&mut self, place: usize, now: HardState) -> Result<(), Violation> {
        let log = &mut self.members[place];
        let member = place + 1;
        let before = std::mem::replace(&mut log.hard_state, now);
        let forgot_vote =
            now.term == before.term && before.vote.is_some() && now.vote != before.vote;
        if now.term < before.term || forgot_vote {
            let detail = format!("member {member} had {before:?} on its disk and has {now:?}");
            return Err(Rule::OneVotePerTerm.broken(detail));
        }
        log.applied = log.applied.max(log.ahead);
        if log.last() < log.applied {
            let (last, applied) = (log.last(), log.applied);
            let detail =
                format!("the log of member {member} ends at {last}, and {applied} was applied");
            return Err(Rule::CommittedStays.broken(detail));
        }
        Ok(())
    }

    pub(super) fn see_term(&mut self, place: usize, term: Term) {
        self.members[place].term = term;
    }

    /// An entry of the term `entry`, or a snapshot. The member's own disk needs not have that entry yet.
    pub(super) fn see_applied(
        &mut self,
        place: usize,
        index: LogIndex,
        entry: Option<Term>,
    ) -> Result<(), Violation> {
        let (log, member) = (&mut self.members[place], place + 1);
        let Some(term) = entry else {
            log.applied = log.applied.max(index.0);
            return Ok(());
        };
        let seen = at(&mut self.seen, index.0).iter().find(|print| print.term == term);
        let Some(print) = seen.copied() else {
            let detail = format!("member {member} applies entry {index}, which no disk has");
            return Err(Rule::CommittedStays.broken(detail));
        };
        log.ahead = index.0;
        // A disk that is terms behind may yet be told to replace it, and then to put it back.
        if log.get(index.0) == Some(&print) && log.hard_state.term == log.term {
            log.applied = log.applied.max(index.0);
        }
        let committed = at(&mut self.committed, index.0);
        match committed.replace(print) {
            Some(before) if before != print => {
                let detail =
                    format!("member {member} applies another entry {index} than others did");
                Err(Rule::CommittedStays.broken(detail))
            }
            _ => Ok(()),
        }
    }

    /// `voter` votes from the entry at `index` on: it has to follow closely by then.
    pub(super) fn check_voter(&self, voter: MemberId, index: LogIndex) -> Result<(), Violation> {
        let log = voter.0.checked_sub(1).and_then(|place| self.members.get(place as usize));
        let Some(last) = log.map(Log::last) else { return Ok(()) };
        if last > 0 && last + VOTER_BEHIND_MAX >= index.0 {
            return Ok(());
        }
        let detail = format!("member {voter} votes from {index} on, and its log ends at {last}");
        Err(Rule::VotersHaveCaughtUp.broken(detail))
    }

    pub(super) fn check_acknowledged(
        &self,
        index: LogIndex,
        key: RequestId,
    ) -> Result<(), Violation> {
        let committed = self.committed.get(index.0 as usize).copied().flatten();
        match committed {
            Some(print) if print.request == Some(key) => Ok(()),
            _ => {
                let detail = format!("request {key} is not the entry {index} that it was told of");
                Err(Rule::AcknowledgedIsKept.broken(detail))
            }
        }
    }
}

/// The place of `index`, made where there is none.
fn at<T: Default>(list: &mut Vec<T>, index: u64) -> &mut T {
    let index = index as usize;
    if list.len() <= index {
        list.resize_with(index + 1, T::default);
    }
    &mut list[index]
}
