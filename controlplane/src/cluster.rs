//! The handle through which the rest of a member reads and changes the replicated state.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use novacron_controlplane_core::command::RequestKey;
use novacron_controlplane_core::outcome::{self, Applied};
use novacron_controlplane_core::{Envelope, State, membership};
use novacron_daemon::Clock;
use novacron_protocol::codec::CodecError;
use novacron_protocol::wire::Class;
use novacron_protocol::wire::call::{CallRefusal, Proposed, Request, Response};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{Digest, LogIndex, MemberId, RequestId, Term};
use novacron_transport::Session;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use uuid::Uuid;

use crate::batcher::{Batcher, Service, Unserved};
use crate::forward::Forwarder;
use crate::peers::Peers;
use crate::raft::{Handle, LogCopy, ProposeRefusal, RaftMetrics, ReadRefusal};
use crate::throttled_watch::ThrottledWatch;

/// How long a proposal or read is tried through leader changes before the caller is told to come
/// back: several elections.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long one try of a read may take before its answer counts as lost.
const READ_TRY: Duration = Duration::from_millis(500);
/// Pause before the next try when nothing said that things have changed.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long it is tried to have the lead change hands, and how long one try is given: Raft calls it off
/// after an election timeout.
const TRANSFER_MAX: Duration = Duration::from_secs(3);
const TRANSFER_TRY: Duration = Duration::from_millis(500);
/// Between two looks of housekeeping at the state.
const LOOK_PAUSE: Duration = Duration::from_millis(50);
/// Batches that wait for this member's driver: as many as the API has connections, so that none waits for another.
const BATCHES_MAX: usize = 1_024;
/// What clients are told to wait after `Unavailable`.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// A cheap handle to this member's part of the cluster. Everything works on every member: what
/// only the leader can do is forwarded to it.
#[derive(Debug, Clone)]
pub struct Cluster {
    raft: Handle,
    peers: Peers,
    clock: Clock,
    proposals: Arc<Batcher<Proposals>>,
    reads: Arc<Batcher<Reads>>,
    /// To whoever led when a command was passed on last.
    forwarder: Arc<Mutex<Option<Forwarder>>>,
}

/// How fresh a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// Sees every write acknowledged before the read began (ReadIndex).
    Linearizable,
    /// What the leader has applied, without asking a quorum; refused elsewhere.
    Leader,
    /// What this member has applied.
    Stale,
}

/// A state to read from.
#[derive(Debug, Clone)]
pub struct View {
    pub state: Arc<State>,
    /// Time since this member last heard from a leader (zero on the leader).
    pub staleness: Duration,
}

/// An applied command.
#[derive(Debug, Clone)]
pub struct Written {
    pub index: LogIndex,
    pub applied: Applied,
}

/// This member's place in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Status {
    pub member: MemberId,
    pub term: Term,
    pub leader: Option<MemberId>,
    pub applied: LogIndex,
    pub committed: LogIndex,
    /// Whether this member leads and has applied all that leaders before it committed.
    pub ready: bool,
    /// When a leader was last heard.
    pub leader_heard: std::time::Instant,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    /// No leader, no quorum, or too much to do. The command may or may not be done: send it again
    /// with the same request key.
    #[error("the cluster cannot answer now: {reason}")]
    Unavailable { reason: String, retry_after: Duration },
    /// More waits already than can be served soon. The command is not done.
    #[error("the cluster has too much to do; try again after a while")]
    Busy { retry_after: Duration },
    #[error("the request cannot be replicated: {0}")]
    TooLarge(String),
    /// Not all members are upgraded. The command is not done.
    #[error("{0}")]
    TooNew(String),
    #[error("not the leader")]
    NotLeader { leader: Option<MemberId> },
}

/// What came of one try at the leader.
enum Try {
    Done(Written),
    Again(String),
    GiveUp(ClusterError),
}

impl Cluster {
    pub fn new(raft: Handle, peers: Peers, clock: Clock) -> Self {
        let (proposals, reads) =
            (Batcher::new(Proposals(raft.clone())), Batcher::new(Reads(raft.clone())));
        Self { raft, peers, clock, proposals, reads, forwarder: Arc::default() }
    }

