//! The WebSocket through which hosts reach this member from networks that allow only HTTPS.
//!
//! It is not part of the API and needs no token: it only carries QUIC packets to the endpoint, which
//! authenticates their sender as it does on its UDP port.

use std::future::ready;
use std::io;

use axum::Router;
use axum::extract::State;
use axum::extract::ws::{Message, WebSocketUpgrade};
use axum::http::request::Parts;
use axum::response::Response;
use axum::routing::get;
use futures_util::{SinkExt as _, StreamExt as _, TryStreamExt as _};
use novacron_transport::{Endpoint, TunnelPipe, web};

use super::http::server::ClientConnection;

pub(crate) fn tunnel_router(endpoint: Endpoint) -> Router {
    Router::new().route(web::PATH, get(open)).with_state(endpoint)
}

async fn open(
    State(endpoint): State<Endpoint>,
    request: Parts,
    upgrade: WebSocketUpgrade,
) -> Response {
    let client = ClientConnection::of(&request).expect("the server has set it").client;
    let upgrade = upgrade
        .read_buffer_size(web::READ_BUFFER_BYTES)
        .max_frame_size(web::MESSAGE_BYTES_MAX)
        .max_message_size(web::MESSAGE_BYTES_MAX);
    upgrade.on_upgrade(async move |socket| {
        let (sent, received) = socket.split();
        let data = |message| if let Message::Binary(bytes) = message { Some(bytes) } else { None };
        let received = received.try_filter_map(move |message| ready(Ok(data(message))));
        let sent =
            sent.sink_map_err(io::Error::other).with(|bytes| ready(Ok(Message::Binary(bytes))));
        endpoint.serve_pipe(TunnelPipe::new(client, received.map_err(io::Error::other), sent));
    })
}
