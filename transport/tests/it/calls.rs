//! Remote calls and their bodies.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::{Bitrate, ByteCount, Digest};
use novacron_transport::{Session, SessionError};
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};

use crate::cluster::{SessionPair, any_request, soon};

const CLASS: TrafficClass = TrafficClass::Command;

fn pattern(len: usize) -> Bytes {
    (0..len).map(|at| u8::try_from(at % 251).unwrap()).collect()
}

/// Responds to the next call on `session` with `response` and `body`.
fn respond_once(session: &Session, response: CallResponse, body: Bytes) {
    let session = session.clone();
    tokio::spawn(async move {
        let call = session.accept_call().await.unwrap();
        call.respond_with_bytes(&response, body).await.unwrap();
    });
}

#[tokio::test]
async fn both_sides_can_call() {
    let pair = SessionPair::new().await;
    for (caller, callee) in [(&pair.host, &pair.member), (&pair.member, &pair.host)] {
        let (asked, reply) = (any_request(), CallResponse::Console(vec![7]));
        let responded = async {
            let call = callee.accept_call().await.unwrap();
            assert_eq!((call.class(), call.request()), (CLASS, &any_request()));
            call.respond(&reply).await.unwrap();
        };
        let (response, ()) =
            soon(async { tokio::join!(caller.call(CLASS, &asked), responded) }).await;
        let (response, mut body) = response.unwrap();
        assert_eq!(response, reply);
        assert_eq!(body.chunk().await.unwrap(), None);
    }
}

#[tokio::test]
async fn concurrent_calls_get_their_own_responses() {
    let pair = SessionPair::new().await;
    let server = pair.member.clone();
    tokio::spawn(async move {
        while let Ok(call) = server.accept_call().await {
            tokio::spawn(async move {
                let CallRequest::DeltaBlob { signature, .. } = call.request().clone() else {
                    panic!()
                };
                call.respond(&CallResponse::Console(signature)).await.unwrap();
            });
        }
    });
    let calls: Vec<_> = (0..600_u32)
        .map(|number| {
            let host = pair.host.clone();
            tokio::spawn(async move {
                let signature = number.to_le_bytes().to_vec();
                let digest = Digest::of(&signature);
                let request = CallRequest::DeltaBlob { digest, signature: signature.clone() };
                let (response, _) = host.call(CLASS, &request).await.unwrap();
                assert_eq!(response, CallResponse::Console(signature));
            })
        })
        .collect();
    for call in calls {
        soon(call).await.unwrap();
    }
}

#[tokio::test]
async fn bandwidth_cap_limits_transfer_rate() {
    let pair = SessionPair::new().await;
    let cap = Bitrate::mbit(8);
    pair.member.set_rate_max(Some(cap));
    assert_eq!(pair.member.stats().rate_max, Some(cap));
    let content = pattern(1 << 20);
    respond_once(&pair.member, CallResponse::Done, content.clone());
    let started = Instant::now();
    let (_, mut body) = soon(pair.host.call(TrafficClass::Bulk, &any_request())).await.unwrap();
    assert_eq!(soon(body.read_to_end(content.len())).await.unwrap(), content);
    assert!(started.elapsed() >= ByteCount(content.len() as u64) / cap, "{:?}", started.elapsed());
}

#[tokio::test]
async fn response_body_arrives_intact() {
    let pair = SessionPair::new().await;
    let blob = pattern(9_000_001);
    let stored_len = blob.len() as u64;
    respond_once(&pair.member, CallResponse::Blob { stored_len }, blob.clone());
    let request = CallRequest::Blob { digest: Digest::of(&blob) };
    let (response, mut body) = soon(pair.host.call(TrafficClass::Bulk, &request)).await.unwrap();
    assert_eq!(response, CallResponse::Blob { stored_len });
    assert!(soon(body.read_exactly(blob.len())).await.unwrap() == blob);
}

#[tokio::test]
async fn request_body_arrives_intact() {
    let pair = SessionPair::new().await;
    let snapshot = pattern(3_000_000);
    let server = pair.member.clone();
    let taken = tokio::spawn(async move {
        let mut call = server.accept_call().await.unwrap();
        let mut all = Vec::new();
        call.body().read_to_end(usize::MAX).await.map(|bytes| all.extend(bytes)).unwrap();
        call.respond(&CallResponse::Done).await.unwrap();
        all
    });
    let request = any_request();
    let deadline = Duration::from_secs(20);
    let asked = pair.host.call_with_body(TrafficClass::Bulk, &request, &snapshot[..], deadline);
    assert_eq!(soon(asked).await.unwrap().0, CallResponse::Done);
    assert!(soon(taken).await.unwrap() == snapshot);
}

#[tokio::test]
async fn response_may_precede_end_of_request_body() {
    let pair = SessionPair::new().await;
    let rejection = CallResponse::Rejected(CallRejection::NotLeader { leader: None });
    let (server, reply) = (pair.member.clone(), rejection.clone());
    tokio::spawn(async move { server.accept_call().await.unwrap().respond(&reply).await });
    let request = any_request();
    let endless = tokio::io::repeat(1).take(64 << 20);
    let asked =
        pair.host.call_with_body(TrafficClass::Bulk, &request, endless, Duration::from_secs(20));
    assert_eq!(soon(asked).await.unwrap().0, rejection);
}