    /// Proposes and waits until the command is applied. Goes on through leader changes; an
    /// envelope without a request key is given a fresh one first, so that it is done at most once.
    pub async fn propose(&self, mut envelope: Envelope) -> Result<Written, ClusterError> {
        envelope.request.get_or_insert_with(fresh_key);
        let command =
            envelope.encode().map_err(|error| ClusterError::TooLarge(error.to_string()))?;
        let deadline = Instant::now() + PATIENCE;
        let mut status = self.raft.status();
        loop {
            let seen = *status.borrow_and_update();
            let tried = self.try_until_change(&mut status, seen, &command);
            let reason = match timeout_at(deadline, tried).await {
                Ok(Try::Done(written)) => return Ok(written),
                Ok(Try::GiveUp(error)) => return Err(error),
                Ok(Try::Again(reason)) => reason,
                Err(_) => "it is not committed yet; it may still be".to_owned(),
            };
            if Instant::now() >= deadline {
                return Err(unavailable(reason));
            }
            wait_for_change(&mut status, seen).await?;
        }
    }

    pub async fn read(&self, consistency: Consistency) -> Result<View, ClusterError> {
        let status = *self.raft.status().borrow();
        let leads = status.leads();
        let state = match consistency {
            Consistency::Stale => self.state(),
            Consistency::Leader if status.ready => self.state(),
            Consistency::Leader => {
                return Err(ClusterError::NotLeader { leader: status.leader });
            }
            Consistency::Linearizable => self.reads.ask(()).await??,
        };
        let staleness = match leads {
            true => Duration::ZERO,
            false => status.leader_heard.elapsed(),
        };
        Ok(View { state, staleness })
    }

    /// Has somebody else lead: `to`, or whoever is most even with the leader. Gives who leads then.
    pub async fn transfer_lead(&self, to: Option<MemberId>) -> Result<MemberId, ClusterError> {
        let mut status = self.raft.status();
        let seen = *status.borrow_and_update();
        let leader = seen.leader.ok_or_else(|| unavailable("no leader is known".to_owned()))?;
        if to == Some(leader) {
            return Ok(leader);
        }
        let deadline = Instant::now() + TRANSFER_MAX;
        while Instant::now() < deadline {
            match seen.leads() {
                true => self.hand_over(to).map_err(|why| unavailable(why.to_owned()))?,
                false => self.ask_to_hand_over(leader, to).await?,
            }
            let another = status.wait_for(|now| now.leader.is_some_and(|now| now != leader));
            match timeout(TRANSFER_TRY, another).await {
                Ok(Ok(now)) => return Ok(now.leader.unwrap_or(leader)),
                Ok(Err(_)) => return Err(stopping()),
                Err(_) => {}
            }
        }
        Err(unavailable(format!("member {leader} still leads")))
    }

    async fn ask_to_hand_over(
        &self,
        leader: MemberId,
        to: Option<MemberId>,
    ) -> Result<(), ClusterError> {
        let request = Request::TransferLead { to };
        match self.peers.call(Peer::Member(leader), Class::Command, &request).await {
            Ok((Response::Done, _)) => Ok(()),
            Ok((Response::Refused(refusal), _)) => Err(unavailable(refusal.to_string())),
            Ok(_) => Err(unavailable("the leader's answer makes no sense".to_owned())),
            Err(error) => Err(unavailable(format!("leader {leader}: {error}"))),
        }
    }

