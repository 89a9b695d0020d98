//! How the rest of a member talks to its driver.
//!
//! Everything goes through bounded queues. At their bound messages are dropped, as a network would,
//! and requests are refused as busy; what must not get lost does not go this way.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use novacron_controlplane_core::State;
use novacron_controlplane_core::membership::{self, Progress, Step};
use novacron_protocol::codec::CodecError;
use novacron_protocol::record::RecordError;
use novacron_protocol::wire::raft::{Entry, Message};
use novacron_protocol::{LogIndex, MemberId};
use tokio::sync::mpsc::Sender;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{oneshot, watch};

use super::configuration::MembershipChange;
use super::metrics::RaftMetrics;
use super::proposals::{ProposeRefusal, ProposeReply, ReadRefusal, ReadReply};
use super::store::{StoreError, StoredSnapshot};
use crate::cluster::{Status, Written};

/// Commands that cost about as much as the round that takes them along.
const CROWD: usize = 24;

/// Why a snapshot from another member was not taken.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotRefusal {
    /// Send it again later.
    #[error("this member has too much to do")]
    Busy,
    /// Send it again when it runs again.
    #[error("this member is stopping")]
    Stopping,
    /// The same again would be refused again.
    #[error("{0}")]
    Unusable(String),
}

#[derive(Debug)]
pub(super) enum Input {
    Message(Message),
    Snapshot {
        message: Message,
        state: Bytes,
        /// The same as a value: to decode it takes longer than Raft may stand still.
        body: Result<Box<State>, RecordError>,
        done: oneshot::Sender<Result<(), SnapshotRefusal>>,
    },
    ChangeMembership(MembershipChange),
    TransferLead(MemberId),
    SnapshotMade(Result<StoredSnapshot, SnapshotFault>),
    CopyLog(oneshot::Sender<Result<LogCopy, CodecError>>),
    /// Look at the log: there is progress.
    Wake,
    /// So many commands have come at once that they are not to wait for the round under way.
    Crowd,
}

/// Encoded commands that somebody waits for.
#[derive(Debug)]
pub(super) struct Proposal {
    pub(super) commands: Vec<Vec<u8>>,
    pub(super) reply: ProposeReply,
}

/// A read that waits for its index.
#[derive(Debug)]
pub(super) struct Read {
    pub(super) proof: Proof,
    pub(super) reply: ReadReply,
}

/// What has to show that the leader still leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Proof {
    Majority,
    /// Also its lease, if it has one.
    Any,
}

/// The log as a member has applied it: its newest snapshot, the entries after that, and the state
/// that they lead to.
#[derive(Debug)]
pub struct LogCopy {
    pub snapshot: StoredSnapshot,
    pub entries: Vec<Entry>,
    pub state: State,
}

/// Why a snapshot of this member's own could not be made.
#[derive(Debug)]
pub(super) enum SnapshotFault {
    State(CodecError),
    Disk(StoreError),
}

/// Talks to a driver. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Handle {
    pub(super) inbox: Sender<Input>,
    pub(super) proposals: Sender<Proposal>,
    pub(super) reads: Sender<Read>,
    pub(super) stop: Arc<AtomicBool>,
    pub(super) state: watch::Receiver<Arc<State>>,
    pub(super) status: watch::Receiver<Status>,
    pub(super) progress: watch::Receiver<Vec<Progress>>,
    pub(super) metrics: Arc<RaftMetrics>,
}

impl Handle {
    /// A message from another member. Dropped when the driver is behind, as a network would.
    pub fn handle_message(&self, message: Message) {
        let _ = self.inbox.try_send(Input::Message(message));
    }

    /// A snapshot from the leader; done once it is durable.
    pub async fn handle_snapshot(
        &self,
        message: Message,
        state: Bytes,
    ) -> Result<(), SnapshotRefusal> {
        let body = State::from_snapshot(&state).map(Box::new);
        let input = |done| Input::Snapshot { message, state, body, done };
        Self::ask(&self.inbox, input, SnapshotRefusal::Busy, SnapshotRefusal::Stopping).await
    }