#[tokio::test]
async fn dropped_call_reports_no_response() {
    let pair = SessionPair::new().await;
    let server = pair.member.clone();
    tokio::spawn(async move { drop(server.accept_call().await.unwrap()) });
    let error = soon(pair.host.call(CLASS, &any_request())).await.unwrap_err();
    assert_eq!(error, SessionError::NoResponse);
    assert_eq!(pair.host.ended(), None);
}

#[tokio::test]
async fn timed_out_call_is_cancelled_on_both_sides() {
    let pair = SessionPair::new().await;
    let deadline = Duration::from_millis(100);
    let error = soon(pair.host.call_within(CLASS, &any_request(), deadline)).await;
    assert_eq!(error.unwrap_err(), SessionError::Timeout(deadline));
    let call = soon(pair.member.accept_call()).await.unwrap();
    soon(call.abandoned()).await;
    assert_eq!((pair.host.ended(), pair.member.ended()), (None, None));
}

#[tokio::test]
async fn cancelled_calls_release_their_streams() {
    let pair = SessionPair::new().await;
    let server = pair.member.clone();
    tokio::spawn(async move {
        while let Ok(call) = server.accept_call().await {
            tokio::spawn(async move {
                // Act like a stalled leader, which responds after the caller has timed out.
                if call.request() == &any_request() {
                    call.abandoned().await;
                }
                call.respond_with_bytes(&CallResponse::Done, Bytes::from_static(b"late")).await
            });
        }
    });
    // Make more calls than a session may have open at once.
    let calls: Vec<_> = (0..300)
        .map(|_| {
            let host = pair.host.clone();
            let within = Duration::from_millis(200);
            tokio::spawn(async move { host.call_within(CLASS, &any_request(), within).await })
        })
        .collect();
    for call in calls {
        assert!(matches!(soon(call).await.unwrap(), Err(SessionError::Timeout(_))));
    }
    let request = CallRequest::Propose { commands: vec![] };
    assert_eq!(soon(pair.host.call(CLASS, &request)).await.unwrap().0, CallResponse::Done);
}

/// A reader that yields this many bytes and then fails.
struct FailingReader(usize);

impl AsyncRead for FailingReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.0 == 0 {
            return Poll::Ready(Err(io::Error::other("the disk is gone")));
        }
        let len = self.0.min(buffer.remaining());
        self.0 -= len;
        buffer.put_slice(&vec![0; len]);
        Poll::Ready(Ok(()))
    }
}

#[tokio::test]
async fn truncated_body_is_an_error() {
    let pair = SessionPair::new().await;
    let server = pair.member.clone();
    let served = tokio::spawn(async move {
        let call = server.accept_call().await.unwrap();
        call.respond_with_body(&CallResponse::Done, FailingReader(100_000)).await.unwrap_err()
    });
    // The server resets the stream when reading the body fails. The reset may arrive before the
    // response, so either the call or the body read fails.
    let error = match soon(pair.host.call(TrafficClass::Bulk, &any_request())).await {
        Ok((_, mut body)) => soon(body.read_to_end(1 << 20)).await.unwrap_err(),
        Err(error) => error,
    };
    assert!(matches!(error, SessionError::BadBody(_) | SessionError::NoResponse), "{error}");
    assert!(soon(served).await.unwrap().to_string().contains("the disk is gone"));
    assert_eq!(pair.host.ended(), None);
}

#[tokio::test]
async fn lengths_of_bodies_are_checked() {
    let pair = SessionPair::new().await;
    for (len, exactly, expected) in [(1000, 999, "longer than 999"), (1000, 1001, "1000 of 1001")] {
        respond_once(&pair.member, CallResponse::Done, pattern(len));
        let (_, mut body) = soon(pair.host.call(TrafficClass::Bulk, &any_request())).await.unwrap();
        let error = soon(body.read_exactly(exactly)).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[tokio::test]
async fn dropping_body_stops_its_sender() {
    let pair = SessionPair::new().await;
    let server = pair.member.clone();
    let served = tokio::spawn(async move {
        let call = server.accept_call().await.unwrap();
        call.respond_with_body(&CallResponse::Done, tokio::io::repeat(0)).await
    });
    let (_, body) = soon(pair.host.call(TrafficClass::Bulk, &any_request())).await.unwrap();
    drop(body);
    assert_eq!(soon(served).await.unwrap(), Ok(()));
}

mod long {
    use super::*;

    #[tokio::test]
    async fn body_at_the_minimal_rate_outlasts_the_stall_timeout() {
        let pair = SessionPair::new().await;
        pair.host.set_rate_max(Some(novacron_protocol::limits::CAP_MIN));
        let (request, sent) = (any_request(), pattern(3_000_000));
        let receive = async {
            let mut call = pair.member.accept_call().await.unwrap();
            let received = call.body().read_to_end(usize::MAX).await.unwrap();
            call.respond(&CallResponse::Done).await.unwrap();
            assert!(received == sent);
        };
        let release = async {
            // The sender's queue is full for longer than its timeout of 60 s.
            tokio::time::sleep(Duration::from_secs(70)).await;
            pair.host.set_rate_max(None);
        };
        let deadline = Duration::from_secs(300);
        let call = pair.host.call_with_body(TrafficClass::Bulk, &request, &sent[..], deadline);
        let (response, (), ()) = tokio::join!(call, receive, release);
        assert_eq!(response.unwrap().0, CallResponse::Done);
    }
}
