//! The handle through which the rest of the member uses the Raft driver.
//!
//! All queues are bounded. When one is full, Raft messages are dropped and requests are rejected as
//! busy. Signals that must not be lost bypass the queues.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use novacron_controlplane_core::State;
use novacron_controlplane_core::controllers::membership::{self, MemberProgress, MembershipStep};
use novacron_protocol::encoding::codec::CodecError;
use novacron_protocol::encoding::record::RecordError;
use novacron_protocol::wire::raft::{RaftEntry, RaftMessage};
use novacron_protocol::{LogIndex, MemberId};
use tokio::sync::mpsc::Sender;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{oneshot, watch};

use super::membership::MembershipChange;
use super::metrics::RaftMetrics;
use super::proposals::{ProposeRejection, ProposeReply, ReadRejection, ReadReply};
use super::store::{StoreError, StoredSnapshot};
use crate::raft::status::{RaftStatus, WriteResult};

/// A Raft proposal with at least this many commands is replicated immediately. Smaller proposals
/// may wait briefly, so that several can share one round trip to the followers.
const LARGE_BATCH: usize = 24;

/// Why a snapshot from another member was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotRejection {
    /// The driver's inbox is full. Retry later.
    #[error("this member is overloaded")]
    Busy,
    /// The member is shutting down. Retry after it restarts.
    #[error("this member is stopping")]
    Stopping,
    /// The snapshot is invalid or obsolete. Retrying will not help.
    #[error("{0}")]
    Unusable(String),
}

#[derive(Debug)]
pub(super) enum DriverInput {
    Message(RaftMessage),
    Snapshot {
        message: RaftMessage,
        state: Bytes,
        /// The decoded form of `state`. The caller decodes the snapshot, because doing so would
        /// block the Raft driver for too long.
        body: Result<Box<State>, RecordError>,
        done: oneshot::Sender<Result<(), SnapshotRejection>>,
    },
    ChangeMembership(MembershipChange),
    TransferLeadership(MemberId),
    SnapshotMade(Result<StoredSnapshot, SnapshotJobError>),
    CopyLog(oneshot::Sender<Result<LogCopy, CodecError>>),
    /// Wakes the Raft driver for another iteration, for example after a WAL fsync.
    Wake,
    /// Tells the Raft driver to replicate the queued proposals now instead of collecting more. Sent
    /// when a proposal has at least [`LARGE_BATCH`] commands.
    LargeBatch,
}

/// A request to append encoded commands to the Raft log. Their results are sent on `reply`.
#[derive(Debug)]
pub(super) struct Proposal {
    pub(super) commands: Vec<Vec<u8>>,
    pub(super) reply: ProposeReply,
}

/// A consistent copy of a member's log: the latest snapshot, the applied entries after it, and the
/// resulting state.
#[derive(Debug)]
pub struct LogCopy {
    pub snapshot: StoredSnapshot,
    pub entries: Vec<RaftEntry>,
    pub state: State,
}

/// Why creating a local snapshot failed.
#[derive(Debug)]
pub(super) enum SnapshotJobError {
    State(CodecError),
    Disk(StoreError),
}

/// Handle to a Raft driver. Cheap to clone.
#[derive(Debug, Clone)]
pub struct RaftHandle {
    pub(super) inbox: Sender<DriverInput>,
    pub(super) proposals: Sender<Proposal>,
    pub(super) reads: Sender<ReadReply>,
    pub(super) stop: Arc<AtomicBool>,
    pub(super) state: watch::Receiver<Arc<State>>,
    pub(super) status: watch::Receiver<RaftStatus>,
    pub(super) progress: watch::Receiver<Vec<MemberProgress>>,
    pub(super) metrics: Arc<RaftMetrics>,
}

impl RaftHandle {
    /// Delivers a message from another member. It is dropped if the driver's inbox is full.
    pub fn handle_message(&self, message: RaftMessage) {
        let _ = self.inbox.try_send(DriverInput::Message(message));
    }

    /// Delivers a snapshot from the leader and waits until it is durable.
    ///
    /// # Errors
    /// [`SnapshotRejection`] if the snapshot was not installed.
    pub async fn handle_snapshot(
        &self,
        message: RaftMessage,
        state: Bytes,
    ) -> Result<(), SnapshotRejection> {
        let body = State::from_snapshot(&state).map(Box::new);
        let input = |done| DriverInput::Snapshot { message, state, body, done };
        Self::request(&self.inbox, input, SnapshotRejection::Busy, SnapshotRejection::Stopping)
            .await
    }

    /// Proposes an encoded [`novacron_controlplane_core::Envelope`] and waits until this member has
    /// applied it.
    ///
    /// # Errors
    /// [`ProposeRejection`], whose variants say whether the command may still commit.
    pub async fn propose(&self, command: Vec<u8>) -> Result<WriteResult, ProposeRejection> {
        self.propose_all(vec![command]).await.pop().expect("each command has a result")
    }