    /// Proposes an encoded [`novacron_controlplane_core::Envelope`] and waits until it is applied
    /// here.
    pub async fn propose(&self, command: Vec<u8>) -> Result<Written, ProposeRefusal> {
        self.propose_all(vec![command]).await.pop().expect("each command has an answer")
    }

    /// The same for many at once; gives as many answers, in their order.
    pub async fn propose_all(
        &self,
        commands: Vec<Vec<u8>>,
    ) -> Vec<Result<Written, ProposeRefusal>> {
        let (count, (reply, answers)) = (commands.len(), oneshot::channel());
        let refusal = match self.proposals.try_send(Proposal { commands, reply }) {
            Err(TrySendError::Full(_)) => ProposeRefusal::Busy,
            Ok(()) | Err(TrySendError::Closed(_)) => ProposeRefusal::Stopping,
        };
        if count >= CROWD {
            let _ = self.inbox.try_send(Input::Crowd);
        }
        answers.await.unwrap_or_else(|_| vec![Err(refusal); count])
    }

    /// The index that a linearizable read must wait for. May never be answered when messages get
    /// lost: ask again after a while.
    pub async fn read_index(&self) -> Result<LogIndex, ReadRefusal> {
        self.read(Proof::Any).await
    }

    /// The same by a majority that is asked now, whatever clocks do.
    pub async fn confirmed_index(&self) -> Result<LogIndex, ReadRefusal> {
        self.read(Proof::Majority).await
    }

    async fn read(&self, proof: Proof) -> Result<LogIndex, ReadRefusal> {
        Self::ask(
            &self.reads,
            |reply| Read { proof, reply },
            ReadRefusal::Busy,
            ReadRefusal::Stopping,
        )
        .await
    }

    /// Puts something to the driver and waits for its answer: `busy` when `queue` is full, `stopping`
    /// when the driver ends.
    async fn ask<I, T, E>(
        queue: &Sender<I>,
        input: impl FnOnce(oneshot::Sender<Result<T, E>>) -> I,
        busy: E,
        stopping: E,
    ) -> Result<T, E> {
        let (reply, answer) = oneshot::channel();
        match queue.try_send(input(reply)) {
            Ok(()) => answer.await.unwrap_or(Err(stopping)),
            Err(TrySendError::Full(_)) => Err(busy),
            Err(TrySendError::Closed(_)) => Err(stopping),
        }
    }

    /// What a backup is made of, all of one instant. `None` when the driver is busy or has ended.
    pub async fn copy_log(&self) -> Option<Result<LogCopy, CodecError>> {
        let (reply, copy) = oneshot::channel();
        self.inbox.try_send(Input::CopyLog(reply)).ok()?;
        copy.await.ok()
    }

    /// Proposes a change of the Raft group; its effect shows in the state.
    pub fn change_membership(&self, change: MembershipChange) {
        let _ = self.inbox.try_send(Input::ChangeMembership(change));
    }

    /// On the leader: asks for the next change that brings the Raft group in line with `state`.
    pub fn step_membership(&self, state: &State) {
        let own = self.status.borrow().member;
        let step = membership::next_step(state, own, &self.progress.borrow());
        self.change_membership(match step {
            None => return,
            Some(Step::TransferLead(id)) => return self.transfer_lead(id),
            Some(Step::AddLearner(id)) => MembershipChange::AddLearner(id),
            Some(Step::Promote(id)) => MembershipChange::Promote(id),
            Some(Step::Replace { old, new }) => MembershipChange::Replace { old, new },
            Some(Step::Remove(id)) => MembershipChange::Remove(id),
        });
    }

    pub fn transfer_lead(&self, to: MemberId) {
        let _ = self.inbox.try_send(Input::TransferLead(to));
    }

    /// Asks the driver to hand over the lead and end. Returns at once, and is heard however full
    /// the inbox is.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// The applied state, after every batch.
    pub fn state(&self) -> watch::Receiver<Arc<State>> {
        self.state.clone()
    }

    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// On the leader: every member of the Raft group, itself included. Empty elsewhere.
    pub fn progress(&self) -> watch::Receiver<Vec<Progress>> {
        self.progress.clone()
    }

    /// Figures of the driver and its log.
    pub fn metrics(&self) -> &RaftMetrics {
        &self.metrics
    }
}
