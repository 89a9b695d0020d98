//! Sends the trust bundle to hosts, collects the progress of all nodes, and advances the rotation.
//!
//! Every member collects progress, so that any of them can name the nodes that delay a rotation.
//! Only the leader proposes steps.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use novacron_controlplane_core::controllers::ca_rotation;
use novacron_controlplane_core::{Envelope, State};
use novacron_protocol::identity::pki::{TrustBundle, TrustStatus};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_transport::{IdentityStore, Session, SessionError};

use super::store::AuthorityStore;
use crate::clock::Clock;
use crate::cluster::ClusterHandle;
use crate::peers::PeerSessions;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of nodes that are polled at the same time.
const CONCURRENCY: usize = 64;

/// The task that tracks and advances CA rotations.
#[derive(Debug)]
pub(crate) struct RotationTracker {
    pub(crate) cluster: ClusterHandle,
    pub(crate) peers: PeerSessions,
    pub(crate) authority: AuthorityStore,
    pub(crate) identity: Arc<IdentityStore>,
    pub(crate) clock: Clock,
}

impl RotationTracker {
    /// Runs until this member stops. Sends nothing while all nodes are up to date.
    pub(crate) async fn run(self) {
        let mut by_session = BTreeMap::new();
        loop {
            // Pausing between a poll and the next step lets renewed certificates reach all open
            // sessions before the old CA is retired.
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.cluster.status().ready {
                self.advance().await;
            }
            let trust = self.cluster.state().pki().trust.clone();
            if let Some(trust) = trust {
                by_session = self.poll(&trust, &by_session).await;
            }
        }
    }

    async fn advance(&self) {
        let step = ca_rotation::next_step(&self.cluster.state(), &self.authority.reports.borrow());
        let Some(step) = step else { return };
        let envelope = Envelope::system(self.clock.timestamp(), step.into());
        if let Err(error) = self.cluster.propose(envelope).await {
            tracing::warn!(%error, "cannot advance the CA rotation; trying again");
        }
    }

    /// Polls the sessions that `known` does not list as up to date. Returns the statuses by session
    /// id, because a node that reconnects may have different files.
    async fn poll(
        &self,
        trust: &TrustBundle,
        known: &BTreeMap<u64, TrustStatus>,
    ) -> BTreeMap<u64, TrustStatus> {
        let target = trust.target_status();
        let polls = stream::iter(self.peers.sessions()).map(|session| async move {
            let status = match known.get(&session.stable_id()).copied() {
                Some(status) if status == target || status.epoch > target.epoch => Some(status),
                _ => synchronize(&session, trust).await.ok().flatten(),
            };
            status.map(|status| (session, status))
        });
        let polled: Vec<_> = polls.buffer_unordered(CONCURRENCY).collect().await;
        let (state, own) = (self.cluster.state(), self.identity.saved_status());
        let mut by_session = BTreeMap::new();
        self.authority.reports.send_modify(|reports| {
            reports.insert(self.identity.current().peer(), own);
            for (session, status) in polled.into_iter().flatten() {
                reports.insert(session.peer(), status);
                by_session.insert(session.stable_id(), status);
            }
            reports.retain(|peer, _| match *peer {
                Peer::Member(id) => state.member(id).is_some(),
                Peer::Host(id) => state.host(id).is_some(),
            });
        });
        by_session
    }
}

/// Sends the bundle to a host that connects during a rotation. Call this before sending desired
/// state, which the host may be unable to verify without the bundle.
pub(crate) async fn prepare_host(session: &Session, state: Arc<State>) -> Result<(), SessionError> {
    match &state.pki().trust {
        Some(trust) if trust.is_rotating() => synchronize(session, trust).await.map(drop),
        _ => Ok(()),
    }
}

/// Returns a node's status, or `None` if it rejects the request. Sends `trust` to a host that
/// lacks it.
async fn synchronize(
    session: &Session,
    trust: &TrustBundle,
) -> Result<Option<TrustStatus>, SessionError> {
    let status = call(session, None).await?;
    let target = trust.target_status();
    let has_bundle =
        status.is_some_and(|it| (it.epoch, it.newest) == (target.epoch, target.newest));
    if has_bundle || matches!(session.peer(), Peer::Member(_)) {
        return Ok(status);
    }
    call(session, Some(trust.clone())).await
}

async fn call(
    session: &Session,
    install: Option<TrustBundle>,
) -> Result<Option<TrustStatus>, SessionError> {
    let request = CallRequest::Trust { install };
    match session.call(TrafficClass::Command, &request).await?.0 {
        CallResponse::Trust(status) => Ok(Some(status)),
        _ => Ok(None),
    }
}
