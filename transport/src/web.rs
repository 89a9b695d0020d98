//! Tunnels to a member through a WebSocket on port 443, for networks that allow only HTTPS.
//!
//! ```text
//!   QUIC packets -> WebSocket -> TLS -> CONNECT proxy, if there is one -> TCP port 443
//! ```
//!
//! The outer TLS connection carries no secret and proves nothing: the QUIC session inside is encrypted
//! and authenticated end to end, as it is over UDP. Any certificate is therefore accepted for it, such
//! as that of a proxy which inspects TLS.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{SinkExt as _, StreamExt as _, TryStreamExt as _};
use novacron_http::proxy::{self, ProxyError, ProxySettings};
use novacron_protocol::DialAddress;
use novacron_protocol::types::backoff::Backoff;
use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::{DigitallySignedStruct, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::tungstenite::{self, Message};

use crate::dns;
use crate::driver::{
    DialPurpose, SEGMENT_BYTES, TunnelMode, TunnelPipe, configure_socket, connect_tcp,
};

/// The TCP port at which hosts look for the tunnel, on the host name or address of each member.
pub const PORT: u16 = 443;
/// The path of the WebSocket.
pub const PATH: &str = "/dwcp";
/// Maximum size of a WebSocket message, which holds one send queue of a tunnel.
pub const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// Size of a WebSocket's read buffer. The default would cost a member 128 KiB for each host.
pub const READ_BUFFER_BYTES: usize = 16 << 10;

/// Timeout for a TCP connection without a proxy. It ends before the attempt on the member's own port.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the proxy's response, and for the TLS and WebSocket handshakes.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a refusal. Repeated wrong passwords can lock the proxy's account.
const REFUSAL_BACKOFF: Backoff =
    Backoff { first: Duration::from_secs(10), max: Duration::from_secs(300) };

/// The latest refusal for each member's host name. Joins, renewals and sessions share them.
static REFUSALS: Mutex<BTreeMap<String, Refusal>> = Mutex::new(BTreeMap::new());

struct Refusal {
    error: WebError,
    count: u32,
    retry_at: Instant,
}

/// Failure to open a tunnel on a member's web port.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WebError {
    #[error(transparent)]
    Proxy(#[from] ProxyError),
    #[error("a captive portal answers in place of {host} (HTTP {status})")]
    CaptivePortal { host: String, status: u16 },
    #[error("cannot open a WebSocket to {host} through the proxy: {detail}")]
    NoWebSocket { host: String, detail: String },
    /// The member does not seem to use the port.
    #[error("cannot use port {PORT}: {0}")]
    Absent(String),
}

impl WebError {
    /// Whether only a person can remove the cause.
    fn is_refusal(&self) -> bool {
        matches!(
            self,
            Self::Proxy(ProxyError::Credentials { .. } | ProxyError::Refused { .. })
                | Self::CaptivePortal { .. }
                | Self::NoWebSocket { .. }
        )
    }
}

/// Returns the host part of `address`, with brackets around an IPv6 address.
pub(crate) fn host_of(address: &DialAddress) -> String {
    let text = address.to_string();
    text.rsplit_once(':').map_or(&*text, |(host, _)| host).to_owned()
}

pub(crate) fn has_proxy(address: &DialAddress) -> bool {
    ProxySettings::current().proxy_for(&host_of(address), true).is_some()
}

/// Whether an HTTP `status` in place of a member's response is that of a login page (RFC 6585, section 6).
pub(crate) fn is_portal(status: u16) -> bool {
    matches!(status, 302 | 303 | 307 | 511)
}

/// Opens a tunnel to the member at `address`, whose IP address may be `known`.
pub(crate) async fn open(
    address: DialAddress,
    known: Option<SocketAddr>,
) -> Result<TunnelPipe, WebError> {
    let host = host_of(&address);
    if let Some(refusal) = REFUSALS.lock().get(&host).filter(|it| Instant::now() < it.retry_at) {
        return Err(refusal.error.clone());
    }
    let opened = Box::pin(connect(&address, &host, known)).await;
    let mut refusals = REFUSALS.lock();
    let mut count = refusals.remove(&host).map_or(0, |it| it.count);
    if let Some(error) = opened.as_ref().err().filter(|it| it.is_refusal()) {
        let retry_at = Instant::now() + REFUSAL_BACKOFF.next_delay(&mut count);
        refusals.insert(host, Refusal { error: error.clone(), count, retry_at });
    }
    opened
}

async fn connect(
    address: &DialAddress,
    host: &str,
    known: Option<SocketAddr>,
) -> Result<TunnelPipe, WebError> {
    let proxy = ProxySettings::current().proxy_for(host, true);
    let target = format!("{host}:{PORT}");
    let stream = if let Some(proxy) = proxy {
        let target = target.clone();
        let connect =
            tokio::task::spawn_blocking(move || proxy::connect(proxy, &target, STEP_TIMEOUT));
        let stream = connect.await.map_err(absent)??;
        stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream)).map_err(absent)?
    } else {
        let connect = async {
            let addr = match known {
                Some(addr) => addr,
                None => dns::resolve(address).await.map_err(absent)?[0],
            };
            connect_tcp(
                (addr.ip().to_canonical(), PORT).into(),
                SEGMENT_BYTES,
                DialPurpose::General,
            )
            .await
            .map_err(absent)
        };
        timeout(CONNECT_TIMEOUT, connect).await.map_err(absent)??
    };
    let upgraded = timeout(STEP_TIMEOUT, upgrade(stream, host)).await;
    let error =
        match upgraded.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into())) {
            Ok(pipe) => return Ok(pipe),
            Err(error) => error,
        };
    let status = match &error {
        tungstenite::Error::Http(response) => Some(response.status().as_u16()),
        _ => None,
    };
    let (host, detail) = (host.to_owned(), error.to_string());
    // A proxy that inspects TLS accepts CONNECT, and reports its errors inside the connection.
    Err(match (status, proxy.map(|it| format!("{}:{}", it.host(), it.port()))) {
        (Some(status), _) if is_portal(status) => WebError::CaptivePortal { host, status },
        (_, None) => WebError::Absent(detail),
        (Some(407), Some(proxy)) => ProxyError::Credentials { proxy }.into(),
        (Some(..500), Some(_)) => WebError::NoWebSocket { host, detail },
        (_, Some(proxy)) => ProxyError::Upstream { proxy, target, detail }.into(),
    })
}

