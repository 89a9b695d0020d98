//! Bidirectional byte channels.

use std::time::Duration;

use bytes::Bytes;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallResponse};
use novacron_protocol::wire::telemetry::TelemetryResponse;
use novacron_transport::telemetry::{PushChannel, PushReceiver};
use novacron_transport::{Channel, ChannelReader, SessionError};
use tokio::time::{sleep, timeout};

use crate::cluster::{SessionPair, any_request, soon};

const CLASS: TrafficClass = TrafficClass::Migration;

async fn open(pair: &SessionPair) -> (Channel, Channel) {
    let agreed = async {
        let call = pair.member.accept_call().await.unwrap();
        assert_eq!(call.class(), CLASS);
        call.open_channel(&CallResponse::Done).await.unwrap()
    };
    let request = any_request();
    let (opened, theirs) =
        soon(async { tokio::join!(pair.host.open_channel(CLASS, &request), agreed) }).await;
    let (response, ours) = opened.unwrap();
    assert_eq!(response, CallResponse::Done);
    (ours, theirs)
}

async fn read_all(reader: &mut ChannelReader) -> usize {
    let mut bytes = 0;
    while let Some(chunk) = soon(reader.chunk()).await.unwrap() {
        bytes += chunk.len();
    }
    bytes
}

#[tokio::test]
async fn each_direction_finishes_independently() {
    let pair = SessionPair::new().await;
    let (ours, theirs) = open(&pair).await;
    let ((mut our_reader, mut our_writer), (mut their_reader, mut their_writer)) =
        (ours.split(), theirs.split());
    let chunk = Bytes::from(vec![7; 100_000]);
    our_writer.write(chunk.clone()).await.unwrap();
    our_writer.finish();
    assert_eq!(read_all(&mut their_reader).await, chunk.len());
    // After we finish writing, the peer can still write to us. It sends 60 MB, which exceeds the
    // stream's flow control window.
    let sent = tokio::spawn(async move {
        for _ in 0..600 {
            their_writer.write(chunk.clone()).await.unwrap();
        }
        their_writer.finish();
    });
    assert_eq!(read_all(&mut our_reader).await, 60_000_000);
    soon(sent).await.unwrap();
}

#[tokio::test]
async fn dropped_channel_is_an_error_for_peer() {
    let pair = SessionPair::new().await;
    let (ours, theirs) = open(&pair).await;
    let (mut reader, mut writer) = ours.split();
    drop(theirs);
    assert!(matches!(soon(reader.chunk()).await, Err(SessionError::BadBody(_))));
    let refused = soon(async {
        loop {
            if let Err(error) = writer.write(Bytes::from_static(b"x")).await {
                return error;
            }
            tokio::task::yield_now().await;
        }
    });
    assert!(matches!(refused.await, SessionError::BadBody(_)));
}

#[tokio::test]
async fn rejected_channel_returns_rejection() {
    let pair = SessionPair::new().await;
    let rejection = CallResponse::Rejected(CallRejection::Busy);
    let refused = async {
        let call = pair.member.accept_call().await.unwrap();
        call.respond(&rejection).await.unwrap();
    };
    let request = any_request();
    let (opened, ()) =
        soon(async { tokio::join!(pair.host.open_channel(CLASS, &request), refused) }).await;
    assert_eq!(opened.unwrap().0, rejection);
}

#[tokio::test]
async fn early_data_arrives_before_channel_is_accepted() {
    let pair = SessionPair::new().await;
    let request = any_request();
    let (mut writer, answer) = soon(pair.host.begin_channel(CLASS, &request)).await.unwrap();
    writer.write(Bytes::from_static(b"hello")).await.unwrap();
    // The receiver must be able to read "hello" before it answers the request to open the channel.
    let mut call = soon(pair.member.accept_call()).await.unwrap();
    assert_eq!(soon(call.body().chunk()).await.unwrap().unwrap(), "hello");
    let rejection = CallResponse::Rejected(CallRejection::Busy);
    call.respond(&rejection).await.unwrap();
    assert_eq!(soon(answer).await.unwrap().0, rejection);
    soon(async {
        while writer.write(Bytes::from_static(b"x")).await.is_ok() {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

#[tokio::test]
async fn deferred_samples_wait_for_the_next_packet() {
    let pair = SessionPair::new().await;
    let agreed = async {
        let call = pair.member.accept_call().await.unwrap();
        let (now, have) = Default::default();
        let response = CallResponse::Telemetry(TelemetryResponse::Push { now, have });
        PushReceiver::new(call.open_channel(&response).await.unwrap())
    };
    let open = PushChannel::open(&pair.host, TrafficClass::Telemetry);
    let (opened, mut receiver) = soon(async { tokio::join!(open, agreed) }).await;
    let mut channel = opened.unwrap().0;

    // ACKs and the packets of MTU discovery can carry the first rows.
    let quiet = Duration::from_millis(200);
    soon(async {
        loop {
            sleep(quiet).await;
            channel.send_deferred(b"row").await.unwrap();
            pair.host.set_rate_max(None);
            if timeout(quiet, receiver.frames()).await.is_err() {
                break;
            }
        }
    })
    .await;
    pair.host.send(TrafficClass::Lease, &0_u8).await.unwrap();
    assert_eq!(soon(receiver.frames()).await.unwrap().unwrap(), [&b"row"[..]]);
}
