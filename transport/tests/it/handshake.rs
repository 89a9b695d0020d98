//! Session establishment: authentication, version negotiation and rejections.

use std::time::Duration;

use novacron_protocol::MemberId;
use novacron_protocol::version::{SUPPORTED, Version, VersionRange};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::hello::{HelloRejection, Peer};
use novacron_transport::{CloseReason, ConnectError, EndpointOptions, IdentityStore, SessionError};

use crate::cluster::{
    Cluster, SessionPair, accept_session, endpoint, endpoint_of, host_id, member, next_rejected,
    soon,
};
use crate::raw;

fn options(oldest: u16, newest: u16) -> EndpointOptions {
    let versions = VersionRange { oldest: Version(oldest), newest: Version(newest) };
    EndpointOptions { versions, ..EndpointOptions::default() }
}

#[tokio::test]
async fn both_sides_know_each_other_by_certificate() {
    let pair = SessionPair::new().await;
    assert_eq!(Some(pair.host.peer()), member(1));
    assert_eq!(pair.member.peer(), Peer::Host(host_id(1)));
    assert_eq!(pair.host.version(), SUPPORTED.newest);
    assert_eq!(pair.member.version(), SUPPORTED.newest);
    assert_eq!(pair.host.remote_addr(), pair.member_endpoint.local_addr());
    assert_eq!(pair.member.remote_addr(), pair.host_endpoint.local_addr());
    assert_ne!(pair.host.stable_id(), pair.member.stable_id());
    assert!(pair.host.stats().sent_bytes > 0);
}

#[tokio::test]
async fn either_side_sees_why_the_other_closed() {
    let pair = SessionPair::new().await;
    pair.member.close(CloseReason::ShuttingDown);
    let ended = SessionError::Closed(CloseReason::ShuttingDown);
    assert_eq!(soon(pair.host.closed()).await, ended);
    assert_eq!(soon(pair.member.closed()).await, ended);
    assert_eq!(pair.host.ended(), Some(ended));
}

#[tokio::test]
async fn a_session_ends_with_its_last_handle() {
    let SessionPair { host, member, host_endpoint, member_endpoint } = SessionPair::new().await;
    let other = host.clone();
    drop(host);
    assert_eq!(member.ended(), None);
    drop(other);
    assert_eq!(soon(member.closed()).await, SessionError::Closed(CloseReason::Finished));
    soon(host_endpoint.close(CloseReason::ShuttingDown)).await;
    soon(member_endpoint.close(CloseReason::ShuttingDown)).await;
    assert!(soon(member_endpoint.accept()).await.is_none());
}

#[tokio::test]
async fn closing_an_endpoint_tells_all_its_peers_why() {
    let pair = SessionPair::new().await;
    soon(pair.member_endpoint.close(CloseReason::ShuttingDown)).await;
    let ended = SessionError::Closed(CloseReason::ShuttingDown);
    assert_eq!(soon(pair.host.closed()).await, ended);
    assert_eq!(soon(pair.member.closed()).await, ended);
}

#[tokio::test]
async fn a_member_of_another_clusters_ca_is_not_trusted() {
    let host = endpoint(Cluster::numbered(1).host(1));
    // The host must reject any server whose certificate comes from another CA. Try one server with
    // the host's cluster ID and one with a different ID.
    for impostor in [Cluster::numbered(1), Cluster::numbered(2)] {
        let server = endpoint(impostor.member(1));
        let refused = soon(host.connect(server.local_addr(), member(1))).await.unwrap_err();
        assert!(
            matches!(&refused, ConnectError::Untrusted { detail, .. } if detail.contains("CA"))
        );
    }
}

#[tokio::test]
async fn a_host_of_another_clusters_ca_is_not_accepted() {
    let server = endpoint(Cluster::numbered(1).member(1));
    let stranger = raw::RawClient::of(&Cluster::numbered(2));
    let ended = soon(stranger.rejected(server.local_addr())).await;
    assert!(matches!(ended, quinn::ConnectionError::ConnectionClosed(close)
        if String::from_utf8_lossy(&close.reason).contains("UnknownIssuer")));
    let refused = next_rejected(&server).await;
    assert!(refused.reason.to_string().contains("UnknownIssuer"), "{refused:?}");
}

