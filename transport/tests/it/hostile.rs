//! A peer that violates the protocol is disconnected with a reason, without affecting other peers.

use novacron_protocol::encoding::codec;
use novacron_protocol::limits::{FRAME_BYTES_MAX, HELLO_BYTES_MAX};
use novacron_protocol::wire::hello::CertificateUpdate;
use novacron_transport::{CloseReason, Endpoint, SessionError};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use crate::cluster::{Cluster, SessionPair, accept_session, any_request, endpoint, soon};
use crate::raw::{self, frame};

struct HostileSetup {
    cluster: Cluster,
    server: Endpoint,
    client: raw::RawClient,
}

impl HostileSetup {
    fn new() -> Self {
        let cluster = Cluster::new();
        let server = endpoint(cluster.member(1));
        let client = raw::RawClient::of(&cluster);
        Self { cluster, server, client }
    }

    /// Checks that a well-behaved peer can still connect.
    async fn others_are_served(self) {
        soon(SessionPair::between(endpoint(self.cluster.host(1)), self.server)).await;
    }
}

fn oversize(max: usize) -> Vec<u8> {
    u32::try_from(max + 1).unwrap().to_le_bytes().to_vec()
}

fn after(header: u8, bytes: &[u8]) -> Vec<u8> {
    [&[header], bytes].concat()
}

fn assert_violation(reason: &CloseReason, expected: &str) {
    assert!(
        matches!(reason, CloseReason::Violation(text) if text.contains(expected)),
        "{reason:?} does not contain {expected:?}"
    );
}

#[tokio::test]
async fn bad_hellos_are_refused_with_a_reason() {
    let harness = HostileSetup::new();
    let addr = harness.server.local_addr();
    for (bytes, expected) in [
        (oversize(HELLO_BYTES_MAX), "exceeds the limit"),
        (vec![0xff; 64], "exceeds the limit"),
        (frame(b"hello")[..6].to_vec(), "inside a frame"),
        (Vec::new(), "inside a frame"),
        (frame(b"no hello"), "malformed"),
    ] {
        let connection = soon(harness.client.begin_with(addr, &bytes)).await;
        assert_violation(&soon(raw::close_reason(&connection)).await, expected);
    }
    harness.others_are_served().await;
}

#[tokio::test]
async fn bad_join_requests_are_refused_with_a_reason() {
    let harness = HostileSetup::new();
    let joiner = raw::RawClient::joiner();
    for (bytes, expected) in [
        (oversize(HELLO_BYTES_MAX), "exceeds the limit"),
        (frame(b"let me in")[..7].to_vec(), "inside a frame"),
        (frame(b"let me in"), "malformed"),
    ] {
        let connection = soon(joiner.begin_with(harness.server.local_addr(), &bytes)).await;
        assert_violation(&soon(raw::close_reason(&connection)).await, expected);
    }
    harness.others_are_served().await;
}

#[tokio::test]
async fn random_first_bytes_never_take_the_member_down() {
    let harness = HostileSetup::new();
    let joiner = raw::RawClient::joiner();
    let mut runner = TestRunner::deterministic();
    let bytes = prop::collection::vec(any::<u8>(), 0..200);
    for _ in 0..40 {
        let bytes = bytes.new_tree(&mut runner).unwrap().current();
        for client in [&harness.client, &joiner] {
            for bytes in [bytes.clone(), frame(&bytes)] {
                let connection = soon(client.begin_with(harness.server.local_addr(), &bytes)).await;
                let reason = soon(raw::close_reason(&connection)).await;
                // Accept `WrongCluster` too, because random bytes may happen to decode as a session
                // handshake message with an unknown cluster ID.
                assert!(matches!(reason, CloseReason::Violation(_) | CloseReason::WrongCluster));
            }
        }
    }
    harness.others_are_served().await;
}

