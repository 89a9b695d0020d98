//! Tracks pending proposals and reads until their results are known.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use novacron_protocol::version::Version;
use novacron_protocol::{LogIndex, MemberId, Term};
use tokio::sync::oneshot;

use crate::raft::status::WriteResult;

/// Why a proposal failed or has an unknown outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeRejection {
    /// The command was not applied, because this member is not the leader. Retry on the leader.
    #[error("not the leader")]
    NotLeader { leader: Option<MemberId> },
    /// Not applied, because too many proposals are pending. Retry later.
    #[error("too many proposals are pending")]
    Busy,
    /// Not applied, because leadership is being transferred. Retry shortly.
    #[error("leadership transfer in progress")]
    TransferringLeadership,
    /// The command was not applied, because a member that runs an older release might be unable to
    /// decode it.
    #[error("the command requires protocol {0}, which not all members are known to support")]
    TooNew(Version),
    /// The command may still commit under another leader. Retry with the same idempotency key.
    #[error("leadership was lost before the outcome was known")]
    Lost,
    /// This member is stopping.
    #[error("this member is stopping")]
    Stopping,
}

/// Why a read index could not be obtained.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReadRejection {
    #[error("no leader is known")]
    NoLeader,
    #[error("too many reads are pending")]
    Busy,
    #[error("this member is stopping")]
    Stopping,
}

/// The ID of a `ReadIndex` request, which raft-rs calls its context. An ID must never be reused,
/// even after a restart. raft-rs could answer the new request with the earlier request's log index,
/// causing a stale read.
pub(super) type ReadContext = [u8; 16];

/// All proposals and reads that await a result.
#[derive(Debug)]
pub(super) struct PendingRequests {
    /// A random number chosen at each process start. It is part of every `ReadIndex` request ID,
    /// which keeps the IDs unique across restarts.
    nonce: u64,
    next: u64,
    /// Pending proposals in log order.
    proposals: VecDeque<PendingProposal>,
    /// Number of commands that are in the log but not yet applied.
    commands: usize,
    /// Reads awaiting a `ReadIndex` response, keyed by the ID of the `ReadIndex` request that they
    /// share.
    reads: HashMap<ReadContext, Vec<ReadReply>>,
    /// Results of finished proposals. They are sent only after the new cluster state is published,
    /// so that a caller can read its own write.
    applied: Vec<ProposalResponses>,
}

/// Channel for the results of a proposal, one per command, in order.
pub(super) type ProposeReply = oneshot::Sender<Vec<Result<WriteResult, ProposeRejection>>>;
pub(super) type ReadReply = oneshot::Sender<Result<LogIndex, ReadRejection>>;

/// Collects the results of commands that were proposed together.
#[derive(Debug)]
pub(super) struct ProposalResponses {
    reply: ProposeReply,
    each: Vec<Option<Result<WriteResult, ProposeRejection>>>,
    /// Positions in the result list `each` of the commands that have not been applied yet.
    open: VecDeque<usize>,
}

#[derive(Debug)]
struct PendingProposal {
    responses: ProposalResponses,
    /// Term and log index of this proposal's next unapplied command. In Raft, these two values
    /// identify an entry uniquely. The proposal's later commands are at the following indexes.
    entry: (Term, LogIndex),
    since: Instant,
}

impl ProposalResponses {
    /// Starts collecting the results of a Raft proposal's commands.
    ///
    /// `rejections` has one item per command. `Some` holds the error of a command that was rejected
    /// before reaching the Raft log. `None` marks an accepted command, whose result is known only
    /// once it is applied.
    pub(super) fn new(
        reply: ProposeReply,
        rejections: impl Iterator<Item = Option<ProposeRejection>>,
    ) -> Self {
        let each: Vec<_> = rejections.map(|rejection| rejection.map(Err)).collect();
        let open = (0..each.len()).filter(|position| each[*position].is_none()).collect();
        Self { reply, each, open }
    }

