//! The handle through which the rest of a member reads and changes the replicated state.

pub mod audit;
pub(crate) mod batcher;
pub(crate) mod counts;
pub mod forward;
pub mod throttled_watch;

use std::sync::Arc;
use std::time::Duration;

use novacron_controlplane_core::command::RequestKey;
use novacron_controlplane_core::controllers::membership;
use novacron_controlplane_core::scheduler::proposal;
use novacron_controlplane_core::{Envelope, State, outcome};
use novacron_daemon::{Clock, trace};
use novacron_protocol::encoding::codec::CodecError;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse, ProposalResult};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{Digest, LogIndex, MemberId, RequestId};
use novacron_transport::Session;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::Span;
use uuid::Uuid;

use crate::cluster::batcher::{BatchError, BatchService, Batcher};
use crate::cluster::forward::Forwarder;
use crate::cluster::throttled_watch::ThrottledWatch;
use crate::peers::PeerSessions;
use crate::raft::{LogCopy, ProposeRejection, RaftHandle, RaftMetrics, ReadRejection};
pub use crate::raft::{RaftStatus, WriteResult};
use crate::threads::run_blocking;

/// How long a proposal or read is retried across leader changes. Covers several elections.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of one ReadIndex attempt.
const READ_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay before retrying a failed Raft proposal or read. A change of leader ends the delay early.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Total timeout of a leadership transfer. It is retried because Raft aborts an attempt after an
/// election timeout.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
const TRANSFER_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
/// Minimum interval between two reads of the cluster state by a background task.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of request batches that may be waiting for Raft at once. Proposals and reads each
/// have this limit. It equals the API server's connection limit, so that every connection can have
/// its own batch in progress.
const BATCHES_MAX: usize = 1_024;
/// The `Retry-After` value for unavailable and busy errors.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Handle for reading and writing the replicated state. Cheap to clone.
///
/// Works on every member: followers forward writes to the leader.
#[derive(Debug, Clone)]
pub struct ClusterHandle {
    raft: RaftHandle,
    peers: PeerSessions,
    clock: Clock,
    proposals: Arc<Batcher<ProposalService>>,
    reads: Arc<Batcher<ReadService>>,
    /// Sends commands to the Raft leader while this member is a follower. It is replaced when the
    /// connection to the leader changes.
    forwarder: Arc<Mutex<Option<Forwarder>>>,
    /// Held from the choice of a command's hosts until its commit.
    choosing: Arc<tokio::sync::Mutex<()>>,
}

/// Consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// Sees every write acknowledged before the read began (ReadIndex).
    Linearizable,
    /// Reads the Raft leader's state without first confirming its leadership with a quorum. Fails
    /// if this member is not the leader.
    Leader,
    /// Reads this member's applied state, which may lag.
    Stale,
}

/// Result of a read: an immutable copy of the state and its staleness.
#[derive(Debug, Clone)]
pub struct StateView {
    pub state: Arc<State>,
    /// Time since the last message from a leader. Zero on the leader.
    pub staleness: Duration,
}

/// Error from a read or write of the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    /// There is no leader or quorum, or the request timed out. The command may have been applied;
    /// retry with the same idempotency key.
    #[error("the cluster is unavailable: {reason}")]
    Unavailable { reason: String, retry_after: Duration },
    /// A request queue is full. The command was not applied.
    #[error("the cluster is overloaded; try again later")]
    Busy { retry_after: Duration },
    #[error("the request cannot be replicated: {0}")]
    TooLarge(String),
    /// The command needs a protocol version that not all members support yet, and was not applied.
    #[error("{0}")]
    TooNew(String),
    #[error("not the leader")]
    NotLeader { leader: Option<MemberId> },
}

/// Result of one attempt to propose a command to the leader.
enum ProposeAttempt {
    Done(WriteResult),
    Retry(String),
    Fail(ClusterError),
}

impl ClusterHandle {
    pub fn new(raft: RaftHandle, peers: PeerSessions, clock: Clock) -> Self {
        let (proposals, reads) =
            (Batcher::new(ProposalService(raft.clone())), Batcher::new(ReadService(raft.clone())));
        Self {
            raft,
            peers,
            clock,
            proposals,
            reads,
            forwarder: Arc::default(),
            choosing: Arc::default(),
        }
    }

