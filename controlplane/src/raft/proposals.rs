//! Proposals and reads that somebody waits for.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use novacron_protocol::version::Version;
use novacron_protocol::{LogIndex, MemberId, Term};
use tokio::sync::oneshot;

use crate::cluster::Written;

/// Why a proposal was not, or perhaps not, done.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeRefusal {
    /// Not done. Ask the leader.
    #[error("not the leader")]
    NotLeader { leader: Option<MemberId> },
    /// Not done: more wait than can be served soon. Ask again later.
    #[error("too many proposals are under way")]
    Busy,
    /// Not done: the lead is being handed over. Ask again in a moment.
    #[error("the lead is being handed over")]
    HandingOver,
    /// Not done: some member could not read it.
    #[error("this needs {0} of the protocol, which not all members are known to speak")]
    TooNew(Version),
    /// Perhaps done, under another leader: ask again with the same request key.
    #[error("lost the lead before it was known to be done")]
    Lost,
    /// This member is stopping.
    #[error("this member is stopping")]
    Stopping,
}

/// Why a read's index is not known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReadRefusal {
    #[error("no leader is known")]
    NoLeader,
    #[error("too much to do")]
    Busy,
    #[error("this member is stopping")]
    Stopping,
}

/// Marks one read of one life of one member. Never the same twice: raft-rs keeps the
/// old index when a mark comes again, and would answer with stale data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Mark([u8; 16]);

impl Mark {
    pub(super) fn from_context(context: &[u8]) -> Option<Self> {
        context.try_into().ok().map(Self)
    }

    pub(super) fn to_context(self) -> Vec<u8> {
        self.0.to_vec()
    }
}

/// Everything that waits for the log.
#[derive(Debug)]
pub(super) struct Waiters {
    /// Random per start of the process.
    nonce: u64,
    next: u64,
    /// In the order of their entries.
    proposals: VecDeque<Waiter>,
    /// Their commands that are in the log and not applied.
    commands: usize,
    /// Reads that wait for their index to be known: those that came together share a mark.
    reads: HashMap<Mark, Vec<ReadReply>>,
    /// What is applied, to be told once the state that shows it is out.
    applied: Vec<Answers>,
}

/// Takes one answer for each command, in their order.
pub(super) type ProposeReply = oneshot::Sender<Vec<Result<Written, ProposeRefusal>>>;
pub(super) type ReadReply = oneshot::Sender<Result<LogIndex, ReadRefusal>>;

/// The answers to commands that were proposed together, as far as they are known.
#[derive(Debug)]
pub(super) struct Answers {
    reply: ProposeReply,
    each: Vec<Option<Result<Written, ProposeRefusal>>>,
    /// Places in `each` that wait for their entry.
    open: VecDeque<usize>,
}

#[derive(Debug)]
struct Waiter {
    answers: Answers,
    /// The first entry that it waits for; the others follow without a gap. A leader makes one entry for an index, so no
    /// other has the same term and index (Raft's *log matching*).
    entry: (Term, LogIndex),
    since: Instant,
}

impl Answers {
    /// With the refusal of each command that gets no entry.
    pub(super) fn new(
        reply: ProposeReply,
        refusals: impl Iterator<Item = Option<ProposeRefusal>>,
    ) -> Self {
        let each: Vec<_> = refusals.map(|refusal| refusal.map(Err)).collect();
        let open = (0..each.len()).filter(|place| each[*place].is_none()).collect();
        Self { reply, each, open }
    }

    /// Sends them, with `rest` for all that are not known.
    pub(super) fn send(self, rest: &ProposeRefusal) {
        let each = self.each.into_iter().map(|known| known.unwrap_or_else(|| Err(rest.clone())));
        let _ = self.reply.send(each.collect());
    }
}

impl Waiters {
    pub(super) fn new(nonce: u64) -> Self {
        let (proposals, reads, applied) = (VecDeque::new(), HashMap::new(), Vec::new());
        Self { nonce, next: 0, proposals, commands: 0, reads, applied }
    }

    pub(super) fn mark(&mut self) -> Mark {
        self.next += 1;
        let mut mark = [0; 16];
        mark[..8].copy_from_slice(&self.nonce.to_le_bytes());
        mark[8..].copy_from_slice(&self.next.to_le_bytes());
        Mark(mark)
    }

    pub(super) fn commands(&self) -> usize {
        self.commands
    }

    /// The commands of `proposals` that were not refused are in the log, from `first` on.
    pub(super) fn expect_entries(
        &mut self,
        since: Instant,
        (term, mut first): (Term, LogIndex),
        proposals: Vec<Answers>,
    ) {
        for answers in proposals {
            let count = answers.open.len();
            if count == 0 {
                self.applied.push(answers);
                continue;
            }
            self.proposals.push_back(Waiter { answers, entry: (term, first), since });
            self.commands += count;
            first.0 += count as u64;
        }
    }

    pub(super) fn expect_reads(&mut self, mark: Mark, replies: Vec<ReadReply>) {
        self.reads.insert(mark, replies);
    }

    pub(super) fn reads(&self) -> usize {
        self.reads.values().map(Vec::len).sum()
    }

    /// Forgets reads that nobody waits for any more: their answers may be lost.
    pub(super) fn forget_given_up(&mut self) {
        for replies in self.reads.values_mut() {
            replies.retain(|reply| !reply.is_closed());
        }
        self.reads.retain(|_, replies| !replies.is_empty());
    }

