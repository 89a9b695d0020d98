//! Processes raft-rs's `Ready`: sends messages, persists entries and applies committed ones.
//!
//! Persistence is asynchronous and completes in [`Driver::handle_persisted`]. A follower applies
//! only entries that are durable on its own disk, so a stalled disk shows up as lag. The leader
//! applies entries as soon as any quorum has them.

use bytes::Bytes;
use novacron_controlplane_core::Envelope;
use novacron_controlplane_core::apply::RaftConfiguration;
use novacron_controlplane_core::conversion;
#[cfg(feature = "planted")]
use novacron_protocol::planted;
use novacron_protocol::wire::raft::RaftMessage;
use novacron_protocol::{LogIndex, Term};
use raft::{SnapshotStatus, eraftpb};

use super::log_writer::WriteJob;
use super::{Driver, DriverError, Outbound};
use crate::raft::status::WriteResult;
use crate::raft::store::StoredSnapshot;
use crate::raft::{convert, membership};

impl<O: Outbound> Driver<O> {
    pub(super) fn handle_ready(&mut self) -> Result<(), DriverError> {
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            self.persist_own_vote(ready.hs())?;
            self.send(ready.take_messages());
            for read in ready.take_read_states() {
                self.waiters.read_ready(&read.request_ctx, LogIndex(read.index));
            }
            let committed = ready.take_committed_entries();
            let brings_snapshot = !ready.snapshot().is_empty();
            self.persist(&mut ready)?;
            self.node.advance_append_async(ready);
            if brings_snapshot {
                // Fsync the received snapshot now, because raft-rs considers it applied without
                // waiting for the disk.
                let hard_state = self.node.store().hard_state();
                self.log.flush(convert::hard_state_to_wire(hard_state))?;
                self.handle_persisted()?;
            }
            self.apply(committed)?;
            self.node.advance_apply();
            // A raft-rs `Ready` with nothing to write gets no fsync notification, so check for
            // finished `Ready` batches here.
            self.handle_persisted()?;
        }
        if self.is_leader() {
            self.apply_ahead_of_disk()?;
            self.commit_broadcast
                .handle_committed(self.now, LogIndex(self.node.raft.raft_log.committed));
        }
        self.make_snapshot_when_due();
        self.publish();
        self.waiters.send_results();
        Ok(())
    }

    /// Fsyncs the term and vote when the cluster's only voter elects itself.
    ///
    /// Normally vote messages wait for this fsync, but a sole voter sends none. Without the fsync
    /// it could crash, forget the term and lead the same term again. Its new entries could then
    /// conflict with those that a learner already has.
    fn persist_own_vote(
        &mut self,
        hard_state: Option<&eraftpb::HardState>,
    ) -> Result<(), DriverError> {
        match hard_state {
            Some(state) if self.is_leader() && self.changes_vote(state) => {
                Ok(self.log.flush(convert::hard_state_to_wire(state))?)
            }
            _ => Ok(()),
        }
    }

    fn changes_vote(&self, state: &eraftpb::HardState) -> bool {
        let before = self.node.store().hard_state();
        (state.term, state.vote) != (before.term, before.vote)
    }

    /// Reports finished WAL fsyncs to raft-rs and sends the messages that were waiting for those
    /// fsyncs.
    pub(super) fn handle_persisted(&mut self) -> Result<(), DriverError> {
        let persisted = self.log.progress()?;
        while let Some(done) = self.in_flight.pop_done(persisted) {
            self.node.on_persist_ready(done.number);
            self.send(done.messages);
        }
        Ok(())
    }

    /// Starts writing a raft-rs `Ready` to the WAL. Until the write finishes, its log entries are
    /// available from memory.
    fn persist(&mut self, ready: &mut raft::Ready) -> Result<(), DriverError> {
        if !ready.snapshot().is_empty() {
            self.install(ready)?;
        }
        let number = ready.number();
        let messages = ready.take_persisted_messages();
        // No fsync is needed if only the commit index changed. After a crash, this member learns
        // the commit index again from the leader.
        let needs_disk = ready.must_sync();
        let hard_state = ready.hs().cloned();
        let changes_vote = hard_state.as_ref().is_some_and(|state| self.changes_vote(state));
        let memory = self.node.mut_store();
        if let Some(state) = &hard_state {
            memory.set_hard_state(state.clone());
        }
        let entries = ready.take_entries();
        memory.append(&entries);
        let messages = match changes_vote || self.in_flight.has_vote() {
            true => messages,
            false => self.send_heartbeat_responses(messages),
        };
        if needs_disk {
            let hard_state = hard_state.as_ref().map(convert::hard_state_to_wire);
            #[cfg(feature = "planted")]
            let hard_state = hard_state.map(forget_vote);
            self.log.submit(WriteJob::Append { number, entries, hard_state });
        }
        #[cfg(feature = "planted")]
        let needs_disk =
            needs_disk && !planted::is_injected(planted::InjectedBug::AcknowledgeBeforeSync);
        self.in_flight.push(number, messages, needs_disk, changes_vote, self.now);
        Ok(())
    }

    /// Sends the heartbeat responses in `messages` immediately and returns the other messages. A
    /// heartbeat response depends only on the term, which is already durable. If the responses
    /// waited for the fsync, stalled follower disks could make the leader lose its quorum and step
    /// down.
    fn send_heartbeat_responses(
        &mut self,
        messages: Vec<eraftpb::Message>,
    ) -> Vec<eraftpb::Message> {
        let is_heartbeat_response = |message: &eraftpb::Message| {
            message.get_msg_type() == eraftpb::MessageType::MsgHeartbeatResponse
        };
        let (now, later) = messages.into_iter().partition(is_heartbeat_response);
        self.send(now);
        later
    }

    /// Replaces this member's log and state with a snapshot from the leader.
    fn install(&mut self, ready: &raft::Ready) -> Result<(), DriverError> {
        let snapshot = StoredSnapshot {
            meta: convert::snapshot_to_wire(ready.snapshot().get_metadata()),
            state: ready.snapshot().data.clone(),
        };
        let hard_state = ready.hs().unwrap_or(self.node.store().hard_state());
        let mut hard_state = convert::hard_state_to_wire(hard_state);
        // Save the snapshot's index as the commit index. The real commit index may be higher, but
        // the entries after the snapshot are not fsynced yet. The commit index on disk must never
        // refer to an entry that a crash could lose.
        hard_state.commit = snapshot.meta.index;
        self.log.wait_for(WriteJob::Install { snapshot: snapshot.clone(), hard_state })?;
        let arrived =
            self.received_snapshots.iter().find(|(body, _)| body.applied() == snapshot.meta.index);
        self.state = arrived.expect("Raft installs only received snapshots").0.clone();
        self.notify_observer(None);
        tracing::info!(index = %snapshot.meta.index, "installed a snapshot from the leader");
        self.snapshots.note_installed(&snapshot);
        self.node.mut_store().install(snapshot);
        Ok(())
    }

    /// Applies committed commands without waiting for the leader's own fsync (Ongaro's thesis,
    /// section 10.2.1). By default raft-rs waits for that fsync, so a stalled disk on the leader
    /// would block every write. Membership changes are not applied early.
    fn apply_ahead_of_disk(&mut self) -> Result<(), DriverError> {
        let committed = LogIndex(self.node.raft.raft_log.committed);
        let entries = self.node.store().between(self.state.applied(), committed);
        let is_command =
            |entry: &&eraftpb::Entry| entry.get_entry_type() == eraftpb::EntryType::EntryNormal;
        self.apply(entries.take_while(is_command).cloned().collect())
    }

    fn apply(&mut self, entries: Vec<eraftpb::Entry>) -> Result<(), DriverError> {
        for entry in entries {
            let (term, index) = (Term(entry.term), LogIndex(entry.index));
            if index <= self.state.applied() {
                continue;
            }
            match entry.get_entry_type() {
                eraftpb::EntryType::EntryNormal if entry.data.is_empty() => {
                    self.state.advance(index);
                }
                eraftpb::EntryType::EntryNormal => {
                    let envelope = Envelope::decode(&entry.data)
                        .map_err(|source| DriverError::Entry { index, source })?;
                    let before = self.state.clock();
                    let applied = conversion::apply(&mut self.state, index, &envelope);
                    self.metrics.digests.handle_applied(before, &self.state);
                    let took = self.waiters.applied(self.now, term, WriteResult { index, applied });
                    if let Some(took) = took {
                        self.metrics.commits.observe(took);
                    }
                }
                eraftpb::EntryType::EntryConfChange | eraftpb::EntryType::EntryConfChangeV2 => {
                    self.apply_configuration(index, &entry.context)?;
                }
            }
            self.notify_observer(Some(term));
        }
        Ok(())
    }

    fn apply_configuration(&mut self, index: LogIndex, context: &[u8]) -> Result<(), DriverError> {
        let change = membership::change_from_context(context)
            .map_err(|source| DriverError::Entry { index, source: source.into() })?;
        self.persist_commit(index)?;
        self.make_deferred_snapshot();
        let configuration = self
            .node
            .apply_conf_change(&change)
            .map_err(|error| DriverError::Raft(error.to_string()))?;
        let wire = convert::configuration_to_wire(&configuration);
        self.node.mut_store().set_configuration(configuration);
        let mut voters = wire.voters.clone();
        voters.extend(wire.voters_outgoing);
        let mut learners = wire.learners.clone();
        learners.extend(wire.learners_next);
        tracing::info!(%index, voters = ?wire.voters, learners = ?wire.learners, "Raft membership changed");
        self.state.apply_configuration(index, &RaftConfiguration { voters, learners });
        Ok(())
    }

    /// Persists a commit index of at least `index`. Call this before applying a membership change.
    /// Otherwise a restart could revert this member to the old membership, and it could win an
    /// election with an outdated quorum.
    fn persist_commit(&mut self, index: LogIndex) -> Result<(), DriverError> {
        let mut hard_state = convert::hard_state_to_wire(self.node.store().hard_state());
        hard_state.commit = hard_state.commit.max(index);
        Ok(self.log.flush(hard_state)?)
    }

    pub(super) fn send(&mut self, messages: Vec<eraftpb::Message>) {
        for message in messages {
            if self.is_leader() && message.get_msg_type() == eraftpb::MessageType::MsgAppend {
                self.commit_broadcast.handle_sent(LogIndex(message.commit));
            }
            self.transmit(message);
        }
    }

    fn transmit(&mut self, message: eraftpb::Message) {
        let to = message.to;
        let state = message.get_snapshot().data.clone();
        let message = convert::message_to_wire(message);
        if message.snapshot.is_some() {
            self.send_snapshot(message, state);
        } else if !self.outbound.send(message) {
            self.node.report_unreachable(to);
        }
    }

    fn send_snapshot(&mut self, message: RaftMessage, state: Bytes) {
        let to = message.to.0;
        match self.deliveries.begin(self.now, message, state) {
            Some(delivery) => self.outbound.send_snapshot(delivery),
            // The previous snapshot transfer to this follower is still running or has only just
            // ended, so this snapshot is not sent. Report it to raft-rs as failed. raft-rs then
            // retries after the follower's next response.
            None => self.node.report_snapshot(to, SnapshotStatus::Failure),
        }
    }
}

#[cfg(feature = "planted")]
fn forget_vote(hard_state: crate::raft::HardState) -> crate::raft::HardState {
    let vote = hard_state.vote.filter(|_| !planted::is_injected(planted::InjectedBug::ForgetVote));
    crate::raft::HardState { vote, ..hard_state }
}