    /// Proposes a command and waits until it is applied, retrying across leader changes.
    ///
    /// If `envelope` has no idempotency key, a random one is added, so that the retries apply the
    /// command at most once.
    ///
    /// # Errors
    /// See [`ClusterError`]. A rejection by the state machine is returned in
    /// [`WriteResult::applied`].
    pub async fn propose(&self, mut envelope: Envelope) -> Result<WriteResult, ClusterError> {
        let span = trace::child("raft propose");
        envelope.trace = span.in_scope(trace::current);
        if envelope.command.has_plain_user_data() {
            return Err(unavailable("user-data must be encrypted before replication".to_owned()));
        }
        envelope.request.get_or_insert_with(fresh_key);
        let _turn;
        if envelope.command.needs_hosts() {
            // Concurrent requests would otherwise all choose the same host.
            _turn = timeout(REQUEST_TIMEOUT, self.choosing.lock()).await.map_err(|_| busy())?;
            let state = self.reads.submit(()).await??;
            envelope = Box::pin(run_blocking(move || proposal::with_hosts(&state, envelope))).await;
        }
        let command =
            envelope.encode().map_err(|error| ClusterError::TooLarge(error.to_string()))?;
        self.propose_encoded(&command).await.inspect_err(|error| trace::fail(&span, error))
    }