#[tokio::test]
async fn an_expired_certificate_is_not_accepted() {
    let cluster = Cluster::new();
    let server = endpoint(cluster.member(1));
    let host = endpoint(cluster.host_for(1, Duration::ZERO));
    // Certificate expiry has one-second resolution, so the first connection attempts may still
    // succeed.
    let refused = soon(async {
        loop {
            match host.connect(server.local_addr(), member(1)).await {
                Err(error @ ConnectError::NotAccepted { .. }) => return error,
                _ => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    })
    .await;
    assert!(refused.to_string().to_lowercase().contains("expired"), "{refused}");
}

#[tokio::test]
async fn an_expired_member_is_not_trusted() {
    let cluster = Cluster::new();
    let server = endpoint(cluster.member_for(1, Duration::ZERO));
    let host = endpoint(cluster.host(1));
    let refused = soon(async {
        loop {
            match host.connect(server.local_addr(), member(1)).await {
                Err(error @ ConnectError::Untrusted { .. }) => return error,
                _ => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    })
    .await;
    assert!(refused.to_string().contains("expired"), "{refused}");
}

#[tokio::test]
async fn server_must_be_the_expected_member() {
    let cluster = Cluster::new();
    let server = endpoint(cluster.member(2));
    let host = endpoint(cluster.host(1));
    let refused = soon(host.connect(server.local_addr(), member(1))).await.unwrap_err();
    assert_eq!(
        refused,
        ConnectError::WrongMember { addr: server.local_addr(), found: MemberId(2) }
    );
    let (any, _) = tokio::join!(host.connect(server.local_addr(), None), accept_session(&server));
    assert_eq!(Some(any.unwrap().peer()), member(2));
}

#[tokio::test]
async fn a_host_cannot_pose_as_a_member() {
    let cluster = Cluster::new();
    let server = endpoint(cluster.host(2));
    let host = endpoint(cluster.host(1));
    let refused = soon(host.connect(server.local_addr(), None)).await.unwrap_err();
    assert!(refused.to_string().contains("expected a member"), "{refused}");
}

#[tokio::test]
async fn a_session_without_a_client_certificate_is_closed() {
    let server = endpoint(Cluster::new().member(1));
    let client = raw::RawClient::without_certificate();
    let connection = soon(client.connect(server.local_addr())).await.unwrap();
    assert_eq!(soon(raw::close_reason(&connection)).await, CloseReason::NoCertificate);
    assert_eq!(next_rejected(&server).await.reason, CloseReason::NoCertificate);
}

#[tokio::test]
async fn overlapping_version_ranges_negotiate_common_version() {
    let cluster = Cluster::new();
    let server = endpoint_of(&IdentityStore::new(cluster.member(1)), options(1, 2));
    let host = endpoint_of(&IdentityStore::new(cluster.host(1)), options(2, 3));
    let pair = SessionPair::between(host, server).await;
    assert_eq!((pair.host.version(), pair.member.version()), (Version(2), Version(2)));
}

#[tokio::test]
async fn incompatible_peer_receives_supported_versions() {
    let cluster = Cluster::new();
    let server = endpoint_of(&IdentityStore::new(cluster.member(1)), options(1, 2));
    let host = endpoint_of(&IdentityStore::new(cluster.host(1)), options(3, 4));
    let addr = server.local_addr();
    let refused = soon(host.connect(addr, member(1))).await.unwrap_err();
    let supported = VersionRange { oldest: Version(1), newest: Version(2) };
    assert_eq!(
        refused,
        ConnectError::Rejected { addr, rejection: HelloRejection::Version(supported) }
    );
}

#[tokio::test]
async fn an_unreachable_port_does_not_harm_the_endpoint() {
    let cluster = Cluster::new();
    let host = endpoint(cluster.host(1));
    // Reserve a UDP port that appears closed. The socket is connected to itself, so the kernel
    // answers all other senders with ICMP "port unreachable".
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let closed_port = socket.local_addr().unwrap();
    socket.connect(closed_port).unwrap();
    let refused = soon(host.connect(closed_port, member(1))).await.unwrap_err();
    assert!(matches!(refused, ConnectError::Unreachable { .. }), "{refused}");
    SessionPair::between(host, endpoint(cluster.member(1))).await;
}

#[tokio::test]
async fn a_peer_with_too_many_sessions_loses_its_oldest() {
    let cluster = Cluster::new();
    let server = endpoint(cluster.member(1));
    let host = endpoint(cluster.host(1));
    let mut sessions = Vec::new();
    for _ in 0..5 {
        let (dialled, accepted) =
            tokio::join!(host.connect(server.local_addr(), member(1)), accept_session(&server));
        sessions.push((dialled.unwrap(), accepted));
    }
    let ended = soon(sessions[0].0.closed()).await;
    assert_eq!(ended, SessionError::Closed(CloseReason::Replaced));
    assert!(sessions[1..].iter().all(|(dialled, _)| dialled.ended().is_none()));
}

#[tokio::test]
async fn hosts_may_open_one_session_per_migration() {
    let cluster = Cluster::new();
    let (from, to) = (endpoint(cluster.host(1)), endpoint(cluster.host(2)));
    let mut sessions = Vec::new();
    for _ in 0..8 {
        let (dialled, accepted) = tokio::join!(
            from.connect(to.local_addr(), Some(Peer::Host(host_id(2)))),
            accept_session(&to)
        );
        sessions.push((dialled.unwrap(), accepted));
    }
    soon(sessions[7].0.send(TrafficClass::Event, &0_u8)).await.unwrap();
    soon(sessions[7].1.recv()).await.unwrap();
    assert!(sessions.iter().all(|(dialled, _)| dialled.ended().is_none()));
}

#[tokio::test]
async fn only_hosts_of_one_site_accept_each_others_expired_certificates() {
    let cluster = Cluster::new();
    let stores = [1, 2, 3].map(|n| IdentityStore::new(cluster.host_for(n, Duration::ZERO)));
    // Host 3 claims to be in the site of host 1, which does not know it.
    for (store, peer) in stores.iter().zip([2, 1, 1]) {
        store.set_site_peers([host_id(peer)].into());
    }
    let has_expired = |at: usize| novacron_transport::renew::has_expired(&stores[at].current());
    crate::cluster::until(|| (0..3).all(has_expired)).await;
    // Validity has a resolution of one second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let [server, peer, stranger] =
        stores.each_ref().map(|store| endpoint_of(store, EndpointOptions::default()));
    let (addr, expected) = (server.local_addr(), Some(Peer::Host(host_id(1))));

    let (dialled, accepted) = tokio::join!(peer.connect(addr, expected), accept_session(&server));
    assert_eq!(Some(dialled.unwrap().peer()), expected);
    assert_eq!(accepted.peer(), Peer::Host(host_id(2)));
    let refused = soon(stranger.connect(addr, expected)).await.unwrap_err();
    assert!(matches!(refused, ConnectError::NotAccepted { .. }), "{refused}");
}