    /// Proposes several commands together and returns their results in order.
    pub async fn propose_all(
        &self,
        commands: Vec<Vec<u8>>,
    ) -> Vec<Result<WriteResult, ProposeRejection>> {
        let (count, (reply, results)) = (commands.len(), oneshot::channel());
        let rejection = match self.proposals.try_send(Proposal { commands, reply }) {
            Err(TrySendError::Full(_)) => ProposeRejection::Busy,
            Ok(()) | Err(TrySendError::Closed(_)) => ProposeRejection::Stopping,
        };
        if count >= LARGE_BATCH {
            let _ = self.inbox.try_send(DriverInput::LargeBatch);
        }
        results.await.unwrap_or_else(|_| vec![Err(rejection); count])
    }

    /// Returns the index that a linearizable read must wait for. Never completes if a message is
    /// lost, so call it with a timeout.
    ///
    /// # Errors
    /// [`ReadRejection`] if no leader is known, or this member is overloaded or stopping.
    pub async fn read_index(&self) -> Result<LogIndex, ReadRejection> {
        Self::request(&self.reads, |reply| reply, ReadRejection::Busy, ReadRejection::Stopping)
            .await
    }

    /// Sends a request to the driver and awaits the response. Fails with `busy` if `queue` is full
    /// and with `stopping` if the driver has stopped.
    async fn request<I, T, E>(
        queue: &Sender<I>,
        input: impl FnOnce(oneshot::Sender<Result<T, E>>) -> I,
        busy: E,
        stopping: E,
    ) -> Result<T, E> {
        let (reply, response) = oneshot::channel();
        match queue.try_send(input(reply)) {
            Ok(()) => response.await.unwrap_or(Err(stopping)),
            Err(TrySendError::Full(_)) => Err(busy),
            Err(TrySendError::Closed(_)) => Err(stopping),
        }
    }

    /// Returns a consistent copy of the log for a backup, or `None` if the driver is busy or
    /// stopped.
    pub async fn copy_log(&self) -> Option<Result<LogCopy, CodecError>> {
        let (reply, copy) = oneshot::channel();
        self.inbox.try_send(DriverInput::CopyLog(reply)).ok()?;
        copy.await.ok()
    }

    /// Proposes a Raft membership change, best effort. Watch [`Self::state`] to learn whether the
    /// change took effect.
    pub fn change_membership(&self, change: MembershipChange) {
        let _ = self.inbox.try_send(DriverInput::ChangeMembership(change));
    }

    /// On the leader, proposes the next change that reconciles the Raft group with the members in
    /// `state`.
    pub fn step_membership(&self, state: &State) {
        self.step_membership_if(state, |_| true);
    }

    /// Like [`Self::step_membership`], but does nothing if `is_safe` refuses the step.
    pub fn step_membership_if(&self, state: &State, is_safe: impl FnOnce(MembershipStep) -> bool) {
        let own = self.status.borrow().member;
        let step = membership::next_step(state, own, &self.progress.borrow());
        self.change_membership(match step.filter(|step| is_safe(*step)) {
            None => return,
            Some(MembershipStep::TransferLeadership(id)) => return self.transfer_leadership(id),
            Some(MembershipStep::AddLearner(id)) => MembershipChange::AddLearner(id),
            Some(MembershipStep::Promote(id)) => MembershipChange::Promote(id),
            Some(MembershipStep::Replace { old, new }) => MembershipChange::Replace { old, new },
            Some(MembershipStep::Remove(id)) => MembershipChange::Remove(id),
        });
    }

    /// Starts a leadership transfer to `to`, best effort. Ignored on a follower.
    pub fn transfer_leadership(&self, to: MemberId) {
        let _ = self.inbox.try_send(DriverInput::TransferLeadership(to));
    }

    /// Tells the driver to transfer leadership and stop. Returns immediately, and works even if the
    /// inbox is full.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Watches the cluster state, which is updated after each batch of applied log entries.
    pub fn state(&self) -> watch::Receiver<Arc<State>> {
        self.state.clone()
    }

    /// Watches the Raft status. Watchers are notified on leadership changes only.
    pub fn status(&self) -> watch::Receiver<RaftStatus> {
        self.status.clone()
    }

    /// Watches the replication progress of all members, including the leader. Empty on a follower.
    pub fn progress(&self) -> watch::Receiver<Vec<MemberProgress>> {
        self.progress.clone()
    }

    /// Returns the metrics of the driver and its WAL.
    pub fn metrics(&self) -> &RaftMetrics {
        &self.metrics
    }
}