    async fn propose_encoded(&self, command: &[u8]) -> Result<WriteResult, ClusterError> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let mut status = self.raft.status();
        loop {
            let seen = *status.borrow_and_update();
            let attempt = self.try_until_change(&mut status, seen, command);
            let reason = match timeout_at(deadline, attempt).await {
                Ok(ProposeAttempt::Done(written)) => return Ok(written),
                Ok(ProposeAttempt::Fail(error)) => return Err(error),
                Ok(ProposeAttempt::Retry(reason)) => reason,
                Err(_) => {
                    "timed out waiting for the commit; the change may still be applied".to_owned()
                }
            };
            if Instant::now() >= deadline {
                return Err(unavailable(reason));
            }
            wait_for_change(&mut status, seen).await?;
        }
    }

    /// Reads the state at the given consistency level.
    ///
    /// # Errors
    /// If the level needs a leader or quorum that is not available.
    pub async fn read(&self, consistency: Consistency) -> Result<StateView, ClusterError> {
        let status = *self.raft.status().borrow();
        let is_leader = status.is_leader();
        let state = match consistency {
            Consistency::Stale => self.state(),
            Consistency::Leader if status.ready => self.state(),
            Consistency::Leader => {
                return Err(ClusterError::NotLeader { leader: status.leader });
            }
            Consistency::Linearizable => self.reads.submit(()).await??,
        };
        let staleness = match is_leader {
            true => Duration::ZERO,
            false => status.leader_last_seen.elapsed(),
        };
        Ok(StateView { state, staleness })
    }

    /// Transfers leadership to `to`, or to the most up-to-date voter, and returns the new leader.
    ///
    /// # Errors
    /// [`ClusterError::Unavailable`] if no voter is eligible or the transfer times out.
    pub async fn transfer_leadership(
        &self,
        to: Option<MemberId>,
    ) -> Result<MemberId, ClusterError> {
        let mut status = self.raft.status();
        let seen = *status.borrow_and_update();
        let leader = seen.leader.ok_or_else(|| unavailable("no leader is known".to_owned()))?;
        if to == Some(leader) {
            return Ok(leader);
        }
        let deadline = Instant::now() + TRANSFER_TIMEOUT;
        let mut started = Ok(());
        while Instant::now() < deadline {
            // Retry even if the leader rejects the leadership transfer. A newly elected leader may
            // not know yet that the target member is reachable.
            started = match seen.is_leader() {
                true => self
                    .start_leadership_transfer(to)
                    .map_err(|reason| unavailable(reason.to_owned())),
                false => self.request_leadership_transfer(leader, to).await,
            };
            let another = status.wait_for(|now| now.leader.is_some_and(|now| now != leader));
            match timeout(TRANSFER_ATTEMPT_TIMEOUT, another).await {
                Ok(Ok(now)) => return Ok(now.leader.unwrap_or(leader)),
                Ok(Err(_)) => return Err(stopping()),
                Err(_) => {}
            }
        }
        started?;
        Err(unavailable(format!("member {leader} is still the leader")))
    }

    async fn request_leadership_transfer(
        &self,
        leader: MemberId,
        to: Option<MemberId>,
    ) -> Result<(), ClusterError> {
        let request = CallRequest::TransferLeadership { to };
        match self.peers.call(Peer::Member(leader), TrafficClass::Command, &request).await {
            Ok((CallResponse::Done, _)) => Ok(()),
            Ok((CallResponse::Rejected(rejection), _)) => Err(unavailable(rejection.to_string())),
            Ok(_) => Err(unavailable("the leader sent an unexpected response".to_owned())),
            Err(error) => Err(unavailable(format!("leader {leader}: {error}"))),
        }
    }

    /// Starts a leadership transfer on the leader, without waiting for it to complete.
    ///
    /// # Errors
    /// If there is no eligible voter.
    pub fn start_leadership_transfer(&self, to: Option<MemberId>) -> Result<(), &'static str> {
        let group = self.raft.progress().borrow().clone();
        let is_eligible =
            |id: &MemberId| group.iter().any(|one| one.member == *id && one.votes && one.is_active);
        let transferee = match to {
            Some(id) => Some(id).filter(is_eligible),
            None => membership::successor(&self.state(), self.status().member, &group),
        };
        self.raft
            .transfer_leadership(transferee.ok_or("no reachable voter can take over leadership")?);
        Ok(())
    }

    /// Returns this member's applied state, which may be stale.
    pub fn state(&self) -> Arc<State> {
        self.raft.state().borrow().clone()
    }

    /// Subscribes to changes of this member's copy of the replicated state.
    pub fn watch(&self) -> watch::Receiver<Arc<State>> {
        self.raft.state()
    }

    pub fn status(&self) -> RaftStatus {
        *self.raft.status().borrow()
    }

    /// Returns the time since this process started.
    pub fn uptime(&self) -> Duration {
        self.clock.now()
    }

    /// Returns the metrics of the Raft driver and WAL.
    pub fn raft_metrics(&self) -> &RaftMetrics {
        self.raft.metrics()
    }

    /// Captures the Raft snapshot and log for a backup. Returns `None` if this member's Raft event
    /// loop is too busy to accept the request.
    pub async fn copy_log(&self) -> Option<Result<LogCopy, CodecError>> {
        self.raft.copy_log().await
    }

    /// Subscribes to the applied state at a limited rate, for background tasks.
    pub fn watch_throttled(&self) -> ThrottledWatch {
        ThrottledWatch::new(self.watch(), WATCH_INTERVAL)
    }

    /// Subscribes to the Raft status. The value is always current, but receivers are woken only
    /// when the leader or term changes, or this member becomes ready to serve as leader.
    pub fn watch_status(&self) -> watch::Receiver<RaftStatus> {
        self.raft.status()
    }

    /// Proposes commands forwarded by a follower, and returns one result for each.
    pub async fn propose_forwarded(&self, commands: &[Vec<u8>]) -> Vec<ProposalResult> {
        let (mut valid, mut rejected) = (Vec::new(), Vec::new());
        let mut spans = Vec::new();
        for command in commands {
            let stamped = self.stamp(command, &mut spans);
            rejected.push(stamped.map(|command| valid.push(command)).err());
        }
        let mut written = self.raft.propose_all(valid).await.into_iter().map(proposed);
        let response = |rejected: Option<String>| match rejected {
            Some(detail) => Some(ProposalResult::Rejected(CallRejection::Rejected(detail))),
            None => written.next(),
        };
        rejected.into_iter().filter_map(response).collect()
    }

    /// Overwrites a forwarded command's timestamp with the leader's current time, so that all
    /// timestamps in a Raft term come from one clock. Adds the span of a traced command to `spans`,
    /// which the caller drops after the commit.
    fn stamp(&self, command: &[u8], spans: &mut Vec<Span>) -> Result<Vec<u8>, String> {
        let mut envelope = Envelope::decode(command).map_err(|error| error.to_string())?;
        envelope.at = self.clock.timestamp();
        if envelope.trace.is_some() {
            spans.push(trace::resume("raft commit", envelope.trace));
        }
        envelope.encode().map_err(|error| error.to_string())
    }

    /// Proposes the command once, and abandons the attempt if the leader changes: the old leader
    /// may never respond, and the command's idempotency key makes a retry safe.
    async fn try_until_change(
        &self,
        status: &mut watch::Receiver<RaftStatus>,
        seen: RaftStatus,
        command: &[u8],
    ) -> ProposeAttempt {
        let another = |now: &RaftStatus| now.leader.is_some() && !now.has_same_leader(&seen);
        let mut attempt = std::pin::pin!(self.try_propose(&seen, command));
        tokio::select! {
            biased;
            attempt = &mut attempt => return attempt,
            changed = status.wait_for(another) => if changed.is_ok() {
                return ProposeAttempt::Retry("the leader has changed".to_owned());
            },
        }
        // This member is stopping and gets no more Raft status updates. Keep waiting for the
        // proposal's result, because the leader may still respond.
        attempt.await
    }

    async fn try_propose(&self, seen: &RaftStatus, command: &[u8]) -> ProposeAttempt {
        let written = match seen.leader {
            None => return ProposeAttempt::Retry("no leader is known".to_owned()),
            Some(leader) if leader == seen.member => {
                match self.proposals.submit(command.to_vec()).await {
                    Ok(written) => written,
                    Err(error) => return ProposeAttempt::Fail(error.into()),
                }
            }
            Some(leader) => return self.forward(leader, command).await,
        };
        match written {
            Ok(written) => ProposeAttempt::Done(written),
            Err(
                error @ (ProposeRejection::NotLeader { .. }
                | ProposeRejection::Lost
                | ProposeRejection::TransferringLeadership),
            ) => ProposeAttempt::Retry(error.to_string()),
            // Do not retry a proposal that was rejected as busy: retries would add to the leader's
            // overload.
            Err(ProposeRejection::Busy) => ProposeAttempt::Fail(busy()),
            Err(error @ ProposeRejection::TooNew(_)) => {
                ProposeAttempt::Fail(ClusterError::TooNew(error.to_string()))
            }
            Err(error @ ProposeRejection::Stopping) => {
                ProposeAttempt::Fail(unavailable(error.to_string()))
            }
        }
    }

    async fn forward(&self, leader: MemberId, command: &[u8]) -> ProposeAttempt {
        let Some(session) = self.peers.session(Peer::Member(leader)) else {
            return ProposeAttempt::Retry(format!(
                "leader {leader} is not connected to this member"
            ));
        };
        match self.forwarder(&session).propose(command.to_vec()).await {
            Ok(ProposalResult::Applied { index, outcome }) => {
                match outcome::decode_applied(&outcome) {
                    Ok(applied) => ProposeAttempt::Done(WriteResult { index, applied }),
                    Err(error) => ProposeAttempt::Fail(unavailable(error.to_string())),
                }
            }
            Ok(ProposalResult::Rejected(CallRejection::Rejected(detail))) => {
                ProposeAttempt::Fail(ClusterError::TooLarge(detail))
            }
            Ok(ProposalResult::Rejected(CallRejection::Forbidden(detail))) => {
                ProposeAttempt::Fail(ClusterError::TooNew(detail))
            }
            Ok(ProposalResult::Rejected(CallRejection::Busy)) => ProposeAttempt::Fail(busy()),
            Ok(ProposalResult::Rejected(rejection)) => ProposeAttempt::Retry(rejection.to_string()),
            Err(error) => ProposeAttempt::Retry(format!("leader {leader}: {error}")),
        }
    }

    /// Returns the [`Forwarder`] that batches commands to the leader over `session`, creating a new
    /// one if the session has changed.
    fn forwarder(&self, session: &Session) -> Forwarder {
        let mut current = self.forwarder.lock();
        let forwarder = current.take().filter(|forwarder| forwarder.uses_session(session));
        current.insert(forwarder.unwrap_or_else(|| Forwarder::new(session.clone()))).clone()
    }

    /// Waits until this member has applied the entry at `written`, and returns its state.
    ///
    /// # Errors
    /// [`ClusterError::Unavailable`] on timeout or shutdown.
    pub async fn state_after(&self, written: LogIndex) -> Result<Arc<State>, ClusterError> {
        // A follower can apply the entry only after it learns that the entry is committed. The
        // leader may delay that notification by a few milliseconds. While waiting, send a ReadIndex
        // request, which fetches the commit index sooner.
        tokio::select! {
            biased;
            state = state_at(&self.raft, written, Instant::now() + REQUEST_TIMEOUT) => state,
            Ok(Ok(state)) = self.reads.submit(()) => Ok(state),
        }
    }
}

