//! Tests of HTTP/2 multiplexing and its limits.

use std::future::{pending, poll_fn};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, Response};
use bytes::Bytes;
use futures_util::future::join_all;
use h2::RecvStream;
use h2::client::SendRequest;
use novacron_controlplane::api;
use novacron_controlplane::config::LimitsConfig;
use novacron_protocol::Digest;
use novacron_transport::{Identity, IdentityStore};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::api::fixture::{TIMEOUT, TestMember};

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn with_timeout<T>(work: impl Future<Output = T>) -> T {
    runtime().block_on(async { timeout(TIMEOUT, work).await.unwrap() })
}

/// Connects with ALPN for HTTP/2 and HTTP/1.1, like browsers and curl.
async fn dial(member: &TestMember, address: SocketAddr) -> TlsStream<TcpStream> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(member.authority.certificate().to_vec().into()).unwrap();
    let provider = novacron_http::crypto_provider();
    let tls = rustls::ClientConfig::builder_with_provider(provider);
    let tls = tls.with_safe_default_protocol_versions().unwrap();
    let mut tls = tls.with_root_certificates(roots).with_no_client_auth();
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let tcp = TcpStream::connect(address).await.unwrap();
    TlsConnector::from(Arc::new(tls)).connect(address.ip().into(), tcp).await.unwrap()
}

/// An HTTP/2 client with the admin's token. Clones share the connection.
#[derive(Clone)]
struct Http2Client {
    sender: SendRequest<Bytes>,
    token: String,
}

impl Http2Client {
    async fn connect(member: &TestMember) -> Self {
        Self::connect_to(member, member.address).await
    }

    async fn connect_to(member: &TestMember, address: SocketAddr) -> Self {
        let stream = dial(member, address).await;
        let (sender, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        Self { sender, token: member.admin.clone() }
    }

    async fn send(
        &self,
        method: &str,
        path: &str,
        header: (&str, &str),
        body: Vec<u8>,
    ) -> Response<RecvStream> {
        let request = Request::builder().method(method).uri(format!("https://member/api/v1{path}"));
        let request = request.header("authorization", format!("Bearer {}", self.token));
        let request = request.header(header.0, header.1).body(()).unwrap();
        let mut sender = self.sender.clone().ready().await.unwrap();
        let (response, mut stream) = sender.send_request(request, body.is_empty()).unwrap();
        if !body.is_empty() {
            stream.send_data(body.into(), true).unwrap();
        }
        response.await.unwrap()
    }

    async fn call(&self, method: &str, path: &str, body: Option<Value>) -> (u16, Value) {
        let body = body.map(|body| body.to_string().into_bytes()).unwrap_or_default();
        let response = self.send(method, path, ("content-type", "application/json"), body).await;
        let (status, mut body, mut text) = (response.status(), response.into_body(), Vec::new());
        while let Some(chunk) = next(&mut body).await {
            text.extend(chunk);
        }
        (status.as_u16(), serde_json::from_slice(&text).unwrap())
    }

    /// Opens the event stream.
    async fn listen(&self) -> RecvStream {
        self.send("GET", "/events", ("accept", "text/event-stream"), Vec::new()).await.into_body()
    }
}

async fn next(body: &mut RecvStream) -> Option<Bytes> {
    let chunk = poll_fn(|context| body.poll_data(context)).await?.unwrap();
    body.flow_control().release_capacity(chunk.len()).unwrap();
    Some(chunk)
}

#[test]
fn requests_beyond_the_stream_limit_all_complete() {
    let member = TestMember::start();
    with_timeout(async {
        let client = &Http2Client::connect(&member).await;
        let create = |number| async move {
            let name = format!("user-{number}");
            let user = json!({ "name": name, "spec": { "role": "viewer" } });
            let (status, created) = client.call("POST", "/users", Some(user)).await;
            assert_eq!((status, &created["name"]), (201, &json!(name)), "{created}");
        };
        let (status, problem) = client.call("GET", "/hosts/none", None).await;
        assert_eq!((status, &problem["code"]), (404, &json!("not-found")));
        join_all((0..200).map(create)).await;
        let unauthenticated = Http2Client { token: "wrong".to_owned(), ..client.clone() };
        assert_eq!(
            unauthenticated.call("GET", "/users", None).await.0,
            401,
            "authentication is per request"
        );
    });
}

#[test]
fn queued_uploads_do_not_block_the_event_stream() {
    let member = TestMember::start();
    member.host("h1");
    with_timeout(async {
        let client = &Http2Client::connect(&member).await;
        let mut events = client.listen().await;
        let upload = |_| async move {
            let mut content = vec![0; 3 << 19];
            rand::fill(&mut content[..]);
            let path = format!("/blobs/{}", Digest::of(&content));
            let stored = zstd::encode_all(&content[..], 1).unwrap();
            client.send("PUT", &path, ("content-type", "application/zstd"), stored).await.status()
        };
        let (uploaded, cordoned) = tokio::join!(
            join_all((0..12).map(upload)),
            client.call("POST", "/hosts/h1/cordon", Some(json!({ "reason": "dust" })))
        );
        assert_eq!(uploaded, [201; 12]);
        assert_eq!(cordoned.0, 200);
        while !String::from_utf8_lossy(&next(&mut events).await.unwrap()).contains("dust") {}
    });
}

#[test]
fn shutdown_closes_streams_cleanly() {
    let mut member = TestMember::start();
    let runtime = Runtime::new().unwrap();
    let mut events = runtime.block_on(async { Http2Client::connect(&member).await.listen().await });
    let reader = runtime.spawn(async move { while next(&mut events).await.is_some() {} });
    member.stop_serving();
    with_timeout(reader).unwrap();
}

#[test]
fn later_connections_get_fewer_streams() {
    let member = TestMember::start();
    with_timeout(async {
        let mut clients = Vec::new();
        for _ in 0..65 {
            let client = Http2Client::connect(&member).await;
            client.call("GET", "/hosts", None).await;
            clients.push(client);
        }
        let streams = |at: usize| clients[at].sender.current_max_send_streams();
        assert_eq!([0, 63, 64].map(streams), [128, 128, 6]);
    });
}

#[test]
fn unauthenticated_connections_are_closed() {
    let member = TestMember::start();
    let identity = IdentityStore::new(Identity::load(&member.data).unwrap());
    // Run a second API server on the test's own tokio runtime, so that the test can advance the
    // server's timers.
    runtime().block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let tls = identity.https_server_config();
        tokio::spawn(api::serve(
            listener,
            tls,
            member.router.clone(),
            LimitsConfig::default(),
            pending(),
        ));
        let mut malformed = dial(&member, address).await;
        malformed.write_all(&[0xff; 100]).await.unwrap();
        let _ = timeout(TIMEOUT / 6, malformed.read_to_end(&mut Vec::new())).await.unwrap();

        let mut idle = dial(&member, address).await;
        let user = Http2Client::connect_to(&member, address).await;
        let unauthenticated = Http2Client {
            token: "wrong".to_owned(),
            ..Http2Client::connect_to(&member, address).await
        };
        assert_eq!(user.call("GET", "/hosts", None).await.0, 200);
        assert_eq!(unauthenticated.call("GET", "/hosts", None).await.0, 401);
        tokio::time::pause();
        sleep(Duration::from_secs(34)).await;
        tokio::time::resume();

        let _ = timeout(TIMEOUT / 6, idle.read_to_end(&mut Vec::new())).await.unwrap();
        assert_eq!(user.call("GET", "/hosts", None).await.0, 200);
        unauthenticated.sender.ready().await.expect_err("its connection has ended");
    });
}
