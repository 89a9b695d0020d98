//! Drives the moves of detached volumes. A host starts a move when first asked for it, and answers
//! each later request with its state, so a new leader or a restarted agent needs nothing else.

use std::time::Duration;

use futures_util::future::join_all;
use novacron_controlplane_core::command::OperationCommand;
use novacron_controlplane_core::resources::host::Host;
use novacron_controlplane_core::resources::operation::{Operation, OperationSubject, VolumeMove};
use novacron_controlplane_core::{Envelope, State};
use novacron_daemon::Clock;
use novacron_protocol::storage::volume::VolumeRequest;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{OperationId, VolumeId};
use tokio::time::{sleep, timeout};

use super::{LeaderTask, TaskRuns};
use crate::cluster::{ClusterError, ClusterHandle};
use crate::peers::PeerSessions;

/// Pause between two rounds of requests.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// Longer than a host waits for the end of a copy before it answers.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time to wait for a moved volume to appear in its host's replicated inventory.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks hosts to move volumes, and records the results.
#[derive(Debug)]
pub struct VolumeMover {
    pub cluster: ClusterHandle,
    pub peers: PeerSessions,
    pub clock: Clock,
}

impl LeaderTask for VolumeMover {
    const NAME: &str = "volume-moves";

    fn cluster(&self) -> &ClusterHandle {
        &self.cluster
    }

    async fn lead(&self, runs: &TaskRuns) {
        let mut states = self.cluster.watch_throttled();
        loop {
            let moves: Vec<_> = states.current().open_operations().filter_map(move_of).collect();
            let is_idle = moves.is_empty();
            let steps = moves
                .into_iter()
                .map(|(operation, volume, moving)| self.advance(operation, volume, moving));
            runs.record(join_all(steps).await.into_iter().collect::<Result<(), _>>());
            if is_idle && !states.changed().await {
                return;
            }
            sleep(ROUND_INTERVAL).await;
        }
    }
}

fn move_of(operation: &Operation) -> Option<(OperationId, VolumeId, VolumeMove)> {
    let OperationSubject::Volume(volume) = operation.spec.subject else { return None };
    Some((operation.meta.id, volume, operation.status.volume_move.as_deref()?.clone()))
}

impl VolumeMover {
    async fn advance(
        &self,
        operation: OperationId,
        id: VolumeId,
        moving: VolumeMove,
    ) -> Result<(), ClusterError> {
        let VolumeMove { host, from, to, cancelled_by } = moving;
        let is_cancelled = cancelled_by.is_some();
        let request =
            CallRequest::Volume(VolumeRequest::Move { id, from, to: to.clone(), is_cancelled });
        let call = self.peers.call(Peer::Host(host), TrafficClass::Command, &request);
        let failure = match timeout(CALL_TIMEOUT, call).await {
            Ok(Ok((CallResponse::Done, _))) => {
                // A client that waits for the operation must find the volume in its new pool.
                let has_moved =
                    |state: &State| state.volume(id).is_some_and(|(_, volume)| volume.pool == to);
                let mut states = self.cluster.watch();
                drop(timeout(INVENTORY_TIMEOUT, states.wait_for(|state| has_moved(state))).await);
                None
            }
            Ok(Ok((CallResponse::Rejected(CallRejection::Rejected(reason)), _))) => Some(reason),
            _ if self.cluster.state().host(host).is_none() => {
                Some("its host was removed".to_owned())
            }
            // A host that is not asked any more does not finish the move by itself.
            _ if is_cancelled
                && !self.cluster.state().host(host).is_some_and(Host::is_connected) =>
            {
                Some("its host is unreachable".to_owned())
            }
            _ => return Ok(()),
        };
        let command = OperationCommand::EndVolumeMove { operation, failure }.into();
        self.cluster.propose(Envelope::system(self.clock.timestamp(), command)).await.map(drop)
    }
}