/// Passes batches of commands to the local Raft driver while this member is the leader.
struct ProposalService(RaftHandle);

impl BatchService for ProposalService {
    type Request = Vec<u8>;
    type Response = Result<WriteResult, ProposeRejection>;
    const BATCHES_MAX: usize = BATCHES_MAX;

    fn bytes(command: &Vec<u8>) -> usize {
        command.len()
    }

    async fn serve(&self, commands: Vec<Vec<u8>>) -> Vec<Self::Response> {
        self.0.propose_all(commands).await
    }
}

/// Batches linearizable reads, so that the reads in a batch share one ReadIndex request.
struct ReadService(RaftHandle);

impl BatchService for ReadService {
    type Request = ();
    type Response = Result<Arc<State>, ClusterError>;
    const BATCHES_MAX: usize = BATCHES_MAX;

    fn bytes((): &()) -> usize {
        0
    }

    async fn serve(&self, reads: Vec<()>) -> Vec<Self::Response> {
        vec![latest_state(&self.0).await; reads.len()]
    }
}

impl From<BatchError> for ClusterError {
    fn from(error: BatchError) -> Self {
        match error {
            BatchError::Busy => busy(),
            BatchError::NoResponse => stopping(),
        }
    }
}

/// Performs a linearizable read with ReadIndex, retrying across leader changes.
async fn latest_state(raft: &RaftHandle) -> Result<Arc<State>, ClusterError> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let mut status = raft.status();
    loop {
        let seen = *status.borrow_and_update();
        let reason = match timeout(READ_ATTEMPT_TIMEOUT, raft.read_index()).await {
            Ok(Ok(index)) => return state_at(raft, index, deadline).await,
            Ok(Err(ReadRejection::Busy)) => return Err(busy()),
            Ok(Err(rejection @ ReadRejection::Stopping)) => {
                return Err(unavailable(rejection.to_string()));
            }
            Ok(Err(rejection @ ReadRejection::NoLeader)) => rejection.to_string(),
            Err(_) => "the leader did not confirm its leadership in time".to_owned(),
        };
        if Instant::now() >= deadline {
            return Err(unavailable(reason));
        }
        wait_for_change(&mut status, seen).await?;
    }
}

