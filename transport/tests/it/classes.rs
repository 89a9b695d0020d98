//! Tests that a stalled traffic class never blocks the messages of another class.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use novacron_protocol::encoding::codec;
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::CallResponse;
use novacron_transport::{CloseReason, Session, SessionError};

use crate::cluster::{SessionPair, any_request, soon, until};

const BULK_BYTES: usize = 256 << 10;

fn decode(frame: &[u8]) -> Vec<u8> {
    codec::decode(frame, FRAME_BYTES_MAX).unwrap()
}

/// Sends bulk messages as fast as possible and counts them.
fn flood(session: &Session) -> Arc<AtomicUsize> {
    let sent = Arc::new(AtomicUsize::new(0));
    let (session, counter) = (session.clone(), Arc::clone(&sent));
    tokio::spawn(async move {
        while session.send(TrafficClass::Bulk, &vec![7_u8; BULK_BYTES]).await.is_ok() {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    });
    sent
}

#[tokio::test]
async fn every_class_delivers_in_order_both_ways() {
    let pair = SessionPair::new().await;
    for (from, to) in [(&pair.host, &pair.member), (&pair.member, &pair.host)] {
        for class in TrafficClass::ALL {
            for number in 0..50_u8 {
                from.send(class, &vec![number]).await.unwrap();
            }
            for number in 0..50_u8 {
                let frame = soon(to.recv_class(class)).await.unwrap();
                assert_eq!(decode(&frame), [number]);
            }
        }
    }
}

#[tokio::test]
async fn a_stalled_bulk_reader_never_blocks_a_command() {
    let pair = SessionPair::new().await;
    let (sent, asked) = (flood(&pair.member), any_request());
    // The host reads no bulk messages, so the sender will eventually block. Wait until it has sent
    // over 4 MiB.
    until(|| sent.load(Ordering::Relaxed) * BULK_BYTES > FRAME_BYTES_MAX).await;
    for number in 0..200_u8 {
        pair.member.send(TrafficClass::Command, &vec![number]).await.unwrap();
        let frame = soon(pair.host.recv_class(TrafficClass::Command)).await.unwrap();
        assert_eq!(decode(&frame), [number]);
        let answered = async {
            let call = pair.host.accept_call().await.unwrap();
            call.respond(&CallResponse::Done).await.unwrap();
        };
        let (answer, ()) =
            soon(async { tokio::join!(pair.member.call(TrafficClass::Command, &asked), answered) })
                .await;
        assert_eq!(answer.unwrap().0, CallResponse::Done);
    }
    let stalled_at = sent.load(Ordering::Relaxed);
    assert!(stalled_at * BULK_BYTES < 56 << 20, "{stalled_at} unread bulk messages were buffered");
    for _ in 0..stalled_at + 10 {
        let frame = soon(pair.host.recv_class(TrafficClass::Bulk)).await.unwrap();
        assert_eq!(decode(&frame).len(), BULK_BYTES);
    }
}

#[tokio::test]
async fn stalled_bodies_never_block_a_command() {
    let pair = SessionPair::new().await;
    // Answer each of the 16 RPCs below with a large body. That is twice the number of bodies that a
    // session sends concurrently.
    let server = pair.member.clone();
    tokio::spawn(async move {
        while let Ok(call) = server.accept_call().await {
            let body = bytes::Bytes::from(vec![1; 3 << 20]);
            tokio::spawn(async move { call.respond_with_bytes(&CallResponse::Done, body).await });
        }
    });
    let mut bodies = Vec::new();
    for _ in 0..16 {
        bodies.push(soon(pair.host.call(TrafficClass::Bulk, &any_request())).await.unwrap().1);
    }
    for number in 0..50_u8 {
        pair.member.send(TrafficClass::Command, &vec![number]).await.unwrap();
        let frame = soon(pair.host.recv_class(TrafficClass::Command)).await.unwrap();
        assert_eq!(decode(&frame), [number]);
    }
    let all = bodies
        .into_iter()
        .map(|mut body| tokio::spawn(async move { body.read_exactly(3 << 20).await.unwrap() }));
    for body in all.collect::<Vec<_>>() {
        assert!(soon(body).await.unwrap().iter().all(|byte| *byte == 1));
    }
}

#[tokio::test]
async fn most_urgent_message_is_delivered_first() {
    let pair = SessionPair::new().await;
    for class in TrafficClass::ALL.into_iter().rev() {
        pair.host.send(class, &class.as_str().as_bytes().to_vec()).await.unwrap();
    }
    // Each class has its own stream, so the arrival order is unspecified.
    let mut arrived = Vec::new();
    soon(async {
        while arrived.len() < TrafficClass::ALL.len() {
            arrived.push(pair.member.recv().await.unwrap().0);
        }
    })
    .await;
    arrived.sort();
    assert_eq!(arrived, TrafficClass::ALL);
    // An urgent message must overtake a backlog of bulk messages.
    let sent = flood(&pair.host);
    until(|| sent.load(Ordering::Relaxed) * BULK_BYTES > FRAME_BYTES_MAX).await;
    pair.host.send(TrafficClass::Lease, &vec![1_u8]).await.unwrap();
    soon(async {
        let mut bulk_before = 0;
        while pair.member.recv().await.unwrap().0 == TrafficClass::Bulk {
            bulk_before += 1;
        }
        // The urgent message must overtake the bulk messages in the sender's queue. Only those that
        // were already sent may arrive before it.
        assert!(bulk_before * BULK_BYTES < FRAME_BYTES_MAX, "{bulk_before} bulk messages first");
    })
    .await;
}

#[tokio::test]
async fn full_queue_is_reported_and_recovers() {
    let pair = SessionPair::new().await;
    let message = vec![0_u8; 1 << 20];
    let mut sent = 0;
    soon(async {
        // Send until 100 consecutive attempts are refused, because the send queue keeps draining
        // until the receiver's buffers are full too.
        let mut refused_in_a_row = 0;
        while refused_in_a_row < 100 {
            match pair.host.try_send(TrafficClass::Telemetry, &message) {
                Ok(()) => (sent, refused_in_a_row) = (sent + 1, 0),
                Err(error) => {
                    assert_eq!(error, SessionError::QueueFull(TrafficClass::Telemetry));
                    refused_in_a_row += 1;
                    tokio::time::sleep(std::time::Duration::from_millis(2)).await;
                }
            }
        }
    })
    .await;
    assert!((4..56).contains(&sent), "{sent} MiB");
    for _ in 0..sent {
        soon(pair.member.recv_class(TrafficClass::Telemetry)).await.unwrap();
    }
    until(|| pair.host.try_send(TrafficClass::Telemetry, &message).is_ok()).await;
}

#[tokio::test]
async fn oversized_message_is_rejected_without_closing_session() {
    let pair = SessionPair::new().await;
    let refused =
        pair.host.send(TrafficClass::Command, &vec![0_u8; FRAME_BYTES_MAX]).await.unwrap_err();
    assert!(matches!(refused, SessionError::TooLong(_)), "{refused}");
    let largest = vec![0_u8; FRAME_BYTES_MAX - 5];
    pair.host.send(TrafficClass::Command, &largest).await.unwrap();
    assert_eq!(
        decode(&soon(pair.member.recv_class(TrafficClass::Command)).await.unwrap()),
        largest
    );
}

#[tokio::test]
async fn messages_received_before_close_are_delivered() {
    let pair = SessionPair::new().await;
    pair.host.send(TrafficClass::Command, &vec![1_u8]).await.unwrap();
    pair.host.send(TrafficClass::Command, &vec![2_u8]).await.unwrap();
    soon(pair.member.recv()).await.unwrap();
    // Complete an RPC round trip before closing, so that the unread message `[2]` has reached the
    // member.
    let member = pair.member.clone();
    tokio::spawn(
        async move { member.accept_call().await.unwrap().respond(&CallResponse::Done).await },
    );
    soon(pair.host.call(TrafficClass::Bulk, &any_request())).await.unwrap();
    pair.host.close(CloseReason::Finished);
    soon(pair.member.closed()).await;
    assert_eq!(decode(&soon(pair.member.recv()).await.unwrap().1), [2]);
    let ended = SessionError::Closed(CloseReason::Finished);
    assert_eq!(soon(pair.member.recv()).await.unwrap_err(), ended);
    assert_eq!(pair.host.send(TrafficClass::Command, &0_u8).await.unwrap_err(), ended);
    assert_eq!(pair.host.try_send(TrafficClass::Command, &0_u8).unwrap_err(), ended);
}
