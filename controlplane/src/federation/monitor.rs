//! Checks the link to each peer, and tells peers about this cluster's new CAs and addresses.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_controlplane_core::resources::federation::peer::PeerClusterSpec;
use novacron_controlplane_core::store::Store;
use novacron_protocol::ClusterId;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::federation::{FederationRequest, FederationResponse};
use tokio_util::task::AbortOnDropHandle;

use super::links::{PeerLinkError, PeerLinks};
use crate::cluster::ClusterHandle;

const PING_INTERVAL: Duration = Duration::from_secs(2);
/// Longer than the transport's connect timeout, so that the error names the cause.
const PING_TIMEOUT: Duration = Duration::from_secs(6);
/// Delay before the first check, in which a new peer commits its side of the peering.
const FIRST_PING_DELAY: Duration = Duration::from_secs(1);

/// Keeps the endpoint's trust and one checking task per peer in step with the state.
pub(super) async fn run(links: PeerLinks, cluster: ClusterHandle) {
    let mut states = cluster.watch_throttled();
    let mut known = Store::<PeerClusterSpec>::default();
    let mut tasks = BTreeMap::new();
    loop {
        let peers = states.current().store::<PeerClusterSpec>().clone();
        if peers.changes_since(&known).next().is_some() {
            tasks.retain(|peer, _| peers.get(*peer).is_some());
            links.sync_trust();
            for peer in peers.iter().map(|peer| peer.meta.id) {
                tasks.entry(peer).or_insert_with(|| {
                    AbortOnDropHandle::new(tokio::spawn(watch(
                        links.clone(),
                        cluster.clone(),
                        peer,
                    )))
                });
            }
            known = peers;
        }
        if !states.changed().await {
            return;
        }
    }
}

async fn watch(links: PeerLinks, cluster: ClusterHandle, peer: ClusterId) {
    links.pause(peer, FIRST_PING_DELAY).await;
    loop {
        let error = check(&links, &cluster, peer).await.err();
        match (links.record(peer, error.as_ref()), error) {
            (true, Some(error)) => tracing::warn!(%peer, %error, "peer cluster is unreachable"),
            (true, None) => tracing::info!(%peer, "peer cluster is reachable"),
            (false, _) => {}
        }
        links.pause(peer, PING_INTERVAL).await;
    }
}

async fn check(
    links: &PeerLinks,
    cluster: &ClusterHandle,
    peer: ClusterId,
) -> Result<(), PeerLinkError> {
    let ping =
        links.call_within(peer, TrafficClass::Command, FederationRequest::Ping, PING_TIMEOUT);
    let (FederationResponse::Pong { known }, _) = ping.await? else {
        return Err(links.unexpected(peer));
    };
    // Only the leader announces, because a follower's copy may be older than the peer's.
    let own = links.own_contact();
    if cluster.status().ready
        && known != own.digest()
        && let Err(error) = links.call(peer, FederationRequest::Announce(own)).await
    {
        tracing::warn!(%peer, %error, "cannot announce this cluster's CAs and addresses");
    }
    Ok(())
}