async fn state_at(
    raft: &RaftHandle,
    index: LogIndex,
    deadline: Instant,
) -> Result<Arc<State>, ClusterError> {
    let mut state = raft.state();
    let reached = state.wait_for(|state| state.applied() >= index);
    match timeout_at(deadline, reached).await {
        Ok(Ok(state)) => Ok(state.clone()),
        Ok(Err(_)) => Err(stopping()),
        Err(_) => Err(unavailable("this member is behind".to_owned())),
    }
}

/// Waits briefly for a leader change before a retry. Fails if this member is stopping.
async fn wait_for_change(
    status: &mut watch::Receiver<RaftStatus>,
    seen: RaftStatus,
) -> Result<(), ClusterError> {
    let changed = status.wait_for(|now| !now.has_same_leader(&seen));
    match timeout(RETRY_PAUSE, changed).await {
        Ok(Err(_)) => Err(stopping()),
        _ => Ok(()),
    }
}

fn proposed(written: Result<WriteResult, ProposeRejection>) -> ProposalResult {
    let rejection = match written {
        Ok(WriteResult { index, applied }) => match outcome::encode_applied(&applied) {
            Ok(outcome) => return ProposalResult::Applied { index, outcome },
            Err(error) => CallRejection::Rejected(error.to_string()),
        },
        Err(ProposeRejection::NotLeader { leader }) => CallRejection::NotLeader { leader },
        Err(ProposeRejection::Busy) => CallRejection::Busy,
        Err(error @ ProposeRejection::TooNew(_)) => CallRejection::Forbidden(error.to_string()),
        Err(error) => CallRejection::Unavailable(error.to_string()),
    };
    ProposalResult::Rejected(rejection)
}

fn busy() -> ClusterError {
    ClusterError::Busy { retry_after: RETRY_AFTER }
}

fn stopping() -> ClusterError {
    unavailable("this member is stopping".to_owned())
}

fn unavailable(reason: String) -> ClusterError {
    ClusterError::Unavailable { reason, retry_after: RETRY_AFTER }
}

/// Generates a unique idempotency key.
///
/// The request fingerprint is left as zeros. It serves only to detect a key that is reused for a
/// different request, which cannot happen here.
///
/// Keys are time-ordered UUIDs. Consecutive keys are thus neighbours in the cluster state's
/// copy-on-write tree, so inserting them copies few nodes.
pub fn fresh_key() -> RequestKey {
    RequestKey { id: RequestId::from_uuid(Uuid::now_v7()), fingerprint: Digest([0; 32]) }
}