#[tokio::test]
async fn bad_one_way_streams_end_the_session_with_a_reason() {
    let harness = HostileSetup::new();
    let forged = CertificateUpdate {
        certificate: harness.cluster.host(9).certificate().to_vec(),
        signature: vec![0; 70],
    };
    let foreign = CertificateUpdate {
        certificate: harness.cluster.host(8).certificate().to_vec(),
        signature: vec![0; 70],
    };
    for (bytes, expected) in [
        (after(0x00, &oversize(FRAME_BYTES_MAX)), "lease: a frame of"),
        (after(0x06, &frame(b"cut")[..5]), "bulk: a stream ended inside a frame"),
        (vec![0x07], "unknown kind 0x07"),
        (vec![0x81], "unknown kind 0x81"),
        (after(0x40, &frame(b"?")), "certificate update: malformed"),
        (after(0x40, &oversize(HELLO_BYTES_MAX)), "certificate update: a frame of"),
        (after(0x40, &frame(&codec::encode(&forged).unwrap())), "invalid signature"),
        (after(0x40, &frame(&codec::encode(&foreign).unwrap())), "for another peer"),
    ] {
        let connection = soon(harness.client.connect_with_hello(harness.server.local_addr())).await;
        let session = accept_session(&harness.server).await;
        soon(raw::send_uni(&connection, &bytes)).await;
        assert_violation(&soon(raw::close_reason(&connection)).await, expected);
        assert!(matches!(soon(session.recv()).await, Err(SessionError::Closed(_))));
    }
    harness.others_are_served().await;
}

#[tokio::test]
async fn a_class_has_one_stream() {
    let harness = HostileSetup::new();
    let connection = soon(harness.client.connect_with_hello(harness.server.local_addr())).await;
    let session = accept_session(&harness.server).await;
    soon(raw::send_uni(&connection, &after(0x01, &frame(b"one")))).await;
    assert_eq!(soon(session.recv()).await.unwrap().1, &b"one"[..]);
    soon(raw::send_uni(&connection, &after(0x01, &frame(b"two")))).await;
    assert_violation(&soon(raw::close_reason(&connection)).await, "a second command stream");
}

#[tokio::test]
async fn bad_calls_end_the_session_with_a_reason() {
    let harness = HostileSetup::new();
    let request = codec::encode(&any_request()).unwrap();
    for (bytes, expected) in [
        (vec![0x01], "unknown kind 0x01"),
        (vec![0xff], "unknown kind 0xff"),
        (vec![0x81], "inside a frame"),
        (after(0x81, &frame(&request)[..4]), "inside a frame"),
        (after(0x81, &frame(&[0xee; 9])), "malformed CallRequest"),
        (after(0x81, &frame(&[&request[..], b"more"].concat())), "trailing bytes"),
        (after(0x81, &oversize(FRAME_BYTES_MAX)), "exceeds the limit"),
    ] {
        let connection = soon(harness.client.connect_with_hello(harness.server.local_addr())).await;
        let session = accept_session(&harness.server).await;
        soon(raw::send_bi(&connection, &bytes)).await;
        assert_violation(&soon(raw::close_reason(&connection)).await, expected);
        assert!(matches!(soon(session.accept_call()).await, Err(SessionError::Closed(_))));
    }
    harness.others_are_served().await;
}

#[tokio::test]
async fn stream_reset_mid_frame_is_not_a_violation() {
    let harness = HostileSetup::new();
    let connection = soon(harness.client.connect_with_hello(harness.server.local_addr())).await;
    let session = accept_session(&harness.server).await;
    let (mut send, _recv) = connection.open_bi().await.unwrap();
    send.write_all(&after(0x81, &[9, 0])).await.unwrap();
    send.reset(1_u32.into()).unwrap();
    let request = codec::encode(&any_request()).unwrap();
    let (mut send, _recv) = connection.open_bi().await.unwrap();
    send.write_all(&after(0x81, &frame(&request))).await.unwrap();
    assert_eq!(soon(session.accept_call()).await.unwrap().request(), &any_request());
    assert_eq!(session.ended(), None);
}

#[tokio::test]
async fn unauthenticated_client_is_limited_to_one_stream() {
    let harness = HostileSetup::new();
    let connection =
        soon(raw::RawClient::joiner().connect(harness.server.local_addr())).await.unwrap();
    let (mut send, _recv) = connection.open_bi().await.unwrap();
    let mut second = Box::pin(connection.open_bi());
    let mut one_way = Box::pin(connection.open_uni());
    send.write_all(&oversize(HELLO_BYTES_MAX)).await.unwrap();
    tokio::select! {
        reason = soon(raw::close_reason(&connection)) => assert_violation(&reason, "exceeds"),
        Ok(_) = &mut one_way => panic!("an unauthenticated client opened a unidirectional stream"),
        Ok(_) = &mut second => panic!("an unauthenticated client opened a second stream"),
    }
}