    /// Sends the results to the proposer. Commands that have no result yet fail with the error
    /// `rest`.
    pub(super) fn send(self, rest: &ProposeRejection) {
        let each = self.each.into_iter().map(|known| known.unwrap_or_else(|| Err(rest.clone())));
        let _ = self.reply.send(each.collect());
    }
}

impl PendingRequests {
    pub(super) fn new(nonce: u64) -> Self {
        let (proposals, reads, applied) = (VecDeque::new(), HashMap::new(), Vec::new());
        Self { nonce, next: 0, proposals, commands: 0, reads, applied }
    }

    pub(super) fn next_read_context(&mut self) -> ReadContext {
        self.next += 1;
        (u128::from(self.nonce) << 64 | u128::from(self.next)).to_le_bytes()
    }

    pub(super) fn commands(&self) -> usize {
        self.commands
    }

    /// Starts tracking `proposals`, so that each proposer gets its results when its commands are
    /// applied.
    ///
    /// The caller has appended the commands to the Raft log in `term`, at consecutive indexes
    /// starting at `first`. Commands that were already rejected have no log entry.
    pub(super) fn expect_entries(
        &mut self,
        since: Instant,
        (term, mut first): (Term, LogIndex),
        proposals: Vec<ProposalResponses>,
    ) {
        for responses in proposals {
            let count = responses.open.len();
            if count == 0 {
                self.applied.push(responses);
                continue;
            }
            self.proposals.push_back(PendingProposal { responses, entry: (term, first), since });
            self.commands += count;
            first.0 += count as u64;
        }
    }

    pub(super) fn expect_reads(&mut self, read_context: ReadContext, replies: Vec<ReadReply>) {
        self.reads.insert(read_context, replies);
    }

    pub(super) fn reads(&self) -> usize {
        self.reads.values().map(Vec::len).sum()
    }

    /// Removes reads whose callers have stopped waiting. Otherwise a lost `ReadIndex` response
    /// would leave them in memory indefinitely.
    pub(super) fn drop_cancelled_reads(&mut self) {
        for replies in self.reads.values_mut() {
            replies.retain(|reply| !reply.is_closed());
        }
        self.reads.retain(|_, replies| !replies.is_empty());
    }

    /// Records the result of an applied entry. Returns its latency if it was proposed on this
    /// member.
    pub(super) fn applied(
        &mut self,
        now: Instant,
        term: Term,
        written: WriteResult,
    ) -> Option<Duration> {
        let entry = (term, written.index);
        // Fail the proposals that are still waiting for a log entry earlier than `entry`. Raft
        // applies entries in order, so their entries will never be applied: another leader must
        // have overwritten them.
        while self.proposals.front().is_some_and(|waiter| waiter.entry < entry) {
            self.finish_oldest();
        }
        let waiter = self.proposals.front_mut().filter(|waiter| waiter.entry == entry)?;
        let took = now.duration_since(waiter.since);
        waiter.entry.1 = written.index.next();
        waiter.responses.each[waiter.responses.open.pop_front()?] = Some(Ok(written));
        self.commands -= 1;
        if waiter.responses.open.is_empty() {
            self.finish_oldest();
        }
        Some(took)
    }

    fn finish_oldest(&mut self) {
        if let Some(PendingProposal { responses, .. }) = self.proposals.pop_front() {
            self.commands -= responses.open.len();
            self.applied.push(responses);
        }
    }

    /// Sends the results of all finished proposals.
    pub(super) fn send_results(&mut self) {
        self.applied.drain(..).for_each(|responses| responses.send(&ProposeRejection::Lost));
    }

    pub(super) fn read_ready(&mut self, context: &[u8], index: LogIndex) {
        let replies = self.reads.remove(context);
        for reply in replies.into_iter().flatten() {
            let _ = reply.send(Ok(index));
        }
    }

