//! Sessions between hosts through a member.

use std::sync::Arc;

use novacron_protocol::MemberId;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_transport::{ChannelReader, ChannelWriter, LinkEvent, Links};
use parking_lot::Mutex;

use crate::cluster::{Cluster, SessionPair, accept_session, endpoint, host_id, soon};

const CLASS: TrafficClass = TrafficClass::Migration;
const MARKER: &str = "card-4111-marker";

async fn pass_on(mut from: ChannelReader, mut to: ChannelWriter, capture: Arc<Mutex<Vec<u8>>>) {
    while let Ok(Some(chunk)) = from.chunk().await {
        capture.lock().extend_from_slice(&chunk);
        if to.write(chunk).await.is_err() {
            return;
        }
    }
}

/// The capture is taken inside the member, after it has decrypted its own sessions.
#[tokio::test]
async fn member_cannot_read_what_it_relays() {
    let cluster = Cluster::new();
    let (member, destination) = (endpoint(cluster.member(1)), endpoint(cluster.host(2)));
    let far = SessionPair::between(destination.clone(), member.clone()).await;
    let (links, mut events) = Links::new(endpoint(cluster.host(1)));
    links.set_members(&[(MemberId(1), member.local_addr().into())]);
    let near = accept_session(&member).await;
    while !matches!(soon(events.recv()).await, Some(LinkEvent::Up(..))) {}

    let capture = Arc::new(Mutex::new(Vec::new()));
    let relay = async {
        let call = near.accept_call().await.unwrap();
        assert_eq!(*call.request(), CallRequest::Relay { to: host_id(2) });
        let (_, onward) = far.member.open_channel(CLASS, &CallRequest::Relayed).await.unwrap();
        let (from_source, to_source) =
            call.open_channel(&CallResponse::Done).await.unwrap().split();
        let (from_destination, to_destination) = onward.split();
        tokio::spawn(pass_on(from_source, to_destination, Arc::clone(&capture)));
        tokio::spawn(pass_on(from_destination, to_source, Arc::clone(&capture)));
    };
    let accept = async {
        let call = far.host.accept_call().await.unwrap();
        destination.serve_pipe(call.open_channel(&CallResponse::Done).await.unwrap().into_pipe());
        accept_session(&destination).await
    };
    // As with two sites of the same subnet, another host answers at the destination's address.
    let (links, stranger) = (Arc::new(links), endpoint(cluster.host(3)));
    let connect = links.connect_host(host_id(2), stranger.local_addr(), CLASS);
    let (source, accepted, ()) =
        soon(Box::pin(async { tokio::join!(connect, accept, relay) })).await;

    let (source, message) = (source.unwrap(), MARKER.repeat(10_000));
    source.send(CLASS, &message).await.unwrap();
    assert!(soon(accepted.recv_class(CLASS)).await.unwrap().ends_with(message.as_bytes()));
    let capture = capture.lock();
    assert!(capture.len() > message.len(), "the message went another way");
    assert!(!capture.windows(MARKER.len()).any(|it| it == MARKER.as_bytes()));
}
