//! Tests that [`Links`] reconnects to members and follows membership changes.

use std::sync::Arc;

use novacron_protocol::MemberId;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::agent::ReconnectWindow;
use novacron_protocol::wire::call::CallResponse;
use novacron_transport::{
    CloseReason, Endpoint, EndpointOptions, IdentityStore, LinkEvent, Links, ReconnectPacing,
    Session, SessionError,
};
use tokio::sync::mpsc::Receiver;
use tokio::task::JoinSet;

use crate::cluster::{Cluster, accept_session, any_request, endpoint, endpoint_of, soon, until};
use crate::raw::RawClient;

/// Waits for the next session to come up, skipping failed attempts.
async fn up(events: &mut Receiver<LinkEvent>) -> (MemberId, Session) {
    soon(async {
        loop {
            match events.recv().await.expect("the links are running") {
                LinkEvent::Up(member, session) => return (member, session),
                LinkEvent::Failed(..) => {}
                LinkEvent::Down(member, reason) => panic!("{member} is down: {reason}"),
            }
        }
    })
    .await
}

async fn down(events: &mut Receiver<LinkEvent>) -> (MemberId, SessionError) {
    match soon(events.recv()).await {
        Some(LinkEvent::Down(member, reason)) => (member, reason),
        other => panic!("expected a link down, not {other:?}"),
    }
}

#[tokio::test]
async fn every_member_of_the_set_gets_a_session() {
    let cluster = Cluster::new();
    let members: Vec<_> = (1..=3).map(|number| endpoint(cluster.member(number))).collect();
    let (links, mut events) = Links::new(endpoint(cluster.host(1)));
    let set: Vec<_> =
        (1..).map(MemberId).zip(members.iter().map(|it| it.local_addr().into())).collect();
    links.set_members(&set);
    let mut seen = Vec::new();
    for _ in &members {
        seen.push(up(&mut events).await.0);
    }
    seen.sort();
    assert_eq!(seen, [MemberId(1), MemberId(2), MemberId(3)]);
    assert_eq!(links.sessions().len(), 3);

    links.set_members(&set[1..]);
    assert_eq!(down(&mut events).await, (MemberId(1), SessionError::Closed(CloseReason::Finished)));
    assert!(links.session(MemberId(1)).is_none());
    assert_eq!(links.sessions().len(), 2);

    links.set_members(&set);
    assert_eq!(up(&mut events).await.0, MemberId(1));
}

#[test]
fn only_hosts_without_a_lease_send_fewer_heartbeats_in_a_large_fleet() {
    for (hosts, holds_lease, seconds, expected) in
        [(3, false, 1, 3), (3, false, 2, 1), (5_000, false, 1, 5), (5_000, true, 1, 3)]
    {
        let window = ReconnectWindow::for_fleet(hosts);
        let pacing = ReconnectPacing { window, holds_lease, ..ReconnectPacing::default() };
        let interval = std::time::Duration::from_secs(seconds);
        assert_eq!(pacing.intervals_per_heartbeat(interval), expected);
    }
}

#[tokio::test]
async fn link_reconnects_after_member_restarts() {
    let cluster = Cluster::new();
    let store = IdentityStore::new(cluster.member(1));
    let first = endpoint_of(&store, EndpointOptions::default());
    let addr = first.local_addr();
    let (links, mut events) = Links::new(endpoint(cluster.host(1)));
    links.set_members(&[(MemberId(1), addr.into())]);
    let session = up(&mut events).await.1;
    let accepted = accept_session(&first).await;

    soon(first.close(CloseReason::ShuttingDown)).await;
    drop((first, accepted));
    let reason = SessionError::Closed(CloseReason::ShuttingDown);
    assert_eq!(down(&mut events).await, (MemberId(1), reason));
    assert!(links.session(MemberId(1)).is_none());

    let second = soon(async {
        // Retry the bind, because the old endpoint releases its UDP port shortly after being
        // dropped.
        loop {
            match Endpoint::bind(addr, Arc::clone(&store), EndpointOptions::default()) {
                Ok(endpoint) => return endpoint,
                Err(_) => tokio::time::sleep(std::time::Duration::from_millis(5)).await,
            }
        }
    })
    .await;
    let again = up(&mut events).await.1;
    assert!(again.stable_id() > session.stable_id());
    assert_eq!(accept_session(&second).await.peer(), accept_peer());
    assert_eq!(links.session(MemberId(1)).unwrap().stable_id(), again.stable_id());
}

fn accept_peer() -> novacron_transport::Peer {
    novacron_transport::Peer::Host(crate::cluster::host_id(1))
}

/// Simulates a crash by shutting down the member's runtime, with all its tasks and sockets.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_member_resets_old_session() {
    let cluster = Cluster::new();
    let identity = cluster.member(1);
    let dir = tempfile::tempdir().unwrap();
    identity.save(dir.path()).unwrap();
    let load = || IdentityStore::new(novacron_transport::Identity::load(dir.path()).unwrap());

    let victim =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let first = {
        let _inside = victim.enter();
        Endpoint::bind("127.0.0.1:0".parse().unwrap(), load(), EndpointOptions::default()).unwrap()
    };
    let addr = first.local_addr();
    let (links, mut events) = Links::new(endpoint(cluster.host(1)));
    links.set_members(&[(MemberId(1), addr.into())]);
    up(&mut events).await;
    // Stop the tasks first, so that dropping the endpoint sends no `CONNECTION_CLOSE`.
    let kill = move || victim.shutdown_timeout(std::time::Duration::from_secs(10));
    std::thread::spawn(kill).join().unwrap();
    drop(first);

    let second = soon(async {
        loop {
            match Endpoint::bind(addr, load(), EndpointOptions::default()) {
                Ok(endpoint) => return endpoint,
                Err(_) => tokio::time::sleep(std::time::Duration::from_millis(5)).await,
            }
        }
    })
    .await;
    assert_eq!(down(&mut events).await.1, SessionError::Lost("the peer was restarted".into()));
    up(&mut events).await;
    drop(second);
}