    /// Fails all pending proposals and reads, after losing leadership or at shutdown.
    pub(super) fn fail_all(&mut self, rejection: &ProposeRejection) {
        self.commands = 0;
        self.proposals.drain(..).for_each(|waiter| waiter.responses.send(rejection));
        for (_, replies) in self.reads.drain() {
            for reply in replies {
                let _ = reply.send(Err(ReadRejection::NoLeader));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use novacron_controlplane_core::Outcome;

    use super::*;

    type ResultsReceiver = oneshot::Receiver<Vec<Result<WriteResult, ProposeRejection>>>;

    fn proposal(rejections: &[Option<ProposeRejection>]) -> (ProposalResponses, ResultsReceiver) {
        let (reply, results) = oneshot::channel();
        (ProposalResponses::new(reply, rejections.iter().cloned()), results)
    }

    fn apply(waiters: &mut PendingRequests, term: u64, index: u64) {
        let written = WriteResult { index: LogIndex(index), applied: Ok(Outcome::Done) };
        waiters.applied(Instant::now(), Term(term), written);
        waiters.send_results();
    }

    fn indexes(results: &mut ResultsReceiver) -> Vec<Result<u64, ProposeRejection>> {
        results
            .try_recv()
            .unwrap()
            .into_iter()
            .map(|response| response.map(|it| it.index.0))
            .collect()
    }

    #[test]
    fn each_command_gets_its_own_result() {
        let (mut waiters, busy) = (PendingRequests::new(1), ProposeRejection::Busy);
        let (first, mut first_results) = proposal(&[None, Some(busy.clone()), None]);
        let (second, mut second_results) = proposal(&[Some(busy.clone())]);
        let (third, mut third_results) = proposal(&[None]);
        waiters.expect_entries(Instant::now(), (Term(2), LogIndex(7)), vec![first, second, third]);
        (6..=7).for_each(|index| apply(&mut waiters, 2, index));
        assert_eq!(indexes(&mut second_results), [Err(busy.clone())]);
        assert!(first_results.try_recv().is_err());
        (8..=9).for_each(|index| apply(&mut waiters, 2, index));
        assert_eq!(indexes(&mut first_results), [Ok(7), Err(busy), Ok(8)]);
        assert_eq!(indexes(&mut third_results), [Ok(9)]);
        assert_eq!(waiters.commands(), 0);
    }

    #[test]
    fn overwritten_entry_is_reported_as_lost() {
        let mut waiters = PendingRequests::new(1);
        let (responses, mut results) = proposal(&[None, None]);
        waiters.expect_entries(Instant::now(), (Term(2), LogIndex(7)), vec![responses]);
        apply(&mut waiters, 2, 7);
        apply(&mut waiters, 3, 8);
        assert_eq!(indexes(&mut results), [Ok(7), Err(ProposeRejection::Lost)]);
        assert_eq!(waiters.commands(), 0);
    }

    #[test]
    fn read_contexts_are_unique_across_restarts() {
        let (mut current, mut next) = (PendingRequests::new(1), PendingRequests::new(2));
        let contexts: std::collections::HashSet<ReadContext> = (0..1_000)
            .flat_map(|_| [current.next_read_context(), next.next_read_context()])
            .collect();
        assert_eq!(contexts.len(), 2_000);
    }

    #[test]
    fn batched_reads_share_a_response_and_cancelled_ones_are_dropped() {
        let mut waiters = PendingRequests::new(1);
        let (first, mut first_response) = oneshot::channel();
        let (second, second_response) = oneshot::channel();
        let read_context = waiters.next_read_context();
        waiters.expect_reads(read_context, vec![first, second]);
        drop(second_response);
        waiters.drop_cancelled_reads();
        assert_eq!(waiters.reads(), 1);
        waiters.read_ready(&read_context, LogIndex(7));
        assert_eq!(first_response.try_recv().unwrap(), Ok(LogIndex(7)));
        assert_eq!(waiters.reads(), 0);
    }
}
