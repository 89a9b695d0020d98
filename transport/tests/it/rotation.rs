//! Sessions, re-enrolment and desired-state signatures across CA rotations.

use novacron_protocol::identity::pki::{AUTHORITIES_MAX, CaPhase};
use novacron_protocol::wire::join::{AdmissionRequest, HostWelcome, JoinResponse};
use novacron_protocol::{DialAddress, MemberId};
use novacron_transport::renew::{reenrol, renew};
use novacron_transport::{
    CloseReason, ClusterAuthority, ConnectError, Identity, IdentityStore, IncomingPeer, Peer,
    SessionError,
};

use crate::cluster::{Cluster, DAY, SessionPair, admitted, endpoint, host_id, member, soon, until};

/// Returns the CA that has replaced `old` in a finished rotation.
pub(crate) fn successor(old: &ClusterAuthority) -> ClusterAuthority {
    let (next, key) = old.successor().unwrap();
    let trust = old.trust().clone().rotating_to(next).in_phase(CaPhase::Stable);
    ClusterAuthority::from_parts(trust, &key).unwrap()
}

pub(crate) async fn reissue(store: &IdentityStore, ca: &ClusterAuthority) {
    assert!(store.needs_reissue());
    let sign = |csr: Vec<u8>| {
        let signed = match store.current().peer() {
            Peer::Host(id) => ca.sign_host(&csr, id, DAY / 2),
            Peer::Member(id) => ca.sign_member(&csr, id, &[], DAY / 2),
        };
        std::future::ready(Ok(signed.unwrap()))
    };
    renew(store, sign).await.unwrap();
    assert!(!store.needs_reissue());
}

#[tokio::test]
async fn retirement_closes_only_the_sessions_with_old_certificates() {
    let cluster = Cluster::new();
    let (new, server) = (successor(&cluster.authority), endpoint(cluster.member(1)));
    let renewed = SessionPair::between(endpoint(cluster.host(1)), server.clone()).await;
    let stale = SessionPair::between(endpoint(cluster.host(2)), server.clone()).await;
    for node in [&server, &renewed.host_endpoint, &stale.host_endpoint] {
        node.identity().set_trust(&new.trust().clone().in_phase(CaPhase::Reissue)).unwrap();
    }
    for (node, remote) in [(&server, &renewed.host), (&renewed.host_endpoint, &renewed.member)] {
        reissue(node.identity(), &new).await;
        until(|| remote.certificate().serial == node.identity().current().serial()).await;
    }
    for node in [&renewed.host_endpoint, &server] {
        node.identity().set_trust(new.trust()).unwrap();
    }
    assert_eq!(soon(stale.host.closed()).await, SessionError::Closed(CloseReason::RetiredCa));
    assert_eq!((renewed.host.ended(), renewed.member.ended()), (None, None));

    let old_member = endpoint(cluster.member(1));
    let refused = renewed.host_endpoint.connect(old_member.local_addr(), member(1)).await;
    assert!(matches!(refused, Err(ConnectError::Untrusted { .. })), "{refused:?}");
}

#[tokio::test]
async fn host_that_missed_five_rotations_is_refused_and_reenrols() {
    let cluster = Cluster::new();
    let (host, server) = (endpoint(cluster.host(1)), endpoint(cluster.member(1)));
    let ca = (1..AUTHORITIES_MAX).fold(cluster.authority, |old, _| successor(&old));
    server.identity().set_trust(ca.trust()).unwrap();
    reissue(server.identity(), &ca).await;

    let refused = host.connect(server.local_addr(), member(1)).await;
    assert!(matches!(refused, Err(ConnectError::NotAccepted { .. })), "{refused:?}");
    assert!(host.identity().needs_reissue());

    let members = [DialAddress::from(server.local_addr())];
    let request = Box::pin(renew(host.identity(), |csr| reenrol(host.identity(), &members, csr)));
    let respond = Box::pin(async {
        let IncomingPeer::Join(exchange) = admitted(&server).await else { panic!() };
        let AdmissionRequest::Reenrol(request) = exchange.request() else { panic!() };
        assert_eq!(ca.authenticate(request).unwrap().1, 1);
        let welcome = HostWelcome {
            cluster: ca.cluster(),
            host: host_id(1),
            certificate: ca.sign_host(&request.csr, host_id(1), DAY).unwrap(),
            trust: ca.trust().clone(),
            members: Vec::new(),
        };
        let _ = exchange.respond(&JoinResponse::Host(welcome)).await;
    });
    let (renewed, ()) = tokio::join!(request, respond);
    assert_eq!(renewed.unwrap().trust_status(), ca.trust().target_status());
    let pair = SessionPair::between(host.clone(), server.clone()).await;
    assert_eq!(pair.host.peer(), Peer::Member(MemberId(1)));
}

#[test]
fn bundle_is_reported_once_saved_and_never_rolled_back() {
    let (cluster, dir) = (Cluster::new(), tempfile::tempdir().unwrap());
    let (store, new) = (IdentityStore::new(cluster.host(1)), successor(&cluster.authority));
    store.set_trust(successor(&Cluster::new().authority).trust()).unwrap_err();
    store.set_trust(new.trust()).unwrap();
    store.set_trust(cluster.authority.trust()).unwrap();
    assert_eq!(store.saved_status().epoch.generation, 1);
    store.save(dir.path()).unwrap();
    assert_eq!(store.saved_status().epoch.generation, 2);
    assert_eq!(Identity::load(dir.path()).unwrap().trust(), new.trust());
}

#[test]
fn signature_is_bound_to_the_message_and_the_ca() {
    let cluster = Cluster::new();
    let (host, signature) = (cluster.host(1), cluster.authority.sign_message(b"web1").unwrap());
    assert!(host.verify_message(b"web1", &signature));
    assert!(!host.verify_message(b"web2", &signature));
    assert!(!host.verify_message(b"web1", b""));
    assert!(!Cluster::new().host(1).verify_stored_message(b"web1", &signature));
}

#[test]
fn retired_ca_vouches_only_for_stored_messages() {
    let (cluster, dir) = (Cluster::new(), tempfile::tempdir().unwrap());
    let signature = cluster.authority.sign_message(b"web1").unwrap();
    let store = IdentityStore::new(cluster.host(1));
    store.set_trust(successor(&cluster.authority).trust()).unwrap();
    let mut rejoined = Cluster::new().host(1);
    rejoined.inherit(&store.current());
    rejoined.save(dir.path()).unwrap();
    for host in [&*store.current(), &Identity::load(dir.path()).unwrap()] {
        assert!(!host.verify_message(b"web1", &signature));
        assert!(host.verify_stored_message(b"web1", &signature));
    }
}
