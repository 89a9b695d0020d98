//! Rounds between the members: one for all commands that wait, one for all reads.

use novacron_controlplane_core::Envelope;
use novacron_protocol::{LogIndex, Term};
use raft::eraftpb;

use super::{Driver, Outbound};
use crate::raft::handle::{Input, Proof, Proposal};
use crate::raft::proposals::{Answers, ProposeRefusal, ReadRefusal, ReadReply};

/// Commands, and reads, that may wait for their end.
const WAITERS_MAX: usize = 4_096;

impl<O: Outbound> Driver<O> {
    pub(super) fn begin_rounds(&mut self) {
        self.note_ended_rounds();
        let proposals = self.proposals.take(self.now);
        self.propose(proposals);
        self.answer_leased();
        let reads = self.reads.take(self.now);
        let may_lease = !reads.is_empty() && reads.iter().all(|read| read.proof == Proof::Any);
        let replies = reads.into_iter().map(|read| read.reply).collect();
        if may_lease && self.has_lease() {
            // They may have come long after this turn began, to a process that stood still.
            self.leased = replies;
            let _ = self.inbox_tx.try_send(Input::Wake);
        } else {
            self.read(replies);
        }
    }

    fn answer_leased(&mut self) {
        let replies = std::mem::take(&mut self.leased);
        if replies.is_empty() || !self.has_lease() {
            return self.read(replies);
        }
        for reply in replies {
            let _ = reply.send(Ok(LogIndex(self.node.raft.raft_log.committed)));
        }
    }

    /// Whether nobody else can have led when this turn began, and this member knows all that is committed.
    fn has_lease(&self) -> bool {
        let raft = &self.node.raft;
        let mut loyal = self.lease.loyal(raft.term).peekable();
        self.leads()
            && loyal.peek().is_some()
            && raft.commit_to_current_term()
            && raft.prs().has_quorum(&loyal.chain([raft.id]).collect())
    }

    pub(super) fn note_ended_rounds(&mut self) {
        let log = &self.node.raft.raft_log;
        if !self.leads() || log.committed == log.last_index() {
            self.proposals.open();
        }
        if self.waiters.reads() == 0 {
            self.reads.open();
        }
    }

    /// Proposes all at once: one message to each follower, not one per command.
    fn propose(&mut self, proposals: Vec<Proposal>) {
        let mut entries = Vec::with_capacity(proposals.iter().map(|it| it.commands.len()).sum());
        let admit = |Proposal { commands, reply }| {
            let refusals =
                commands.into_iter().map(|command| self.admit(command, &mut entries).err());
            Answers::new(reply, refusals)
        };
        let answers: Vec<Answers> = proposals.into_iter().map(admit).collect();
        let raft = &self.node.raft;
        let first = (Term(raft.term), LogIndex(raft.raft_log.last_index()).next());
        match self.append(entries) {
            Ok(()) => self.waiters.expect_entries(self.now, first, answers),
            Err(refusal) => answers.into_iter().for_each(|answers| answers.send(&refusal)),
        }
    }

    /// Adds the entry for a command to those of its round, unless that is refused.
    fn admit(
        &self,
        command: Vec<u8>,
        round: &mut Vec<eraftpb::Entry>,
    ) -> Result<(), ProposeRefusal> {
        self.check_room(round.len())?;
        self.check_version(&command)?;
        round.push(eraftpb::Entry { data: command.into(), ..eraftpb::Entry::default() });
        Ok(())
    }

    /// Has Raft put all of `entries` at the end of the log, or none.
    fn append(&mut self, entries: Vec<eraftpb::Entry>) -> Result<(), ProposeRefusal> {
        if entries.is_empty() {
            return Ok(());
        }
        let mut message = eraftpb::Message::default();
        message.set_msg_type(eraftpb::MessageType::MsgPropose);
        message.from = self.options.member.0;
        message.set_entries(entries.into());
        if self.node.step(message).is_ok() {
            Ok(())
        } else if self.node.raft.lead_transferee.is_some() {
            Err(ProposeRefusal::HandingOver)
        } else {
            // Too many bytes wait for their commit.
            self.metrics.refused.increment();
            Err(ProposeRefusal::Busy)
        }
    }

    /// For one more command beside so many of its round.
    fn check_room(&self, admitted: usize) -> Result<(), ProposeRefusal> {
        // A follower's raft-rs would pass it on in its own way.
        if !self.leads() {
            Err(ProposeRefusal::NotLeader { leader: self.leader() })
        } else if self.waiters.commands() + admitted >= WAITERS_MAX {
            self.metrics.refused.increment();
            Err(ProposeRefusal::Busy)
        } else if self.ends_at.is_some() {
            Err(ProposeRefusal::NotLeader { leader: None })
        } else {
            Ok(())
        }
    }

    /// An entry that a member cannot read ends it, and would end all older ones at once.
    fn check_version(&self, command: &[u8]) -> Result<(), ProposeRefusal> {
        #[cfg(feature = "planted")]
        if novacron_protocol::planted::is(novacron_protocol::planted::Bug::WriteTooNew) {
            return Ok(());
        }
        match Envelope::version_of(command).unwrap_or_default() {
            version if version <= self.state.version() => Ok(()),
            version if self.node.raft.apply_to_current_term() => {
                Err(ProposeRefusal::TooNew(version))
            }
            // The upgrade may be among what this new leader has yet to apply.
            _ => Err(ProposeRefusal::NotLeader { leader: None }),
        }
    }

    /// Asks once for all `reads`: each began before the question is asked.
    fn read(&mut self, mut reads: Vec<ReadReply>) {
        if self.leader().is_none() {
            return reads.into_iter().for_each(|reply| _ = reply.send(Err(ReadRefusal::NoLeader)));
        }
        let room = WAITERS_MAX.saturating_sub(self.waiters.reads());
        for reply in reads.split_off(room.min(reads.len())) {
            self.metrics.refused.increment();
            let _ = reply.send(Err(ReadRefusal::Busy));
        }
        if reads.is_empty() {
            return;
        }
        #[cfg(feature = "planted")]
        if novacron_protocol::planted::is(novacron_protocol::planted::Bug::ReadWithoutAsking) {
            return reads.into_iter().for_each(|reply| _ = reply.send(Ok(self.state.applied())));
        }
        let mark = self.waiters.mark();
        self.waiters.expect_reads(mark, reads);
        self.node.read_index(mark.to_context());
    }

    /// Tells a follower what its reads have to wait for. Where the two are a majority nobody else is asked: the follower
    /// takes no answer of an older term than its own, so neither had voted in a newer one when the reads began.
    pub(super) fn answer_read(&mut self, question: eraftpb::Message) {
        let raft = &self.node.raft;
        let both = [raft.id, question.from].into_iter().collect();
        if !raft.commit_to_current_term() || !raft.prs().has_quorum(&both) {
            return self.step(question);
        }
        self.send(vec![eraftpb::Message {
            msg_type: eraftpb::MessageType::MsgReadIndexResp,
            from: raft.id,
            to: question.from,
            term: raft.term,
            index: raft.raft_log.committed,
            entries: question.entries,
            ..eraftpb::Message::default()
        }]);
    }
}