    /// Notes what came of an entry of `term`, if it was proposed here; how long that took.
    pub(super) fn applied(
        &mut self,
        now: Instant,
        term: Term,
        written: Written,
    ) -> Option<Duration> {
        let entry = (term, written.index);
        // Another leader's entries have taken the place of theirs.
        while self.proposals.front().is_some_and(|waiter| waiter.entry < entry) {
            self.end_first();
        }
        let waiter = self.proposals.front_mut().filter(|waiter| waiter.entry == entry)?;
        let took = now.duration_since(waiter.since);
        waiter.entry.1 = written.index.next();
        waiter.answers.each[waiter.answers.open.pop_front()?] = Some(Ok(written));
        self.commands -= 1;
        if waiter.answers.open.is_empty() {
            self.end_first();
        }
        Some(took)
    }

    fn end_first(&mut self) {
        if let Some(Waiter { answers, .. }) = self.proposals.pop_front() {
            self.commands -= answers.open.len();
            self.applied.push(answers);
        }
    }

    /// Answers whoever proposed what was applied.
    pub(super) fn answer_applied(&mut self) {
        self.applied.drain(..).for_each(|answers| answers.send(&ProposeRefusal::Lost));
    }

    pub(super) fn read_ready(&mut self, context: &[u8], index: LogIndex) {
        let replies = Mark::from_context(context).and_then(|mark| self.reads.remove(&mark));
        for reply in replies.into_iter().flatten() {
            let _ = reply.send(Ok(index));
        }
    }

    /// Lets everybody know that the term in which they asked is over.
    pub(super) fn abandon(&mut self, refusal: &ProposeRefusal) {
        self.commands = 0;
        self.proposals.drain(..).for_each(|waiter| waiter.answers.send(refusal));
        for (_, replies) in self.reads.drain() {
            for reply in replies {
                let _ = reply.send(Err(ReadRefusal::NoLeader));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use novacron_controlplane_core::Outcome;

    use super::*;

    type Told = oneshot::Receiver<Vec<Result<Written, ProposeRefusal>>>;

    fn proposal(refusals: &[Option<ProposeRefusal>]) -> (Answers, Told) {
        let (reply, told) = oneshot::channel();
        (Answers::new(reply, refusals.iter().cloned()), told)
    }

    fn apply(waiters: &mut Waiters, term: u64, index: u64) {
        let written = Written { index: LogIndex(index), applied: Ok(Outcome::Done) };
        waiters.applied(Instant::now(), Term(term), written);
        waiters.answer_applied();
    }

    fn indexes(told: &mut Told) -> Vec<Result<u64, ProposeRefusal>> {
        told.try_recv().unwrap().into_iter().map(|answer| answer.map(|it| it.index.0)).collect()
    }

    #[test]
    fn each_command_is_answered_by_its_own_entry_or_refusal() {
        let (mut waiters, busy) = (Waiters::new(1), ProposeRefusal::Busy);
        let (first, mut first_told) = proposal(&[None, Some(busy.clone()), None]);
        let (second, mut second_told) = proposal(&[Some(busy.clone())]);
        let (third, mut third_told) = proposal(&[None]);
        waiters.expect_entries(Instant::now(), (Term(2), LogIndex(7)), vec![first, second, third]);
        (6..=7).for_each(|index| apply(&mut waiters, 2, index));
        assert_eq!(indexes(&mut second_told), [Err(busy.clone())]);
        assert!(first_told.try_recv().is_err());
        (8..=9).for_each(|index| apply(&mut waiters, 2, index));
        assert_eq!(indexes(&mut first_told), [Ok(7), Err(busy), Ok(8)]);
        assert_eq!(indexes(&mut third_told), [Ok(9)]);
        assert_eq!(waiters.commands(), 0);
    }

    #[test]
    fn another_leaders_entry_in_the_same_place_is_no_answer() {
        let mut waiters = Waiters::new(1);
        let (answers, mut told) = proposal(&[None, None]);
        waiters.expect_entries(Instant::now(), (Term(2), LogIndex(7)), vec![answers]);
        apply(&mut waiters, 2, 7);
        apply(&mut waiters, 3, 8);
        assert_eq!(indexes(&mut told), [Ok(7), Err(ProposeRefusal::Lost)]);
        assert_eq!(waiters.commands(), 0);
    }

    #[test]
    fn no_mark_is_used_twice_in_a_life_or_in_the_next() {
        let (mut life, mut next) = (Waiters::new(1), Waiters::new(2));
        let marks: std::collections::HashSet<Mark> =
            (0..1_000).flat_map(|_| [life.mark(), next.mark()]).collect();
        assert_eq!(marks.len(), 2_000);
    }

    #[test]
    fn reads_of_a_turn_share_an_answer_and_those_given_up_are_forgotten() {
        let mut waiters = Waiters::new(1);
        let (first, mut first_answer) = oneshot::channel();
        let (second, second_answer) = oneshot::channel();
        let mark = waiters.mark();
        waiters.expect_reads(mark, vec![first, second]);
        drop(second_answer);
        waiters.forget_given_up();
        assert_eq!(waiters.reads(), 1);
        waiters.read_ready(&mark.to_context(), LogIndex(7));
        assert_eq!(first_answer.try_recv().unwrap(), Ok(LogIndex(7)));
        assert_eq!(waiters.reads(), 0);
    }
}