    /// The leader's part in [`Self::transfer_lead`]: returns when it is under way.
    pub fn hand_over(&self, to: Option<MemberId>) -> Result<(), &'static str> {
        let group = self.raft.progress().borrow().clone();
        let could =
            |id: &MemberId| group.iter().any(|one| one.member == *id && one.votes && one.is_active);
        let heir = match to {
            Some(id) => Some(id).filter(could),
            None => membership::heir(&self.state(), self.status().member, &group),
        };
        self.raft.transfer_lead(heir.ok_or("nobody who votes is there to take the lead")?);
        Ok(())
    }

    /// What this member has applied.
    pub fn state(&self) -> Arc<State> {
        self.raft.state().borrow().clone()
    }

    /// The applied state after every change.
    pub fn watch(&self) -> watch::Receiver<Arc<State>> {
        self.raft.state()
    }

    pub fn status(&self) -> Status {
        *self.raft.status().borrow()
    }

    /// Since when this process runs.
    pub fn uptime(&self) -> Duration {
        self.clock.now()
    }

    /// Figures of this member's Raft and its log.
    pub fn raft_metrics(&self) -> &RaftMetrics {
        self.raft.metrics()
    }

    /// What a backup is made of; `None` while this member has too much to do.
    pub async fn copy_log(&self) -> Option<Result<LogCopy, CodecError>> {
        self.raft.copy_log().await
    }

    /// The applied state for work that needs not see each change.
    pub fn watch_throttled(&self) -> ThrottledWatch {
        ThrottledWatch::new(self.watch(), LOOK_PAUSE)
    }

    /// The status, which is always the present one; who watches is woken when somebody else leads, or
    /// begins to serve.
    pub fn watch_status(&self) -> watch::Receiver<Status> {
        self.raft.status()
    }

    /// The leader's answers to commands that another member passes on.
    pub async fn answer_proposals(&self, commands: &[Vec<u8>]) -> Vec<Proposed> {
        let (mut sound, mut refused) = (Vec::new(), Vec::new());
        for command in commands {
            let stamped = self.stamp(command);
            refused.push(stamped.map(|command| sound.push(command)).err());
        }
        let mut written = self.raft.propose_all(sound).await.into_iter().map(proposed);
        let answer = |refused: Option<String>| match refused {
            Some(detail) => Some(Proposed::Refused(CallRefusal::Rejected(detail))),
            None => written.next(),
        };
        refused.into_iter().filter_map(answer).collect()
    }

    /// One clock stamps all commands of a term: the leader's.
    fn stamp(&self, command: &[u8]) -> Result<Vec<u8>, String> {
        let mut envelope = Envelope::decode(command).map_err(|error| error.to_string())?;
        envelope.at = self.clock.timestamp();
        envelope.encode().map_err(|error| error.to_string())
    }

    /// One try, given up when another leads: the one that was asked may never answer, and the next
    /// does not do it twice.
    async fn try_until_change(
        &self,
        status: &mut watch::Receiver<Status>,
        seen: Status,
        command: &[u8],
    ) -> Try {
        let another = |now: &Status| now.leader.is_some() && !now.is_led_as(&seen);
        let mut tried = std::pin::pin!(self.try_propose(&seen, command));
        tokio::select! {
            biased;
            tried = &mut tried => return tried,
            changed = status.wait_for(another) => if changed.is_ok() {
                return Try::Again("the leader has changed".to_owned());
            },
        }
        // This member is stopping: it hears of no other leader, but may still hear from this one.
        tried.await
    }

    async fn try_propose(&self, seen: &Status, command: &[u8]) -> Try {
        let written = match seen.leader {
            None => return Try::Again("no leader is known".to_owned()),
            Some(leader) if leader == seen.member => {
                match self.proposals.ask(command.to_vec()).await {
                    Ok(written) => written,
                    Err(unserved) => return Try::GiveUp(unserved.into()),
                }
            }
            Some(leader) => return self.forward(leader, command).await,
        };
        match written {
            Ok(written) => Try::Done(written),
            Err(
                error @ (ProposeRefusal::NotLeader { .. }
                | ProposeRefusal::Lost
                | ProposeRefusal::HandingOver),
            ) => Try::Again(error.to_string()),
            // Whoever waited here would add to what there is too much of.
            Err(ProposeRefusal::Busy) => Try::GiveUp(busy()),
            Err(error @ ProposeRefusal::TooNew(_)) => {
                Try::GiveUp(ClusterError::TooNew(error.to_string()))
            }
            Err(error @ ProposeRefusal::Stopping) => Try::GiveUp(unavailable(error.to_string())),
        }
    }

    async fn forward(&self, leader: MemberId, command: &[u8]) -> Try {
        let Some(session) = self.peers.session(Peer::Member(leader)) else {
            return Try::Again(format!("leader {leader} is not connected to this member"));
        };
        match self.forwarder(&session).propose(command.to_vec()).await {
            Ok(Proposed::Applied { index, outcome }) => match outcome::decode_applied(&outcome) {
                Ok(applied) => Try::Done(Written { index, applied }),
                Err(error) => Try::GiveUp(unavailable(error.to_string())),
            },
            Ok(Proposed::Refused(CallRefusal::Rejected(detail))) => {
                Try::GiveUp(ClusterError::TooLarge(detail))
            }
            Ok(Proposed::Refused(CallRefusal::Forbidden(detail))) => {
                Try::GiveUp(ClusterError::TooNew(detail))
            }
            Ok(Proposed::Refused(CallRefusal::Busy)) => Try::GiveUp(busy()),
            Ok(Proposed::Refused(refusal)) => Try::Again(refusal.to_string()),
            Err(error) => Try::Again(format!("leader {leader}: {error}")),
        }
    }

    /// The one that all commands over `session` share.
    fn forwarder(&self, session: &Session) -> Forwarder {
        let mut current = self.forwarder.lock().unwrap_or_else(PoisonError::into_inner);
        let forwarder = current.take().filter(|forwarder| forwarder.is_over(session));
        current.insert(forwarder.unwrap_or_else(|| Forwarder::new(session.clone()))).clone()
    }

    /// This member's state once it shows what was written.
    pub async fn state_after(&self, written: LogIndex) -> Result<Arc<State>, ClusterError> {
        // A follower would hear of the commit with the next round, or milliseconds later. So it asks.
        tokio::select! {
            biased;
            state = state_at(&self.raft, written, Instant::now() + PATIENCE) => state,
            Ok(Ok(state)) = self.reads.ask(()) => Ok(state),
        }
    }
}

