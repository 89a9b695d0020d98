//! Takes connections: TLS 1.3, then HTTP/2 or HTTP/1.1 as the client likes, within bounds of number and time.
//!
//! Whoever opens connections and says nothing costs one slot for at most [`HANDSHAKE_TIMEOUT`]
//! plus [`HEADER_TIMEOUT`]; when all slots are taken, newcomers wait in the kernel's queue.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::response::Response;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::Service;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::{TowerToHyperService, TowerToHyperServiceFuture};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::Shared;
use super::cork::corked;

/// Connections at once. Each takes some 30 kB with its TLS buffers, and by HTTP/2 some 100 kB more (reckoned); a dashboard
/// or command line has one to three.
const CONNECTIONS_MAX: usize = 1024;
/// Requests under way on one HTTP/2 connection; RFC 9113 asks for 100 (section 6.5.2). Further ones wait at the client.
const STREAMS_MAX: u32 = 128;
/// Connections that may have so many. Those that come later have as many as browsers by HTTP/1.1, so that all
/// together have some 13,000.
const WIDE_MAX: usize = 64;
const STREAMS_MIN: u32 = 6;
/// Of one body, on its way or unread: 20 Mbit/s at 100 ms.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// From a connection's readiness to the end of a request's head; also how long one may idle. By HTTP/2 a user's
/// is pinged then, and has as long to answer; one without a user ends then.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest request head. A bearer token, a page token and 32 labels fit four times.
const HEADER_BYTES_MAX: u32 = 32 << 10;
/// How long requests under way may take to end when the member stops.
const GRACE: Duration = Duration::from_secs(3);
/// Pause after the kernel refused a connection, most likely for want of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// What a request came by; in its extensions.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) client: SocketAddr,
    stopping: Stopping,
    /// A user has asked by it.
    is_known: AtomicBool,
}

impl Connection {
    /// `None` where the router is called without this server.
    pub(crate) fn of(request: &Parts) -> Option<&Self> {
        request.extensions.get::<Arc<Self>>().map(Arc::as_ref)
    }

    /// A request has come with a valid token.
    pub(crate) fn handle_authenticated(&self) {
        self.is_known.store(true, Ordering::Relaxed);
    }

    /// Resolves `time` from now unless that has happened by then, and never otherwise.
    async fn anonymous_after(&self, time: Duration) {
        sleep(time).await;
        if self.is_known.load(Ordering::Relaxed) {
            pending::<()>().await;
        }
    }
}

/// Tells long answers, such as event streams, that the server stops.
#[derive(Debug, Clone, Default)]
pub(crate) struct Stopping(CancellationToken);

impl Stopping {
    pub(crate) fn is_cancelled(&self) -> bool {
        self.0.is_cancelled()
    }

    pub(crate) async fn cancelled(&self) {
        self.0.cancelled().await;
    }
}

impl FromRequestParts<Shared> for Stopping {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &Shared) -> Result<Self, Infallible> {
        Ok(Connection::of(parts).map(|it| it.stopping.clone()).unwrap_or_default())
    }
}

/// Serves `router` until `shutdown`, then lets requests under way end.
///
/// `tls` is asked for the configuration of each new connection, so that a renewed certificate
/// shows at once.
pub async fn serve(
    listener: TcpListener,
    tls: impl Fn() -> Arc<rustls::ServerConfig>,
    router: Router,
    shutdown: impl Future<Output = ()>,
) {
    let (stopping, wide) = (Stopping::default(), Semaphore::new(WIDE_MAX));
    let server = Arc::new(Server { router, stopping, wide });
    let mut shutdown = pin!(shutdown);
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let connections = TaskTracker::new();
    loop {
        let (stream, address, slot) = tokio::select! {
            connection = next(&listener, &slots) => connection,
            () = &mut shutdown => break,
        };
        let (server, tls) = (Arc::clone(&server), TlsAcceptor::from(tls()));
        connections.spawn(async move {
            if let Err(error) = server.serve(stream, address, tls).await {
                tracing::debug!("API connection from {address} ended: {error}");
            }
            drop(slot);
        });
    }
    drop(listener);
    server.stopping.0.cancel();
    connections.close();
    if timeout(GRACE, connections.wait()).await.is_err() {
        let open = connections.len();
        tracing::warn!("{open} API connection(s) did not end in {GRACE:?} and are cut");
    }
}

