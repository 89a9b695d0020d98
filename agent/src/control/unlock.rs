//! Gets the keys that a host needs before the agent can start, and hands those of other hosts to them.
//!
//! After a power cut, all hosts of a strict site are locked. A locked host therefore answers the others.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use novacron_protocol::identity::secret::SymmetricKey;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::desired::DesiredSet;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::join::MemberAddress;
use novacron_protocol::wire::site::SitePeer;
use novacron_transport::renew::keep_renewed;
use novacron_transport::{CloseReason, Endpoint, IncomingPeer, LinkEvent, Links, Session};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::control::site_peers::SitePeers;
use crate::control::trust::TrustHandler;
use crate::control::uplink;
use crate::host_keys::HostKeys;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until a member has sent the storage keys, or another host the unlock key, and `keys` are unlocked.
pub(crate) async fn wait(
    keys: &HostKeys,
    endpoint: &Endpoint,
    members: &[MemberAddress],
    data_dir: &Path,
) {
    let site = keys.site();
    let peers = site.iter().flat_map(|it| it.peers.clone()).collect::<Vec<_>>();
    SitePeers::new(endpoint.clone())
        .0
        .sync(&DesiredSet { site: site.map(Box::new), ..DesiredSet::default() });
    let (links, mut links_rx) = Links::new(endpoint.clone());
    links.set_members(&Vec::from_iter(members.iter().map(|it| (it.id, it.cluster.clone()))));
    let trust =
        TrustHandler { identity: Arc::clone(endpoint.identity()), data_dir: data_dir.to_owned() };
    let (mut sessions, mut servers) = (Vec::new(), JoinSet::new());
    let serve = async {
        loop {
            let session = tokio::select! {
                Some(LinkEvent::Up(_, session)) = links_rx.recv() => session,
                Some(IncomingPeer::Session(session)) = endpoint.accept() => session,
                // A pattern that does not match disables its branch until the next round.
                () = sleep(RETRY_INTERVAL) => continue,
            };
            sessions.retain(|it: &Session| it.ended().is_none());
            sessions.push(session.clone());
            while servers.try_join_next().is_some() {}
            servers.spawn(serve_calls(session, keys.clone(), trust.clone()));
        }
    };
    let renew = async |csr| uplink::renew(endpoint, &links, csr).await;
    tokio::select! {
        () = Box::pin(ask_members(keys, &links)) => {}
        () = Box::pin(ask_peers(keys, endpoint, &peers)) => {}
        () = Box::pin(keep_renewed(Arc::clone(endpoint.identity()), data_dir, renew)) => {}
        () = Box::pin(serve) => {}
    }
    // The other sides connect again, to the whole agent.
    links.set_members(&[]);
    sessions.iter().for_each(|session| session.close(CloseReason::ShuttingDown));
}

async fn ask_members(keys: &HostKeys, links: &Links) {
    loop {
        for (_, session) in links.sessions() {
            if let Some(sent) = call(&session, &CallRequest::StorageKeys).await {
                keys.offer_storage_keys(&sent);
                if !keys.is_locked() {
                    return;
                }
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn ask_peers(keys: &HostKeys, endpoint: &Endpoint, peers: &[SitePeer]) {
    let ask = async |peer: &SitePeer| {
        let session =
            Box::pin(endpoint.connect(peer.address?, Some(Peer::Host(peer.id)))).await.ok()?;
        let sent = call(&session, &CallRequest::UnlockKey).await;
        session.close(CloseReason::Finished);
        sent?.pop().inspect(|key| keys.offer_unlock_key(key))
    };
    // A host that only lacks its storage keys needs a member.
    if !keys.is_locked() {
        return std::future::pending().await;
    }
    while keys.is_locked() {
        let _ = timeout(CALL_TIMEOUT, join_all(peers.iter().map(&ask))).await;
        sleep(RETRY_INTERVAL).await;
    }
}

async fn call(session: &Session, request: &CallRequest) -> Option<Vec<SymmetricKey>> {
    match timeout(CALL_TIMEOUT, session.call(TrafficClass::Command, request)).await {
        Ok(Ok((CallResponse::Keys(keys), _))) => Some(keys),
        _ => None,
    }
}

async fn serve_calls(session: Session, keys: HostKeys, trust: TrustHandler) {
    while let Ok(call) = session.accept_call().await {
        let response = match (call.request(), session.peer()) {
            (CallRequest::UnlockKey, Peer::Host(host)) => keys.answer(host),
            (CallRequest::Trust { install }, Peer::Member(_)) => {
                trust.clone().handle(install.clone()).await
            }
            _ => {
                CallResponse::Rejected(CallRejection::Unavailable("the host is locked".to_owned()))
            }
        };
        let _ = call.respond(&response).await;
    }
}
