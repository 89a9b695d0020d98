//! Passes calls on to hosts: those of other members, and the relayed sessions of other hosts.

use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_protocol::HostId;
use novacron_protocol::encoding::codec;
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_transport::{IncomingCall, SessionError};
use tokio::sync::Semaphore;

use crate::cluster::ClusterHandle;
use crate::peers::PeerSessions;

/// Limits the forwarded calls to half of a session's streams, which leaves the rest for proposals.
static FORWARDS: Semaphore = Semaphore::const_new(128);
/// Consoles and forwarded ports stay open for long, and must leave room for the other calls.
static FORWARDED_CONSOLES: Semaphore = Semaphore::const_new(96);

/// Serves [`CallRequest::Forward`].
pub(super) async fn forward(
    peers: &PeerSessions,
    call: IncomingCall,
    host: HostId,
    request: &[u8],
) -> Result<(), SessionError> {
    let request = match codec::decode(request, FRAME_BYTES_MAX) {
        Ok(request) => request,
        Err(error) => return reject(call, error.to_string()).await,
    };
    let is_console = matches!(request, CallRequest::Console { .. });
    let console = is_console.then(|| FORWARDED_CONSOLES.try_acquire()).transpose();
    let (Ok(_permit), Ok(_console)) = (FORWARDS.try_acquire(), console) else {
        return call.respond(&CallResponse::Rejected(CallRejection::Busy)).await;
    };
    pass_on(peers, call, host, &request).await
}

pub(super) fn is_within_site(state: &State, from: HostId, to: HostId) -> bool {
    let site_of = |id| state.host(id).and_then(|host| host.site());
    site_of(from).is_some() && site_of(from) == site_of(to)
}

/// Serves an authorized [`CallRequest::Relay`].
pub(super) async fn relay(
    peers: &PeerSessions,
    call: IncomingCall,
    to: HostId,
    is_within_site: bool,
) -> Result<(), SessionError> {
    // A broken LAN must not move the replicas of a site to its uplink, twice.
    if is_within_site {
        return reject(call, "the hosts of one site must reach each other directly".to_owned())
            .await;
    }
    pass_on(peers, call, to, &CallRequest::Relayed).await
}

async fn pass_on(
    peers: &PeerSessions,
    call: IncomingCall,
    host: HostId,
    request: &CallRequest,
) -> Result<(), SessionError> {
    match peers.session(Peer::Host(host)) {
        Some(session) => session.forward(call, request).await,
        None => call.respond(&CallResponse::NotConnected).await,
    }
}

async fn reject(call: IncomingCall, reason: String) -> Result<(), SessionError> {
    call.respond(&CallResponse::Rejected(CallRejection::Rejected(reason))).await
}

/// Pings each host that the leader has lost. Keep-alives are rare, so its session would otherwise
/// linger, and calls to it would time out instead of failing at once.
pub(super) async fn ping_lost_hosts(cluster: ClusterHandle, peers: PeerSessions) {
    let mut states = cluster.watch_throttled();
    let mut hosts = states.current().store::<HostSpec>().clone();
    while states.changed().await {
        let earlier = std::mem::replace(&mut hosts, states.current().store().clone());
        let lost = hosts
            .changes_since(&earlier)
            .filter(|it| it.new.is_none_or(|host| !host.is_connected()));
        lost.filter_map(|it| peers.session(Peer::Host(it.id))).for_each(|session| session.ping());
    }
}