/// The next connection and its slot.
async fn next(
    listener: &TcpListener,
    slots: &Arc<Semaphore>,
) -> (TcpStream, SocketAddr, OwnedSemaphorePermit) {
    let slot = slots.clone().acquire_owned().await;
    let slot = slot.expect("nobody closes the semaphore");
    loop {
        match listener.accept().await {
            Ok((stream, address)) => return (stream, address, slot),
            Err(error) => {
                tracing::warn!("failed to take an API connection: {error}");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// What all connections share.
struct Server {
    router: Router,
    stopping: Stopping,
    /// One for each connection that may have [`STREAMS_MAX`] requests under way.
    wide: Semaphore,
}

impl Server {
    async fn serve(
        &self,
        stream: TcpStream,
        client: SocketAddr,
        tls: TlsAcceptor,
    ) -> io::Result<()> {
        // Answers are small: waiting to fill a segment would only delay them.
        stream.set_nodelay(true)?;
        let stream = timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await??;
        let stopping = self.stopping.clone();
        let connection =
            Arc::new(Connection { client, stopping, is_known: AtomicBool::new(false) });
        let requests =
            Requests { router: TowerToHyperService::new(self.router.clone()), connection };
        match stream.get_ref().1.alpn_protocol() {
            Some(b"h2") => Box::pin(self.serve_http2(stream, requests)).await,
            _ => self.serve_http1(stream, requests).await,
        }
    }

    async fn serve_http1(
        &self,
        stream: TlsStream<TcpStream>,
        requests: Requests,
    ) -> io::Result<()> {
        let http = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .max_buf_size(HEADER_BYTES_MAX as usize)
            .serve_connection(TokioIo::new(stream), requests)
            .with_upgrades();
        self.until(pending(), http, http1::UpgradeableConnection::graceful_shutdown).await
    }

    async fn serve_http2(
        &self,
        stream: TlsStream<TcpStream>,
        requests: Requests,
    ) -> io::Result<()> {
        let wide = self.wide.try_acquire();
        let connection = Arc::clone(&requests.connection);
        let streams = if wide.is_ok() { STREAMS_MAX } else { STREAMS_MIN };
        let speak = |stream| {
            let http = http2::Builder::new(TokioExecutor::new())
                .timer(TokioTimer::new())
                .keep_alive_interval(HEADER_TIMEOUT)
                .keep_alive_timeout(HEADER_TIMEOUT)
                .max_header_list_size(HEADER_BYTES_MAX)
                .max_concurrent_streams(streams)
                .initial_stream_window_size(STREAM_WINDOW_BYTES)
                // Or uploads that wait for their turn would take the room of those that have it.
                .initial_connection_window_size(streams * STREAM_WINDOW_BYTES)
                .serve_connection(TokioIo::new(stream), requests);
            let dismissed = connection.anonymous_after(HEADER_TIMEOUT);
            self.until(dismissed, http, http2::Connection::graceful_shutdown)
        };
        tokio::select! {
            ended = corked(stream, speak) => ended,
            () = connection.anonymous_after(HEADER_TIMEOUT + GRACE) => Err(io::ErrorKind::TimedOut.into()),
        }
    }

    /// Runs `http` to its end. When it is `dismissed`, or the server stops, it is told to `wind_down`.
    async fn until<C: Future<Output = hyper::Result<()>>>(
        &self,
        dismissed: impl Future<Output = ()>,
        http: C,
        wind_down: fn(Pin<&mut C>),
    ) -> io::Result<()> {
        let mut http = pin!(http);
        tokio::select! {
            ended = http.as_mut() => return ended.map_err(io::Error::other),
            () = self.stopping.cancelled() => {}
            () = dismissed => {}
        }
        wind_down(http.as_mut());
        http.await.map_err(io::Error::other)
    }
}

/// Answers the requests of one connection.
struct Requests {
    router: TowerToHyperService<Router>,
    connection: Arc<Connection>,
}

impl Service<Request<Incoming>> for Requests {
    type Response = Response;
    type Error = Infallible;
    type Future = TowerToHyperServiceFuture<Router, Request<Incoming>>;

    fn call(&self, mut request: Request<Incoming>) -> Self::Future {
        request.extensions_mut().insert(Arc::clone(&self.connection));
        self.router.call(request)
    }
}
