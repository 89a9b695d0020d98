//! The HTTPS server: TLS 1.3 with HTTP/2 or HTTP/1.1, with connection limits and timeouts.
//!
//! An idle unauthenticated connection is closed after [`HANDSHAKE_TIMEOUT`] plus
//! [`HEADER_TIMEOUT`]. At the connection limit, new connections wait in the listen backlog. Those
//! beyond the limit of their address are closed at once.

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

use super::concurrency::{ConcurrencyLimit, network_of};
use super::cork::corked;
use crate::config::LimitsConfig;
use crate::tls::ACME_ALPN;

/// Maximum concurrent connections. Each needs an estimated 30 kB for TLS and 100 kB more for
/// HTTP/2. A dashboard or CLI opens one to three.
const CONNECTIONS_MAX: usize = 1024;
/// Maximum concurrent streams per HTTP/2 connection. RFC 9113 section 6.5.2 recommends at least
/// 100.
const STREAMS_MAX: u32 = 128;
/// Maximum number of HTTP/2 connections that may each have [`STREAMS_MAX`] concurrent streams.
/// Every further connection gets only [`STREAMS_MIN`] streams, which matches a browser's limit on
/// parallel HTTP/1.1 requests. Together with the connection limit, this caps the server at about
/// 14,000 streams.
const HIGH_CONCURRENCY_CONNECTIONS_MAX: usize = 64;
const STREAMS_MIN: u32 = 6;
/// HTTP/2 flow control window per stream, which allows uploads at 20 Mbit/s over an RTT of 100 ms.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for receiving request headers. Idle connections are also closed after this time, except
/// authenticated HTTP/2 connections, which are pinged at this interval.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of the request headers in bytes. This is four times the size needed for a bearer
/// token, a page token and 32 label filters.
const HEADER_BYTES_MAX: u32 = 32 << 10;
/// Time that in-flight requests get to finish at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(3);
/// Pause after `accept` fails, usually because file descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The connection that a request arrived on. Stored in the request's extensions.
#[derive(Debug)]
pub(crate) struct ClientConnection {
    pub(crate) client: SocketAddr,
    stopping: ShutdownSignal,
    /// Whether any request on this connection had a valid token.
    is_authenticated: AtomicBool,
}

impl ClientConnection {
    /// Returns the request's connection, or `None` if the router is used without this server.
    pub(crate) fn of(request: &Parts) -> Option<&Self> {
        request.extensions.get::<Arc<Self>>().map(Arc::as_ref)
    }

    pub(crate) fn stopping(&self) -> ShutdownSignal {
        self.stopping.clone()
    }

    /// Marks the connection as authenticated.
    pub(crate) fn handle_authenticated(&self) {
        self.is_authenticated.store(true, Ordering::Relaxed);
    }

    /// Resolves after `time` if the connection is still unauthenticated, and otherwise never.
    async fn anonymous_after(&self, time: Duration) {
        sleep(time).await;
        if self.is_authenticated.load(Ordering::Relaxed) {
            pending::<()>().await;
        }
    }
}

/// Notifies long-lived responses, such as event streams, of server shutdown.
#[derive(Debug, Clone, Default)]
pub(crate) struct ShutdownSignal(CancellationToken);

impl ShutdownSignal {
    pub(crate) fn is_cancelled(&self) -> bool {
        self.0.is_cancelled()
    }

    pub(crate) async fn cancelled(&self) {
        self.0.cancelled().await;
    }
}

impl<S: Sync> FromRequestParts<S> for ShutdownSignal {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(ClientConnection::of(parts).map(|it| it.stopping.clone()).unwrap_or_default())
    }
}

/// Serves `router` until `shutdown` resolves, then waits briefly for in-flight requests.
pub async fn serve(
    listener: TcpListener,
    tls: Arc<rustls::ServerConfig>,
    router: Router,
    limits: LimitsConfig,
    shutdown: impl Future<Output = ()>,
) {
    let (stopping, high_concurrency) =
        (ShutdownSignal::default(), Semaphore::new(HIGH_CONCURRENCY_CONNECTIONS_MAX));
    let server = Arc::new(HttpServer { router, stopping, high_concurrency });
    let mut shutdown = pin!(shutdown);
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let per_address = ConcurrencyLimit::new(limits.connections_per_address);
    let connections = TaskTracker::new();
    loop {
        let (stream, address, slot) = tokio::select! {
            connection = next(&listener, &slots) => connection,
            () = &mut shutdown => break,
        };
        let Some(permit) = per_address.try_acquire(network_of(address.ip())) else {
            tracing::debug!(%address, "closing an API connection: too many from this address");
            continue;
        };
        let (server, tls) = (Arc::clone(&server), TlsAcceptor::from(Arc::clone(&tls)));
        connections.spawn(async move {
            if let Err(error) = server.serve(stream, address, tls).await {
                tracing::debug!("API connection from {address} ended: {error}");
            }
            drop((slot, permit));
        });
    }
    drop(listener);
    server.stopping.0.cancel();
    connections.close();
    if timeout(SHUTDOWN_GRACE, connections.wait()).await.is_err() {
        let open = connections.len();
        tracing::warn!(
            "closing {open} API connection(s) that did not finish within {SHUTDOWN_GRACE:?}"
        );
    }
}

