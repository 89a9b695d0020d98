//! Sends and serves the requests by which two clusters agree on the move of a VM.
//!
//! All decisions are made in [`novacron_controlplane_core::controllers::cluster_move`].

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_controlplane_core::Actor;
use novacron_controlplane_core::audit::AuditEntry;
use novacron_controlplane_core::controllers::cluster_move::{
    handle_request, handle_response, requests, response,
};
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::federation::peer::PeerCluster;
use novacron_controlplane_core::resources::vm::cluster_move::{MoveCommand, MoveEvent, MoveKey};
use novacron_protocol::federation::migration::{MoveOffer, MoveRequest, MoveResponse, MoveStep};
use novacron_protocol::wire::call::CallRejection;
use novacron_protocol::wire::federation::{FederationRequest, FederationResponse};
use novacron_protocol::{ClusterId, OperationId};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::Federation;
use super::image::ensure_images;
use crate::cluster::{ClusterHandle, Consistency};
use crate::secrets::SealPurpose;
use crate::tasks::{LeaderTask, TaskRuns};

/// How long a destination holds a source's request while the answer is `Pending`, so that the
/// source learns of a change at once. Shorter than the timeout of a call.
const HOLD: Duration = Duration::from_secs(3);
/// Pause before a request is repeated. No successful migration waits for it.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time without progress after which a source gives up preparing.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(60);

/// The request that a task is repeating, and that task.
type Exchange = (MoveRequest, AbortOnDropHandle<()>);

/// Keeps one task per move that calls for a request.
pub(super) struct ClusterMoves(pub(super) Federation);

impl LeaderTask for ClusterMoves {
    const NAME: &str = "cluster-migrations";

    fn cluster(&self) -> &ClusterHandle {
        &self.0.cluster
    }

    async fn lead(&self, runs: &TaskRuns) {
        let mut states = self.0.cluster.watch();
        let mut exchanges: BTreeMap<(ClusterId, OperationId), Exchange> = BTreeMap::new();
        loop {
            let state = states.borrow_and_update().clone();
            let wanted = requests(&state);
            drop(state);
            let mut earlier = std::mem::take(&mut exchanges);
            for (cluster, request) in wanted {
                let key = (cluster, request.id);
                let running = earlier.remove(&key).filter(|(sent, _)| *sent == request);
                let exchange = running.unwrap_or_else(|| {
                    let task =
                        tokio::spawn(self.0.clone().repeat_request(cluster, request.clone()));
                    (request, AbortOnDropHandle::new(task))
                });
                exchanges.insert(key, exchange);
            }
            drop(earlier);
            runs.record_success();
            if states.changed().await.is_err() {
                return;
            }
        }
    }
}

