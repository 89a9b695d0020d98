//! Revocation closes live sessions immediately and prevents new ones.

use std::collections::BTreeSet;

use novacron_protocol::wire::hello::{HelloRejection, Peer};
use novacron_protocol::{Millis, Timestamp};
use novacron_transport::{
    CloseReason, ConnectError, EndpointOptions, IdentityStore, KeyRequest, PeerCertificate,
    RevokedSet, SessionError,
};

use crate::cluster::{
    Cluster, SessionPair, any_request, endpoint, endpoint_of, host_id, member, soon, until,
};

fn peers(peer: Peer) -> RevokedSet {
    RevokedSet { peers: BTreeSet::from([peer]), ..RevokedSet::default() }
}

#[tokio::test]
async fn revoking_a_peer_closes_its_live_session_and_refuses_the_next() {
    let pair = SessionPair::new().await;
    let addr = pair.member_endpoint.local_addr();
    pair.member_endpoint.set_revoked(peers(Peer::Host(host_id(1))));
    let revoked = SessionError::Closed(CloseReason::Revoked);
    assert_eq!(soon(pair.member.closed()).await, revoked);
    assert_eq!(soon(pair.host.closed()).await, revoked);
    assert_eq!(soon(pair.member.recv()).await.unwrap_err(), revoked);
    let refused = soon(pair.host_endpoint.connect(addr, member(1))).await.unwrap_err();
    assert_eq!(refused, ConnectError::Rejected { addr, rejection: HelloRejection::Revoked });
    pair.member_endpoint.set_revoked(RevokedSet::default());
    SessionPair::between(pair.host_endpoint, pair.member_endpoint).await;
}

#[tokio::test]
async fn revoking_a_serial_closes_its_live_session_even_after_renewal() {
    let cluster = Cluster::new();
    let store = IdentityStore::new(cluster.host(1));
    let stolen = store.current().serial();
    let host = endpoint_of(&store, EndpointOptions::default());
    let pair = SessionPair::between(host, endpoint(cluster.member(1))).await;
    store.replace(cluster.host_for(1, std::time::Duration::from_secs(200_000))).unwrap();
    until(|| pair.member.certificate().serial != stolen).await;
    let serials = BTreeSet::from([stolen]);
    pair.member_endpoint.set_revoked(RevokedSet { serials, ..RevokedSet::default() });
    assert_eq!(soon(pair.host.closed()).await, SessionError::Closed(CloseReason::Revoked));
    // Only the old serial number is revoked, so the host can reconnect with its renewed
    // certificate.
    SessionPair::between(pair.host_endpoint, pair.member_endpoint).await;
}

#[test]
fn a_rejoin_revokes_the_certificates_of_earlier_enrolments_however_new_they_are() {
    let (cluster, key) = (Cluster::new(), KeyRequest::generate().unwrap());
    let certificate = |host, enrolment| {
        let ttl = std::time::Duration::from_secs(60);
        let der = cluster.authority.sign_enrolled_host(
            key.csr(),
            host_id(host),
            Timestamp(enrolment),
            ttl,
        );
        PeerCertificate::from_der(&der.unwrap()).unwrap()
    };
    let replaced = [(Peer::Host(host_id(1)), Timestamp(5))].into();
    let revoked = RevokedSet { replaced, ..RevokedSet::default() };
    let covered = [(1, 0), (1, 4), (1, 5), (1, 6), (2, 0)]
        .map(|(host, at)| revoked.covers(&certificate(host, at)));
    assert_eq!(covered, [true, true, false, false, false]);
}

#[test]
fn a_certificate_without_an_enrolment_counts_from_its_issue() {
    let cluster = Cluster::new();
    let unnamed = cluster.member(1).info().clone();
    let is_covered = |minutes: u64| {
        let replaced = [(unnamed.peer, unnamed.not_before + Millis(minutes * 60_000))].into();
        RevokedSet { replaced, ..RevokedSet::default() }.covers(&unnamed)
    };
    assert_eq!([10, 11].map(is_covered), [false, true]);
}

#[tokio::test]
async fn revocation_does_not_affect_other_peers() {
    let pair = SessionPair::new().await;
    pair.member_endpoint.set_revoked(peers(Peer::Host(host_id(2))));
    pair.member_endpoint.set_revoked(peers(Peer::Host(host_id(3))));
    let answered = async {
        pair.member
            .accept_call()
            .await
            .unwrap()
            .respond(&novacron_protocol::wire::call::CallResponse::Done)
            .await
    };
    let request = any_request();
    let asked = pair.host.call(novacron_protocol::wire::TrafficClass::Command, &request);
    let (asked, answered) = soon(async { tokio::join!(asked, answered) }).await;
    assert!(asked.is_ok() && answered.is_ok());
}

#[tokio::test]
async fn a_revoked_member_is_not_dialled() {
    let cluster = Cluster::new();
    let (dialler, other) = (endpoint(cluster.member(1)), endpoint(cluster.member(2)));
    dialler.set_revoked(peers(Peer::Member(novacron_protocol::MemberId(2))));
    let refused = soon(dialler.connect(other.local_addr(), member(2))).await.unwrap_err();
    assert!(matches!(refused, ConnectError::Untrusted { .. }), "{refused}");
}
