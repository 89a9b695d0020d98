//! HTTP/2 client for the admin API, using the same library as the etcd client.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use h2::RecvStream;
use h2::client::SendRequest;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, Uri};
use novacron_controlplane::api::http::cork::corked;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;

use super::https::AdminContext;

/// HTTP/2 flow control window. Many clients share a connection, and the window must fit one
/// response for each.
const WINDOW_BYTES: u32 = 1 << 20;

/// Admin API client. Clones share the HTTP/2 connection.
#[derive(Clone)]
pub(super) struct Http2 {
    sender: SendRequest<Bytes>,
    authorization: HeaderValue,
    show: Uri,
    cordon: Uri,
}

impl Http2 {
    pub(super) async fn connect(admin: &AdminContext, address: SocketAddr) -> Result<Self> {
        let sender = handshake(admin.dial(address, b"h2").await?).await?;
        let host = format!("https://{address}/api/v1/hosts/{}", admin.host);
        Ok(Self {
            sender,
            authorization: format!("Bearer {}", admin.token).try_into()?,
            show: host.parse()?,
            cordon: format!("{host}/cordon").parse()?,
        })
    }

    pub(super) async fn write(&mut self, value: &str) -> Result<()> {
        let request = Request::builder().method(Method::POST).uri(self.cordon.clone());
        let request = request.header(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        self.exchange(request, Some(format!("{{\"reason\":\"{value}\"}}").into())).await
    }

    pub(super) async fn read(&mut self) -> Result<()> {
        self.exchange(Request::builder().uri(self.show.clone()), None).await
    }

    async fn exchange(
        &mut self,
        request: http::request::Builder,
        body: Option<Bytes>,
    ) -> Result<()> {
        let request = request.header(AUTHORIZATION, self.authorization.clone()).body(())?;
        poll_fn(|context| self.sender.poll_ready(context)).await?;
        let (response, mut stream) = self.sender.send_request(request, body.is_none())?;
        if let Some(body) = body {
            stream.send_data(body, true)?;
        }
        let response = response.await?;
        ensure!(response.status() == 200, "member returned HTTP {}", response.status());
        drain(&mut response.into_body()).await
    }
}

/// Performs the HTTP/2 handshake. Output is buffered, so that concurrent requests share one socket
/// write.
pub(super) async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Send + 'static,
) -> Result<SendRequest<Bytes>> {
    let (sender_tx, sender) = oneshot::channel();
    tokio::spawn(corked(stream, |stream| async {
        let mut client = h2::client::Builder::new();
        let handshake = client.initial_connection_window_size(WINDOW_BYTES).handshake(stream);
        let (sender, connection) = handshake.await.map_err(io::Error::other)?;
        let _ = sender_tx.send(sender);
        connection.await.map_err(io::Error::other)
    }));
    sender.await.context("HTTP/2 handshake")
}

/// Reads `body` to its end and releases its flow control capacity.
pub(super) async fn drain(body: &mut RecvStream) -> Result<()> {
    while let Some(chunk) = body.data().await {
        body.flow_control().release_capacity(chunk?.len())?;
    }
    Ok(())
}