/// Waits until the server is below its connection limit, then accepts a connection.
async fn next(
    listener: &TcpListener,
    slots: &Arc<Semaphore>,
) -> (TcpStream, SocketAddr, OwnedSemaphorePermit) {
    let slot = slots.clone().acquire_owned().await;
    let slot = slot.expect("the semaphore is never closed");
    loop {
        match listener.accept().await {
            Ok((stream, address)) => return (stream, address, slot),
            Err(error) => {
                tracing::warn!("cannot accept an API connection: {error}");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// State shared by all connections.
struct HttpServer {
    router: Router,
    stopping: ShutdownSignal,
    /// Limits how many HTTP/2 connections may have [`STREAMS_MAX`] concurrent streams. A connection
    /// without a permit gets only [`STREAMS_MIN`].
    high_concurrency: Semaphore,
}

impl HttpServer {
    async fn serve(
        &self,
        stream: TcpStream,
        client: SocketAddr,
        tls: TlsAcceptor,
    ) -> io::Result<()> {
        // Responses are small, so Nagle's algorithm would only add latency.
        stream.set_nodelay(true)?;
        let stream = timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await??;
        let stopping = self.stopping.clone();
        let connection = Arc::new(ClientConnection {
            client,
            stopping,
            is_authenticated: AtomicBool::new(false),
        });
        let requests =
            ConnectionService { router: TowerToHyperService::new(self.router.clone()), connection };
        match stream.get_ref().1.alpn_protocol() {
            Some(b"h2") => Box::pin(self.serve_http2(stream, requests)).await,
            // An ACME validation ends with the handshake (RFC 8737 section 4).
            Some(ACME_ALPN) => Ok(()),
            _ => self.serve_http1(stream, requests).await,
        }
    }

    async fn serve_http1(
        &self,
        stream: TlsStream<TcpStream>,
        requests: ConnectionService,
    ) -> io::Result<()> {
        let http = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .max_buf_size(HEADER_BYTES_MAX as usize)
            .serve_connection(TokioIo::new(stream), requests)
            .with_upgrades();
        self.run_until(pending(), http, http1::UpgradeableConnection::graceful_shutdown).await
    }

    async fn serve_http2(
        &self,
        stream: TlsStream<TcpStream>,
        requests: ConnectionService,
    ) -> io::Result<()> {
        let high_concurrency = self.high_concurrency.try_acquire();
        let connection = Arc::clone(&requests.connection);
        let streams = if high_concurrency.is_ok() { STREAMS_MAX } else { STREAMS_MIN };
        let serve = |stream| {
            let http = http2::Builder::new(TokioExecutor::new())
                .timer(TokioTimer::new())
                .keep_alive_interval(HEADER_TIMEOUT)
                .keep_alive_timeout(HEADER_TIMEOUT)
                .max_header_list_size(HEADER_BYTES_MAX)
                .max_concurrent_streams(streams)
                .initial_stream_window_size(STREAM_WINDOW_BYTES)
                // Size the connection's flow control window to cover all stream windows. Otherwise
                // uploads waiting to be read could exhaust it and block the active ones.
                .initial_connection_window_size(streams * STREAM_WINDOW_BYTES)
                .serve_connection(TokioIo::new(stream), requests);
            let expired = connection.anonymous_after(HEADER_TIMEOUT);
            self.run_until(expired, http, http2::Connection::graceful_shutdown)
        };
        tokio::select! {
            ended = corked(stream, serve) => ended,
            () = connection.anonymous_after(HEADER_TIMEOUT + SHUTDOWN_GRACE) => Err(io::ErrorKind::TimedOut.into()),
        }
    }

    /// Drives `http` to completion. Starts a graceful shutdown when `expired` resolves or the
    /// server stops.
    async fn run_until<C: Future<Output = hyper::Result<()>>>(
        &self,
        expired: impl Future<Output = ()>,
        http: C,
        graceful_shutdown: fn(Pin<&mut C>),
    ) -> io::Result<()> {
        let mut http = pin!(http);
        tokio::select! {
            ended = http.as_mut() => return ended.map_err(io::Error::other),
            () = self.stopping.cancelled() => {}
            () = expired => {}
        }
        graceful_shutdown(http.as_mut());
        http.await.map_err(io::Error::other)
    }
}

/// Routes the requests of one connection.
struct ConnectionService {
    router: TowerToHyperService<Router>,
    connection: Arc<ClientConnection>,
}

impl Service<Request<Incoming>> for ConnectionService {
    type Response = Response;
    type Error = Infallible;
    type Future = TowerToHyperServiceFuture<Router, Request<Incoming>>;

    fn call(&self, mut request: Request<Incoming>) -> Self::Future {
        request.extensions_mut().insert(Arc::clone(&self.connection));
        self.router.call(request)
    }
}
