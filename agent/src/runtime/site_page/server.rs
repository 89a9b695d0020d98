//! The site page's HTTPS server: TLS 1.3 and HTTP/1.1, with limits on connections and their time.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::middleware::map_response;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Router};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

/// Maximum number of client addresses with open connections.
const CLIENTS_MAX: usize = 64;
/// A browser opens up to six connections.
const CONNECTIONS_PER_CLIENT_MAX: usize = 12;
/// Time for a handshake, for the headers of a request, and for a connection's last request.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Age at which a connection is closed, unless it has become a WebSocket.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(60);
const BUFFER_BYTES_MAX: usize = 16 << 10;
/// Pause after `accept` fails, usually because file descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

const SECURITY_HEADERS: [(&str, &str); 4] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data: blob:; \
         font-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
         frame-ancestors 'none'",
    ),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];

/// Serves `router` forever. Each request has the client's [`IpAddr`] as an extension.
pub(super) async fn serve(listener: TcpListener, tls: Arc<ServerConfig>, router: Router) {
    let (tls, router) = (TlsAcceptor::from(tls), router.layer(map_response(secure)));
    let mut clients = BTreeMap::<IpAddr, Arc<Semaphore>>::new();
    loop {
        let Ok((stream, address)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let client = address.ip().to_canonical();
        clients.retain(|_, slots| slots.available_permits() < CONNECTIONS_PER_CLIENT_MAX);
        if clients.len() >= CLIENTS_MAX && !clients.contains_key(&client) {
            continue;
        }
        let slots = clients
            .entry(client)
            .or_insert_with(|| Arc::new(Semaphore::new(CONNECTIONS_PER_CLIENT_MAX)));
        let Ok(permit) = Arc::clone(slots).try_acquire_owned() else { continue };
        let (tls, router) = (tls.clone(), router.clone().layer(Extension(client)));
        tokio::spawn(async move {
            if let Err(error) = Box::pin(serve_connection(stream, tls, router)).await {
                tracing::debug!(%client, %error, "a connection to the site page failed");
            }
            drop(permit);
        });
    }
}

async fn serve_connection(stream: TcpStream, tls: TlsAcceptor, router: Router) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let stream = timeout(STEP_TIMEOUT, tls.accept(stream)).await??;
    let http = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(STEP_TIMEOUT)
        .max_buf_size(BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router))
        .with_upgrades();
    let mut http = Box::pin(http);
    if let Ok(ended) = timeout(CONNECTION_AGE_MAX, http.as_mut()).await {
        return ended.map_err(io::Error::other);
    }
    http.as_mut().graceful_shutdown();
    timeout(STEP_TIMEOUT, http).await?.map_err(io::Error::other)
}

async fn secure(response: Response) -> Response {
    (SECURITY_HEADERS, response).into_response()
}
