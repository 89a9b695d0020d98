//! Joining a cluster with a token.

use novacron_protocol::TokenId;
use novacron_protocol::identity::secret::Secret;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::join::{
    AdmissionRequest, HostWelcome, JoinRejection, JoinRequest, JoinResponse,
};
use novacron_protocol::wire::join_token::{JoinRole, JoinToken};
use novacron_transport::join::join_any;
use novacron_transport::{Endpoint, IncomingPeer, JoinError, JoinExchange, KeyRequest};

use crate::cluster::{Cluster, DAY, SessionPair, admitted, endpoint, host_id, soon};

fn token(cluster: &Cluster, members: &[&Endpoint]) -> JoinToken {
    let id: TokenId = "00000000-0000-7000-8000-00000000aaaa".parse().unwrap();
    JoinToken {
        cluster: cluster.authority.cluster(),
        role: JoinRole::Host,
        id,
        secret: Secret([7; 32]),
        ca_fingerprint: cluster.authority.fingerprint(),
        members: members.iter().map(|member| member.local_addr().into()).collect(),
    }
}

fn request(token: &JoinToken, key: &KeyRequest) -> JoinRequest {
    JoinRequest {
        token: token.id,
        secret: token.secret,
        role: token.role,
        csr: key.csr().to_vec(),
        name: "edge-1".parse().unwrap(),
        member: None,
    }
}

async fn accept_join(endpoint: &Endpoint) -> JoinExchange {
    match admitted(endpoint).await {
        IncomingPeer::Join(exchange) => exchange,
        other => panic!("expected a join, not {other:?}"),
    }
}

fn welcome(cluster: &Cluster, csr: &[u8]) -> HostWelcome {
    HostWelcome {
        cluster: cluster.authority.cluster(),
        host: host_id(1),
        certificate: cluster.authority.sign_host(csr, host_id(1), DAY).unwrap(),
        trust: cluster.authority.trust().clone(),
        members: Vec::new(),
    }
}

#[tokio::test]
async fn joined_host_can_open_a_session() {
    let cluster = Cluster::new();
    let member = endpoint(cluster.member(1));
    let token = token(&cluster, &[&member]);
    let key = KeyRequest::generate().unwrap();
    let request = request(&token, &key);
    let (response, ()) = soon(async {
        tokio::join!(join_any(&token, &request), async {
            let exchange = accept_join(&member).await;
            assert_eq!(exchange.request(), &AdmissionRequest::Join(request.clone()));
            let welcome = welcome(&cluster, &request.csr);
            exchange.respond(&JoinResponse::Host(welcome)).await.unwrap();
        })
    })
    .await;
    let Ok(JoinResponse::Host(welcome)) = response else { panic!("{response:?}") };
    let identity = key.into_identity_with(&welcome.certificate, welcome.trust).unwrap();
    assert_eq!(identity.peer(), Peer::Host(host_id(1)));
    SessionPair::between(endpoint(identity), member).await;
}

#[tokio::test]
async fn join_rejection_is_returned_as_response() {
    let cluster = Cluster::new();
    let member = endpoint(cluster.member(1));
    let token = token(&cluster, &[&member]);
    let request = request(&token, &KeyRequest::generate().unwrap());
    let rejection = JoinResponse::Rejected(JoinRejection::Expired);
    let (response, ()) = soon(async {
        tokio::join!(join_any(&token, &request), async {
            accept_join(&member).await.respond(&rejection).await.unwrap();
        })
    })
    .await;
    assert_eq!(response, Ok(rejection));
}

#[tokio::test]
async fn secret_is_not_sent_to_server_with_wrong_ca() {
    let ours = Cluster::numbered(1);
    for impostor in [Cluster::numbered(1), Cluster::numbered(2)] {
        let server = endpoint(impostor.member(1));
        let token = token(&ours, &[&server]);
        let request = request(&token, &KeyRequest::generate().unwrap());
        let refused = soon(join_any(&token, &request)).await.unwrap_err();
        assert!(matches!(&refused, JoinError::WrongCluster { .. }), "{refused}");
        // Check that the server with the wrong CA received no join request: the first connection
        // that it accepts must be this ordinary session.
        let pair = SessionPair::between(endpoint(impostor.host(1)), server).await;
        assert_eq!(pair.member.peer(), Peer::Host(host_id(1)));
    }
}

#[tokio::test]
async fn host_cannot_pose_as_member_to_joining_node() {
    let cluster = Cluster::new();
    let server = endpoint(cluster.host(3));
    let token = token(&cluster, &[&server]);
    let request = request(&token, &KeyRequest::generate().unwrap());
    let refused = soon(join_any(&token, &request)).await.unwrap_err();
    assert!(refused.to_string().contains("expected a member"), "{refused}");
}

#[tokio::test]
async fn response_for_another_cluster_is_rejected() {
    let (cluster, other) = (Cluster::numbered(1), Cluster::numbered(2));
    let member = endpoint(cluster.member(1));
    let token = token(&cluster, &[&member]);
    let request = request(&token, &KeyRequest::generate().unwrap());
    let (response, ()) = soon(async {
        tokio::join!(join_any(&token, &request), async {
            let exchange = accept_join(&member).await;
            let welcome = welcome(&other, &request.csr);
            let _ = exchange.respond(&JoinResponse::Host(welcome)).await;
        })
    })
    .await;
    assert!(matches!(response, Err(JoinError::Violation { .. })), "{response:?}");
}

#[tokio::test]
async fn join_tries_next_member_when_one_is_busy_or_down() {
    let cluster = Cluster::new();
    let (gone, busy, free) =
        (endpoint(cluster.member(1)), endpoint(cluster.member(2)), endpoint(cluster.member(3)));
    let token = token(&cluster, &[&gone, &busy, &free]);
    let request = request(&token, &KeyRequest::generate().unwrap());
    let (response, ()) = soon(async {
        tokio::join!(join_any(&token, &request), async {
            drop(accept_join(&gone).await);
            let unavailable =
                JoinResponse::Rejected(JoinRejection::Unavailable("no leader".into()));
            accept_join(&busy).await.respond(&unavailable).await.unwrap();
            let used_up = JoinResponse::Rejected(JoinRejection::UsedUp);
            accept_join(&free).await.respond(&used_up).await.unwrap();
        })
    })
    .await;
    assert_eq!(response, Ok(JoinResponse::Rejected(JoinRejection::UsedUp)));
}