impl Federation {
    /// Repeats `request` until the task is aborted, which happens when the move has advanced.
    async fn repeat_request(self, cluster: ClusterId, request: MoveRequest) {
        let key = MoveKey { cluster, id: request.id, vm: request.vm };
        let failed = |reason| MoveCommand::Advance { key, event: MoveEvent::Failed { reason } };
        let mut stalled_since = None;
        loop {
            let answer = Box::pin(self.send_request(cluster, &request)).await;
            let command = match answer {
                Ok(MoveResponse::Pending | MoveResponse::ImagesMissing) | Err(_)
                    if matches!(request.step, MoveStep::Prepare(_))
                        && stalled_since.get_or_insert_with(Instant::now).elapsed()
                            > PREPARE_TIMEOUT =>
                {
                    let busy = || "the peer did not become ready".to_owned();
                    Some(failed(answer.err().unwrap_or_else(busy)))
                }
                Ok(answer) => handle_response(&self.cluster.state(), cluster, &request, answer),
                Err(error) => {
                    tracing::debug!(vm = %key.vm, peer = %cluster, error, "migration request failed");
                    None
                }
            };
            if let Some(command) = command
                && let Err(error) = self.propose(Actor::System, None, command).await
            {
                tracing::debug!(vm = %key.vm, %error, "cannot record the progress of a migration");
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Sends `request`, and first the VM's images if the peer lacks them.
    async fn send_request(
        &self,
        cluster: ClusterId,
        request: &MoveRequest,
    ) -> Result<MoveResponse, String> {
        let mut request = request.clone();
        if let MoveStep::Prepare(offer) = &mut request.step
            && let Some(sealed) = offer.spec.cloud_init.sealed_user_data.take()
        {
            let text = self.keyring.open_text(SealPurpose::Project(&offer.project), &sealed).await;
            offer.spec.cloud_init.user_data = Some(text.map_err(|error| error.to_string())?);
        }
        let answer = self.call_peer(cluster, &request).await?;
        let (MoveResponse::ImagesMissing, MoveStep::Prepare(offer)) = (&answer, &request.step)
        else {
            return Ok(answer);
        };
        let state = self.cluster.state();
        match ensure_images(&self.links, &self.blobs, &state, cluster, &offer.spec).await {
            Ok(()) => self.call_peer(cluster, &request).await,
            Err(error) if error.is_permanent() => {
                Ok(MoveResponse::Refused { reason: error.to_string() })
            }
            Err(error) => Err(error.to_string()),
        }
    }

    async fn call_peer(
        &self,
        cluster: ClusterId,
        request: &MoveRequest,
    ) -> Result<MoveResponse, String> {
        match self.links.call(cluster, FederationRequest::Move(request.clone())).await {
            Ok(FederationResponse::Move(answer)) => Ok(answer),
            Ok(_) => Err(self.links.unexpected(cluster).to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Serves a request of `peer`. Only an offer needs its grant, so that a move which has begun
    /// can end even if the grant has been withdrawn.
    pub(super) async fn serve_move(
        &self,
        peer: &PeerCluster,
        request: MoveRequest,
    ) -> Result<FederationResponse, CallRejection> {
        let (cluster, until) = (peer.meta.id, Instant::now() + HOLD);
        let mut states = self.cluster.watch();
        let read = self.cluster.read(Consistency::Linearizable).await;
        read.map_err(|error| CallRejection::Unavailable(error.to_string()))?;
        let answer = loop {
            // This state is at least as new as that of the linearizable read.
            let state = states.borrow_and_update().clone();
            if let Some(command) = handle_request(&state, cluster, &request) {
                match Box::pin(self.commit_request(peer, command)).await {
                    Ok(()) => {}
                    Err(error @ CallRejection::Unavailable(_)) => return Err(error),
                    Err(rejection) => {
                        break MoveResponse::Refused { reason: rejection.to_string() };
                    }
                }
            }
            let answer = response(&self.cluster.state(), cluster, &request);
            // A destination asks throughout the transfer, so its requests are not held.
            let may_hold = !matches!(request.step, MoveStep::Query { .. });
            if answer != MoveResponse::Pending
                || !may_hold
                || Instant::now() >= until
                || !matches!(timeout_at(until, states.changed()).await, Ok(Ok(())))
            {
                break answer;
            }
        };
        if let MoveResponse::Refused { reason } = &answer {
            self.auditor.record(peer.actor(), "migrate VM", reason.clone());
        }
        Ok(FederationResponse::Move(answer))
    }

    async fn commit_request(
        &self,
        peer: &PeerCluster,
        mut command: MoveCommand,
    ) -> Result<(), CallRejection> {
        let mut record = None;
        if let MoveCommand::Accept { key, offer } = &mut command {
            self.seal_offer(offer).await?;
            let detail = format!("VM {} is migrating from {peer}", offer.name);
            record = Some(AuditEntry {
                actor: peer.actor(),
                project: Some(offer.project.clone()),
                object: Some(ResourceId::Vm(key.vm)),
                ..AuditEntry::system(self.clock.timestamp(), "migrate VM", detail)
            });
        }
        self.propose(peer.actor(), None, command).await?;
        if let Some(record) = record {
            self.auditor.submit(record);
        }
        Ok(())
    }

    /// Validates the plain user-data of an offer, and encrypts it with this cluster's key.
    async fn seal_offer(&self, offer: &mut MoveOffer) -> Result<(), CallRejection> {
        offer.spec.cloud_init.sealed_user_data = None;
        if let Some(error) = offer.spec.errors().first() {
            return Err(CallRejection::Rejected(format!("{} {}", error.field, error.message)));
        }
        if let Some(text) = offer.spec.cloud_init.user_data.take() {
            let sealed = self.keyring.seal(SealPurpose::Project(&offer.project), text.as_bytes());
            let sealed = sealed.await.map_err(|it| CallRejection::Unavailable(it.to_string()))?;
            offer.spec.cloud_init.sealed_user_data = Some(sealed);
        }
        Ok(())
    }
}
