//! Minimal gRPC client for the `Put` and `Range` methods of `etcdserverpb.KV`.

use std::future::poll_fn;
use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use bytes::{BufMut as _, Bytes, BytesMut};
use h2::client::SendRequest;
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderValue, Method, Request, Uri, Version};
use tokio::net::TcpStream;

use super::http2;

/// etcd client on a possibly shared HTTP/2 connection.
#[derive(Clone)]
pub(super) struct Grpc {
    sender: SendRequest<Bytes>,
    put: Uri,
    range: Uri,
    key: Vec<u8>,
}

impl Grpc {
    pub(super) async fn connect(address: SocketAddr, number: usize) -> Result<Self> {
        let stream = TcpStream::connect(address).await.context("connect to etcd")?;
        stream.set_nodelay(true)?;
        let uri = |call| format!("http://{address}/etcdserverpb.KV/{call}").parse();
        Ok(Self {
            sender: http2::handshake(stream).await?,
            put: uri("Put")?,
            range: uri("Range")?,
            key: key(number),
        })
    }

    /// Creates an etcd client that shares this connection but reads and writes its own etcd key.
    pub(super) fn share(&self, number: usize) -> Self {
        Self { key: key(number), ..self.clone() }
    }

    /// Writes `value` to this client's etcd key. `PutRequest` has the key in protobuf field 1 and
    /// the value in field 2.
    pub(super) async fn put(&mut self, value: &[u8]) -> Result<()> {
        let mut message = BytesMut::new();
        field(&mut message, 1, &self.key);
        field(&mut message, 2, value);
        self.call(self.put.clone(), &message).await
    }

    /// Reads this client's etcd key, sent as protobuf field 1 of `RangeRequest`. The read is
    /// linearizable because `serializable` is not set.
    pub(super) async fn range(&mut self) -> Result<()> {
        let mut message = BytesMut::new();
        field(&mut message, 1, &self.key);
        self.call(self.range.clone(), &message).await
    }

    async fn call(&mut self, uri: Uri, message: &[u8]) -> Result<()> {
        let request = Request::builder()
            .method(Method::POST)
            .version(Version::HTTP_2)
            .uri(uri)
            .header(CONTENT_TYPE, HeaderValue::from_static("application/grpc"))
            .header(TE, HeaderValue::from_static("trailers"))
            .body(())?;
        poll_fn(|context| self.sender.poll_ready(context)).await?;
        let (response, mut body) = self.sender.send_request(request, false)?;
        // gRPC framing: compression flag, length, message.
        let mut frame = BytesMut::with_capacity(5 + message.len());
        frame.put_u8(0);
        frame.put_u32(u32::try_from(message.len())?);
        frame.put_slice(message);
        body.send_data(frame.freeze(), true)?;
        let response = response.await?;
        ensure!(response.status() == 200, "etcd returned HTTP {}", response.status());
        let mut body = response.into_body();
        http2::drain(&mut body).await?;
        let trailers = body.trailers().await?.context("etcd sent no status")?;
        let status = trailers.get("grpc-status").context("etcd sent no status")?;
        ensure!(
            status == "0",
            "etcd rejected the request: {status:?} {:?}",
            trailers.get("grpc-message")
        );
        Ok(())
    }
}

fn key(client: usize) -> Vec<u8> {
    format!("bench-{client:08}").into_bytes()
}

/// Appends `bytes` to `out` as the length-delimited protobuf field `number`.
fn field(out: &mut BytesMut, number: u8, bytes: &[u8]) {
    out.put_u8(number << 3 | 2);
    let mut len = bytes.len();
    while len >= 0x80 {
        out.put_u8(len as u8 | 0x80);
        len >>= 7;
    }
    out.put_u8(len as u8);
    out.put_slice(bytes);
}
