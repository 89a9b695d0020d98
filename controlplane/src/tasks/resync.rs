//! Updates the cluster state from the agents after the control plane was restored from a backup.
//!
//! Each agent keeps the last desired state that it received, which may be newer than the backup.
//! When a host reconnects, the leader fetches that copy and merges it into the cluster state. The
//! host receives no new desired state until the merge is complete.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use novacron_controlplane_core::command::HostCommand;
use novacron_controlplane_core::{Command, Envelope, State};
use novacron_protocol::HostId;
use novacron_protocol::encoding::codec::{self, CodecError};
use novacron_protocol::limits::COMMAND_BYTES_MAX;
use novacron_protocol::vm::VmState;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{
    CallRejection, CallRequest, CallResponse, HostState, HostStateError,
};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::wire::hello::Peer;
use novacron_transport::{Session, SessionError};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::{LeaderTask, TaskRuns};
use crate::clock::Clock;
use crate::cluster::{ClusterError, ClusterHandle};
use crate::peers::PeerSessions;
use crate::secrets::{Keyring, KeyringError};

/// Maximum number of hosts whose VM records are merged into the restored cluster state at the same
/// time. Each merge writes a few Raft log entries.
const CONCURRENCY: usize = 16;
/// How often the leader looks for hosts that have reconnected since the cluster was restored from a
/// backup.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a host's response. The request is retried afterwards.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum total size in bytes of the VM records in one Raft command. This is half the size limit
/// of a command, which leaves room for the command's other fields.
const BATCH_BYTES_MAX: usize = COMMAND_BYTES_MAX / 2;