impl Status {
    pub(crate) fn idle(member: MemberId, now: std::time::Instant) -> Self {
        Self {
            member,
            term: Term(0),
            leader: None,
            applied: LogIndex(0),
            committed: LogIndex(0),
            ready: false,
            leader_heard: now,
        }
    }

    pub fn leads(&self) -> bool {
        self.leader == Some(self.member)
    }

    /// Whether the same member leads, in the same term.
    pub(crate) fn is_led_as(&self, other: &Self) -> bool {
        (self.leader, self.term) == (other.leader, other.term)
    }
}

/// Commands that this member proposes as the leader.
struct Proposals(Handle);

impl Service for Proposals {
    type Request = Vec<u8>;
    type Answer = Result<Written, ProposeRefusal>;
    const BATCHES_MAX: usize = BATCHES_MAX;

    fn bytes(command: &Vec<u8>) -> usize {
        command.len()
    }

    async fn serve(&self, commands: Vec<Vec<u8>>) -> Vec<Self::Answer> {
        self.0.propose_all(commands).await
    }
}

/// Linearizable reads: one state serves all that began before it was asked for.
struct Reads(Handle);

impl Service for Reads {
    type Request = ();
    type Answer = Result<Arc<State>, ClusterError>;
    const BATCHES_MAX: usize = BATCHES_MAX;

    fn bytes((): &()) -> usize {
        0
    }

    async fn serve(&self, reads: Vec<()>) -> Vec<Self::Answer> {
        vec![latest_state(&self.0).await; reads.len()]
    }
}

impl From<Unserved> for ClusterError {
    fn from(unserved: Unserved) -> Self {
        match unserved {
            Unserved::Busy => busy(),
            Unserved::Unanswered => stopping(),
        }
    }
}

/// The state once it has all that was acknowledged before now.
async fn latest_state(raft: &Handle) -> Result<Arc<State>, ClusterError> {
    let deadline = Instant::now() + PATIENCE;
    let mut status = raft.status();
    loop {
        let seen = *status.borrow_and_update();
        let reason = match timeout(READ_TRY, raft.read_index()).await {
            Ok(Ok(index)) => return state_at(raft, index, deadline).await,
            Ok(Err(ReadRefusal::Busy)) => return Err(busy()),
            Ok(Err(refusal @ ReadRefusal::Stopping)) => {
                return Err(unavailable(refusal.to_string()));
            }
            Ok(Err(refusal @ ReadRefusal::NoLeader)) => refusal.to_string(),
            Err(_) => {
                "the leader did not answer in time, or is not sure yet that it leads".to_owned()
            }
        };
        if Instant::now() >= deadline {
            return Err(unavailable(reason));
        }
        wait_for_change(&mut status, seen).await?;
    }
}

async fn state_at(
    raft: &Handle,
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

/// Waits until who leads has changed, but not for long: some failures change nothing. Fails when this
/// member is stopping, and will not hear of it.
async fn wait_for_change(
    status: &mut watch::Receiver<Status>,
    seen: Status,
) -> Result<(), ClusterError> {
    let changed = status.wait_for(|now| !now.is_led_as(&seen));
    match timeout(RETRY_PAUSE, changed).await {
        Ok(Err(_)) => Err(stopping()),
        _ => Ok(()),
    }
}

fn proposed(written: Result<Written, ProposeRefusal>) -> Proposed {
    let refusal = match written {
        Ok(Written { index, applied }) => match outcome::encode_applied(&applied) {
            Ok(outcome) => return Proposed::Applied { index, outcome },
            Err(error) => CallRefusal::Rejected(error.to_string()),
        },
        Err(ProposeRefusal::NotLeader { leader }) => CallRefusal::NotLeader { leader },
        Err(ProposeRefusal::Busy) => CallRefusal::Busy,
        Err(error @ ProposeRefusal::TooNew(_)) => CallRefusal::Forbidden(error.to_string()),
        Err(error) => CallRefusal::Unavailable(error.to_string()),
    };
    Proposed::Refused(refusal)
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

/// For a request that brings none. No other request has its id, so it needs no fingerprint.
pub fn fresh_key() -> RequestKey {
    RequestKey { id: RequestId::from_uuid(Uuid::new_v4()), fingerprint: Digest([0; 32]) }
}