fn absent(error: impl Display) -> WebError {
    WebError::Absent(error.to_string())
}

/// Runs the TLS and WebSocket handshakes.
async fn upgrade(stream: TcpStream, host: &str) -> Result<TunnelPipe, tungstenite::Error> {
    configure_socket(&stream, TunnelMode::Tls)?;
    let next_hop = stream.peer_addr()?;
    let name =
        ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?;
    let provider = crate::pki::crypto_provider();
    let verifier = AnyCertificate(provider.signature_verification_algorithms.supported_schemes());
    let mut tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    let stream = TlsConnector::from(Arc::new(tls)).connect(name, stream).await?;
    let limits = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .max_frame_size(Some(MESSAGE_BYTES_MAX))
        .max_message_size(Some(MESSAGE_BYTES_MAX));
    let url = format!("wss://{host}{PATH}");
    let (socket, _) =
        tokio_tungstenite::client_async_with_config(url, stream, Some(limits)).await?;
    let (sent, received) = socket.split();
    let received = received.try_filter_map(|it| ready(Ok(it.is_binary().then(|| it.into_data()))));
    let sent = sent.sink_map_err(io::Error::other).with(|bytes| ready(Ok(Message::Binary(bytes))));
    Ok(TunnelPipe::new(next_hop, received.map_err(io::Error::other), sent))
}

/// Accepts any server, for the reason in the module's documentation. Never use it for anything else.
#[derive(Debug)]
struct AnyCertificate(Vec<SignatureScheme>);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.clone()
    }
}
