//! Passes queued requests to raft-rs in batches: one log append for all commands and one
//! `ReadIndex` for all reads.

use novacron_controlplane_core::Envelope;
use novacron_protocol::{LogIndex, Term};
use raft::eraftpb;

use super::{Driver, Outbound};
use crate::raft::handle::Proposal;
use crate::raft::proposals::{ProposalResponses, ProposeRejection, ReadRejection, ReadReply};

/// Maximum number of pending commands, and of pending reads.
const WAITERS_MAX: usize = 4_096;

impl<O: Outbound> Driver<O> {
    pub(super) fn begin_rounds(&mut self) {
        self.reopen_idle_queues();
        let proposals = self.proposals.take(self.now);
        self.propose(proposals);
        let reads = self.reads.take(self.now);
        self.read(reads);
    }

    pub(super) fn reopen_idle_queues(&mut self) {
        let log = &self.node.raft.raft_log;
        if !self.is_leader() || log.committed == log.last_index() {
            self.proposals.open();
        }
        if self.waiters.reads() == 0 {
            self.reads.open();
        }
    }

    /// Appends the commands of all `proposals` to the Raft log together, so that each follower gets
    /// them in one message.
    fn propose(&mut self, proposals: Vec<Proposal>) {
        let mut entries = Vec::with_capacity(proposals.iter().map(|it| it.commands.len()).sum());
        let admit = |Proposal { commands, reply }| {
            let rejections =
                commands.into_iter().map(|command| self.admit(command, &mut entries).err());
            ProposalResponses::new(reply, rejections)
        };
        let responses: Vec<ProposalResponses> = proposals.into_iter().map(admit).collect();
        let raft = &self.node.raft;
        let first = (Term(raft.term), LogIndex(raft.raft_log.last_index()).next());
        match self.append(entries) {
            Ok(()) => self.waiters.expect_entries(self.now, first, responses),
            Err(rejection) => {
                responses.into_iter().for_each(|responses| responses.send(&rejection));
            }
        }
    }

    /// Validates a command and adds it to `round`, the log entries that will be appended together.
    fn admit(
        &self,
        command: Vec<u8>,
        round: &mut Vec<eraftpb::Entry>,
    ) -> Result<(), ProposeRejection> {
        self.check_capacity(round.len())?;
        self.check_version(&command)?;
        round.push(eraftpb::Entry { data: command.into(), ..eraftpb::Entry::default() });
        Ok(())
    }

    /// Appends `entries` to the Raft log, all or none.
    fn append(&mut self, entries: Vec<eraftpb::Entry>) -> Result<(), ProposeRejection> {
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
            Err(ProposeRejection::TransferringLeadership)
        } else {
            // raft-rs dropped the proposal because the uncommitted entries would exceed
            // `UNCOMMITTED_BYTES_MAX`.
            self.metrics.rejected.inc();
            Err(ProposeRejection::Busy)
        }
    }

    /// Checks that this member is the leader and has room for another pending command. `admitted`
    /// counts the commands that are accepted but not yet appended to the log.
    fn check_capacity(&self, admitted: usize) -> Result<(), ProposeRejection> {
        // Reject proposals on a follower before they reach raft-rs, which would forward them to the
        // leader itself.
        if !self.is_leader() {
            Err(ProposeRejection::NotLeader { leader: self.leader() })
        } else if self.waiters.commands() + admitted >= WAITERS_MAX {
            self.metrics.rejected.inc();
            Err(ProposeRejection::Busy)
        } else if self.stop_deadline.is_some() {
            Err(ProposeRejection::NotLeader { leader: None })
        } else {
            Ok(())
        }
    }

    /// Rejects a command that needs a newer protocol version than the cluster uses. Members on an
    /// older release could not decode the command and would stop.
    fn check_version(&self, command: &[u8]) -> Result<(), ProposeRejection> {
        #[cfg(feature = "planted")]
        if novacron_protocol::planted::is_injected(
            novacron_protocol::planted::InjectedBug::WriteTooNew,
        ) {
            return Ok(());
        }
        match Envelope::version_of(command).unwrap_or_default() {
            version if version <= self.state.version() => Ok(()),
            version if self.node.raft.apply_to_current_term() => {
                Err(ProposeRejection::TooNew(version))
            }
            // The command needs a newer protocol version than the cluster appears to use. However,
            // this leader is new and has not applied all earlier log entries, and one of them may
            // upgrade the version. Return an error that makes the caller retry.
            _ => Err(ProposeRejection::NotLeader { leader: None }),
        }
    }

    /// Issues one `ReadIndex` request for all `reads`. This is linearizable because each read
    /// arrived before the request.
    fn read(&mut self, mut reads: Vec<ReadReply>) {
        if self.leader().is_none() {
            return reads
                .into_iter()
                .for_each(|reply| _ = reply.send(Err(ReadRejection::NoLeader)));
        }
        let capacity = WAITERS_MAX.saturating_sub(self.waiters.reads());
        for reply in reads.split_off(capacity.min(reads.len())) {
            self.metrics.rejected.inc();
            let _ = reply.send(Err(ReadRejection::Busy));
        }
        if reads.is_empty() {
            return;
        }
        #[cfg(feature = "planted")]
        if novacron_protocol::planted::is_injected(
            novacron_protocol::planted::InjectedBug::ReadWithoutQuorum,
        ) {
            return reads.into_iter().for_each(|reply| _ = reply.send(Ok(self.state.applied())));
        }
        let context = self.waiters.next_read_context();
        self.waiters.expect_reads(context, reads);
        self.node.read_index(context.to_vec());
    }

    /// Responds to a follower's `ReadIndex` request.
    ///
    /// If the leader and that follower form a quorum, the usual heartbeat round is skipped. This is
    /// safe because a newer leader would need a vote from one of the two. This leader is still in
    /// its term, so it has not cast that vote. If the follower has, it discards this response as
    /// outdated.
    pub(super) fn handle_read_index(&mut self, request: eraftpb::Message) {
        let raft = &self.node.raft;
        let both = [raft.id, request.from].into_iter().collect();
        if !raft.commit_to_current_term() || !raft.prs().has_quorum(&both) {
            return self.step(request);
        }
        self.send(vec![eraftpb::Message {
            msg_type: eraftpb::MessageType::MsgReadIndexResp,
            from: raft.id,
            to: request.from,
            term: raft.term,
            index: raft.raft_log.committed,
            entries: request.entries,
            ..eraftpb::Message::default()
        }]);
    }
}