#[tokio::test]
async fn a_member_that_moved_is_dialled_at_its_new_address() {
    let cluster = Cluster::new();
    let (old, new) = (endpoint(cluster.member(1)), endpoint(cluster.member(1)));
    let (links, mut events) = Links::new(endpoint(cluster.host(1)));
    links.set_members(&[(MemberId(1), old.local_addr().into())]);
    up(&mut events).await;
    links.set_members(&[(MemberId(1), new.local_addr().into())]);
    down(&mut events).await;
    assert_eq!(up(&mut events).await.1.remote_addr(), new.local_addr());
}

#[tokio::test]
async fn failed_connection_attempts_are_reported_and_retried() {
    let cluster = Cluster::new();
    let stranger = endpoint(Cluster::numbered(2).member(1));
    let (links, mut events) = Links::new(endpoint(cluster.host(1)));
    links.set_members(&[(MemberId(1), stranger.local_addr().into())]);
    for _ in 0..3 {
        let event = soon(events.recv()).await;
        assert!(matches!(event, Some(LinkEvent::Failed(MemberId(1), _))), "{event:?}");
    }
}

#[tokio::test]
async fn dropping_links_closes_sessions() {
    let cluster = Cluster::new();
    let member = endpoint(cluster.member(1));
    let (links, mut events) = Links::new(endpoint(cluster.host(1)));
    links.set_members(&[(MemberId(1), member.local_addr().into())]);
    up(&mut events).await;
    let accepted = accept_session(&member).await;
    drop(links);
    assert_eq!(soon(accepted.closed()).await, SessionError::Closed(CloseReason::Finished));
}

#[tokio::test]
async fn last_address_is_dialled_when_a_name_does_not_resolve() {
    let cluster = Cluster::new();
    let member = endpoint(cluster.member(1));
    let (links, mut events) = Links::new(endpoint(cluster.host(1)));
    let port = member.local_addr().port();
    links.set_members(&[(MemberId(1), format!("localhost:{port}").parse().unwrap())]);
    up(&mut events).await;
    // Names under `.invalid` never resolve (RFC 6761 section 6.4).
    links.set_members(&[(MemberId(1), format!("m1.invalid:{port}").parse().unwrap())]);
    down(&mut events).await;
    assert_eq!(up(&mut events).await.1.remote_addr(), member.local_addr());
}

/// Handshakes count as recent for one second, so this test needs a machine that does not stall.
mod long {
    use super::*;

    #[tokio::test]
    async fn member_busy_with_handshakes_admits_only_lease_holders() {
        let cluster = Cluster::new();
        let member = endpoint(cluster.member(1));
        let addr = member.local_addr();
        let is_admitted = async |number, holds_lease| {
            let (links, mut events) = Links::new(endpoint(cluster.host(number)));
            let window = ReconnectWindow::for_fleet(5_000);
            links.set_pacing(ReconnectPacing { window, holds_lease, ..ReconnectPacing::default() });
            links.set_members(&[(MemberId(1), addr.into())]);
            matches!(soon(events.recv()).await, Some(LinkEvent::Up(..)))
        };
        assert!(is_admitted(1, false).await);

        // These clients send their first packets before the hosts do, and never send a hello.
        let (client, mut pending) = (Arc::new(RawClient::of(&cluster)), JoinSet::new());
        for _ in 0..40 {
            let client = Arc::clone(&client);
            pending.spawn(async move { client.connect(addr).await });
        }
        assert_eq!(tokio::join!(is_admitted(2, false), is_admitted(3, true)), (false, true));
    }
}

#[tokio::test]
async fn metered_host_keeps_a_follower_for_an_open_channel_and_returns_to_it_on_request() {
    let cluster = Cluster::new();
    let members = [1, 2].map(|number| endpoint(cluster.member(number)));
    let (links, mut events) = Links::new(endpoint(cluster.host(1)));
    links.set_members(&[0, 1].map(|at| (MemberId(at as u64 + 1), members[at].local_addr().into())));
    let (_leader, follower) =
        tokio::join!(accept_session(&members[0]), accept_session(&members[1]));
    until(|| links.sessions().len() == 2).await;
    let (own, request) = (links.session(MemberId(2)).unwrap(), any_request());
    let accept =
        async { follower.accept_call().await.unwrap().open_channel(&CallResponse::Done).await };
    let console = tokio::join!(own.open_channel(TrafficClass::Console, &request), accept);

    links.set_pacing(ReconnectPacing {
        leader: Some(MemberId(1)),
        is_metered: true,
        ..ReconnectPacing::default()
    });
    // This is longer than the interval at which the host checks a spare session.
    tokio::time::sleep(std::time::Duration::from_millis(1_500)).await;
    assert_eq!(own.ended(), None);
    drop(console);
    while !matches!(soon(events.recv()).await, Some(LinkEvent::Down(MemberId(2), _))) {}

    let (is_reached, _follower) =
        tokio::join!(links.reach_followers(), accept_session(&members[1]));
    assert!(is_reached && links.session(MemberId(2)).is_some());
}
