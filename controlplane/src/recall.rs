//! After a restoration: the leader asks each host, as it comes back, what the lost members had told it
//! last, and puts that into the state. Until then a host is told nothing.
//!
//! What to make of the answers is decided in `apply`; see `apply/recall.rs`.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use novacron_controlplane_core::{Command, Envelope, State};
use novacron_protocol::HostId;
use novacron_protocol::codec::{self, CodecError};
use novacron_protocol::limits::COMMAND_BYTES_MAX;
use novacron_protocol::replica::ReplicaPart;
use novacron_protocol::vm::{DesiredVm, VmState};
use novacron_protocol::wire::Class;
use novacron_protocol::wire::call::{CallRefusal, Held, HeldError, Request, Response};
use novacron_protocol::wire::hello::Peer;
use novacron_transport::{Session, SessionError};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::clock::Clock;
use crate::cluster::{Cluster, ClusterError};
use crate::peers::Peers;

/// Hosts that are asked at once; each answer is a few replicated commands.
const AT_ONCE: usize = 16;
/// Pause between two looks at who has come back.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long a host may take to answer; it is asked again.
const PATIENCE: Duration = Duration::from_secs(30);
/// Bytes of VMs in one command: half of what fits, for what is around them.
const PIECE_BYTES_MAX: usize = COMMAND_BYTES_MAX / 2;

/// Why a host was not taken back yet.
#[derive(Debug, thiserror::Error)]
enum RecallError {
    #[error("it does not answer")]
    Silent,
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error("it refused: {0}")]
    Refused(CallRefusal),
    #[error("its answer makes no sense")]
    BadAnswer,
    #[error(transparent)]
    Held(#[from] HeldError),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error("{0}")]
    Rejected(String),
}

/// Asks hosts whenever this member leads a restored cluster. Runs until the member stops.
pub async fn recall(cluster: Cluster, peers: Peers, clock: Clock) {
    let mut states = cluster.watch_throttled();
    while states.look().restoration().is_none() {
        if !states.changed().await {
            return;
        }
    }
    let caller = Caller { cluster, clock, slots: Semaphore::new(AT_ONCE) };
    let (mut asked, mut answers) = (BTreeSet::new(), FuturesUnordered::new());
    // A host that joined after the backup may come back at any time.
    loop {
        let look_at = Instant::now() + LOOK_EVERY;
        if caller.cluster.status().ready {
            let state = caller.cluster.state();
            let due = peers.sessions().into_iter().filter_map(|session| due(&state, session));
            let due = due.filter(|(host, _)| asked.insert(*host));
            answers.extend(due.map(|(host, session)| caller.ask(host, session)));
        }
        // One that is mute holds up nobody who comes back meanwhile.
        while let Ok(Some(host)) = timeout_at(look_at, answers.next()).await {
            asked.remove(&host);
        }
        sleep_until(look_at).await;
    }
}

/// A host that has to be asked: one that was not since the restoration, or that is not known.
fn due(state: &State, session: Session) -> Option<(HostId, Session)> {
    let Peer::Host(id) = session.peer() else { return None };
    state.host(id).is_none_or(|host| host.is_unasked).then_some((id, session))
}

struct Caller {
    cluster: Cluster,
    clock: Clock,
    slots: Semaphore,
}

impl Caller {
    async fn ask(&self, host: HostId, session: Session) -> HostId {
        let _slot = self.slots.acquire().await;
        match self.recall(host, &session).await {
            Ok(vms) => tracing::info!(%host, vms, "the host has said what it runs"),
            Err(error) => tracing::info!(%host, %error, "a host is not back yet"),
        }
        host
    }

    /// How many VMs the host holds.
    async fn recall(&self, host: HostId, session: &Session) -> Result<usize, RecallError> {
        let asked = timeout(PATIENCE, session.call(Class::Command, &Request::Held)).await;
        let held = match asked.map_err(|_| RecallError::Silent)??.0 {
            Response::Held(held) => held,
            Response::Refused(refusal) => return Err(RecallError::Refused(refusal)),
            _ => return Err(RecallError::BadAnswer),
        };
        held.check()?;
        let Held { inventory, desired, states } = *held;
        if self.cluster.state().host(host).is_none() {
            self.propose(Command::AdoptHost { host, inventory }).await?;
        }
        let vms: Vec<_> = desired.vms.iter().map(|vm| vm.id).collect();
        let (count, generation) = (vms.len(), desired.generation);
        let kept =
            desired.replicas.into_iter().filter(|it| matches!(it.part, ReplicaPart::Kept { .. }));
        let kept: Vec<_> = kept.map(|replica| replica.vm).collect();
        for held in pieces(desired.vms.into_iter().zip(states))? {
            self.propose(Command::Recall { host, held }).await?;
        }
        if !kept.is_empty() {
            self.propose(Command::RecallReplicas { host, vms: kept }).await?;
        }
        self.propose(Command::EndRecall { host, generation, vms }).await?;
        Ok(count)
    }

    async fn propose(&self, command: Command) -> Result<(), RecallError> {
        let envelope = Envelope::system(self.clock.timestamp(), command);
        let written = self.cluster.propose(envelope).await?;
        written.applied.map(drop).map_err(|refusal| RecallError::Rejected(refusal.to_string()))
    }
}

/// As many VMs together as fit one command.
fn pieces(
    held: impl Iterator<Item = (DesiredVm, VmState)>,
) -> Result<Vec<Vec<(DesiredVm, VmState)>>, CodecError> {
    let mut pieces = Vec::new();
    let (mut piece, mut bytes) = (Vec::new(), 0);
    for vm in held {
        let len = codec::encode(&vm)?.len();
        if bytes + len > PIECE_BYTES_MAX && !piece.is_empty() {
            pieces.push(std::mem::take(&mut piece));
            bytes = 0;
        }
        bytes += len;
        piece.push(vm);
    }
    if !piece.is_empty() {
        pieces.push(piece);
    }
    Ok(pieces)
}