/// Error from fetching a host's VM records or merging them into the restored cluster state.
#[derive(Debug, thiserror::Error)]
enum ResyncError {
    #[error("the host did not respond")]
    Timeout,
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error("the host rejected the request: {0}")]
    Refused(CallRejection),
    #[error("the host sent an unexpected response")]
    UnexpectedResponse,
    #[error(transparent)]
    Held(#[from] HostStateError),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error("{0}")]
    Rejected(String),
    #[error(transparent)]
    Keyring(#[from] KeyringError),
}

impl LeaderTask for HostResyncer {
    const NAME: &str = "resync";
    const RUNS_IN_RECOVERY_MODE: bool = true;

    fn cluster(&self) -> &ClusterHandle {
        &self.cluster
    }

    async fn lead(&self, runs: &TaskRuns) {
        let mut states = self.cluster.watch_throttled();
        while states.current().last_restore().is_none() {
            runs.record_success();
            if !states.changed().await {
                return;
            }
        }
        let slots = Semaphore::new(CONCURRENCY);
        let (mut pending, mut tasks) = (BTreeSet::new(), FuturesUnordered::new());
        // This loop never ends, because the backup may not list every host. A host that joined after
        // the backup was taken can reconnect at any time, and its VM records must be merged too.
        loop {
            let (poll_at, state) = (Instant::now() + POLL_INTERVAL, self.cluster.state());
            let due = self.peers.sessions().into_iter().filter_map(|session| due(&state, session));
            let due = due.filter(|(host, _)| pending.insert(*host));
            tasks.extend(due.map(|(host, session)| self.try_resync(&slots, host, session)));
            drop(state);
            if pending.is_empty() {
                runs.record_success();
            }
            // Wait for the running tasks only until `poll_at`. Otherwise one unresponsive host would
            // keep this loop from noticing newly connected hosts.
            while let Ok(Some((host, result))) = timeout_at(poll_at, tasks.next()).await {
                pending.remove(&host);
                runs.record(result.map_err(|error| format!("cannot resync host {host}: {error}")));
            }
            sleep_until(poll_at).await;
        }
    }
}

/// Selects the sessions of hosts that need a resync after the cluster was restored from a backup. A
/// host needs one if it is marked `needs_resync` or is missing from the restored state.
fn due(state: &State, session: Session) -> Option<(HostId, Session)> {
    let Peer::Host(id) = session.peer() else { return None };
    state.host(id).is_none_or(|host| host.status.needs_resync).then_some((id, session))
}

/// Merges the VM records of each host that reconnects into a restored cluster state.
#[derive(Debug)]
pub struct HostResyncer {
    pub cluster: ClusterHandle,
    pub peers: PeerSessions,
    pub keyring: Keyring,
    pub clock: Clock,
}

impl HostResyncer {
    async fn try_resync(
        &self,
        slots: &Semaphore,
        host: HostId,
        session: Session,
    ) -> (HostId, Result<(), ResyncError>) {
        let _slot = slots.acquire().await;
        let result = self.resync(host, &session).await;
        match &result {
            Ok(vms) => tracing::info!(%host, vms, "resynced host"),
            Err(error) => tracing::info!(%host, %error, "cannot resync host yet"),
        }
        (host, result.map(drop))
    }

    /// Fetches the desired state that a host last received, and merges it into the restored cluster
    /// state. Returns the number of VMs on the host.
    async fn resync(&self, host: HostId, session: &Session) -> Result<usize, ResyncError> {
        let pending =
            timeout(RESPONSE_TIMEOUT, session.call(TrafficClass::Command, &CallRequest::HostState))
                .await;
        let reported = match pending.map_err(|_| ResyncError::Timeout)??.0 {
            CallResponse::HostState(reported) => reported,
            CallResponse::Rejected(rejection) => return Err(ResyncError::Refused(rejection)),
            _ => return Err(ResyncError::UnexpectedResponse),
        };
        reported.check()?;
        let HostState { inventory, mut desired, states } = *reported;
        for vm in &mut desired.vms {
            self.keyring.seal_vm(vm).await?;
        }
        if self.cluster.state().host(host).is_none() {
            let site = desired.site.as_ref().and_then(|site| site.name.parse().ok());
            self.propose(HostCommand::Adopt { host, inventory: Box::new(inventory), site }.into())
                .await?;
        }
        let mut held = Vec::new();
        for pool in std::mem::take(&mut desired.pools) {
            held.extend(self.keyring.seal_pool(pool).await?);
        }
        if !held.is_empty() {
            self.propose(HostCommand::ResyncPools { host, held }.into()).await?;
        }
        let vms: Vec<_> = desired.vms.iter().map(|vm| vm.id).collect();
        let (count, generation) = (vms.len(), desired.generation);
        for held in batches(desired.vms.into_iter().zip(states))? {
            self.propose(HostCommand::ResyncVms { host, held }.into()).await?;
        }
        if let Some(command) = HostCommand::resync_overlays(host, &desired.networks) {
            self.propose(command.into()).await?;
        }
        self.propose(HostCommand::resync_replicas(host, &desired.replicas).into()).await?;
        self.propose(HostCommand::FinishResync { host, generation, vms }.into()).await?;
        Ok(count)
    }

    async fn propose(&self, command: Command) -> Result<(), ResyncError> {
        let envelope = Envelope::system(self.clock.timestamp(), command);
        let written = self.cluster.propose(envelope).await?;
        written.applied.map(drop).map_err(|rejection| ResyncError::Rejected(rejection.to_string()))
    }
}

/// Splits a host's VM records into batches, each small enough for one Raft command.
fn batches(
    reported: impl Iterator<Item = (DesiredVm, VmState)>,
) -> Result<Vec<Vec<(DesiredVm, VmState)>>, CodecError> {
    let mut batches = Vec::new();
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for vm in reported {
        let len = codec::encode(&vm)?.len();
        if bytes + len > BATCH_BYTES_MAX && !batch.is_empty() {
            batches.push(std::mem::take(&mut batch));
            bytes = 0;
        }
        bytes += len;
        batch.push(vm);
    }
    if !batch.is_empty() {
        batches.push(batch);
    }
    Ok(batches)
}
