//! Opens outbound sessions.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use novacron_protocol::encoding::codec;
use novacron_protocol::limits::HELLO_BYTES_MAX;
use novacron_protocol::version::Version;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::hello::{Hello, HelloRejection, HelloResponse, Peer};
use quinn::ConnectionError;
use tokio::net::TcpStream;

use super::accept::peer_certificate;
use super::{ConnectError, EndpointContext};
use crate::close::CloseReason;
use crate::driver::config::{self, DialConfig};
use crate::driver::{DialPurpose, IndirectRoute};
use crate::pki::certificate::CertificateError;
use crate::pki::tls::{self, ExpectedServer, ServerVerifier};
use crate::session::connection::PeerConnection;
use crate::session::reader::{FrameReader, ReadFailure};
use crate::session::writer::framed;
use crate::session::{Session, SessionError, SessionParams};
use crate::{Identity, driver};

/// Placeholder TLS server name. Peers are identified by the URI in their certificate.
pub(crate) const SERVER_NAME: &str = "novacron";

/// Returns whether `addr` appears to be on the same LAN, judged by how quickly it accepts a TCP
/// connection. Tunnelling large QUIC packets through TCP pays off only on a LAN.
pub(super) async fn is_near(addr: SocketAddr) -> bool {
    let opened = tokio::time::timeout(NEAR_CONNECT_TIMEOUT, TcpStream::connect(addr)).await;
    matches!(opened, Ok(Ok(_)))
}

/// Maximum TCP connect time for a peer to count as being on the same LAN. It allows a few LAN round
/// trips plus CPU scheduling delay.
const NEAR_CONNECT_TIMEOUT: Duration = Duration::from_millis(10);

/// Where a connection attempt goes.
#[derive(Debug)]
pub(crate) struct DialTarget {
    /// The peer's address for UDP. With a `route`, the connection changes to it if it works.
    addr: Option<SocketAddr>,
    route: Option<IndirectRoute>,
    /// The address that errors name.
    pub(crate) shown: SocketAddr,
}

impl DialTarget {
    pub(crate) fn direct(addr: SocketAddr) -> Self {
        Self { addr: Some(addr), route: None, shown: addr }
    }

    pub(crate) fn indirect(route: IndirectRoute, addr: Option<SocketAddr>) -> Self {
        let shown = addr.or(route.next_hop()).expect("a new route has its first pipe");
        Self { addr, route: Some(route), shown }
    }
}

/// The timers of a session.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SessionTimers {
    /// QUIC's idle timeout, which limits the keep-alive interval for good.
    idle: Duration,
    response: Duration,
}

impl SessionTimers {
    /// For a session that ends `timeout` after its last packet.
    pub(crate) fn fixed(timeout: Duration) -> Self {
        Self { idle: timeout, response: timeout }
    }

    /// For a session that may be quiet for long, and ends if a packet is unanswered for `response`.
    pub(crate) fn quiet(response: Duration) -> Self {
        Self { idle: QUIET_IDLE_TIMEOUT, response }
    }
}

/// QUIC's idle timeout of the sessions between hosts and members.
pub(super) const QUIET_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The usual keep-alive interval. It suits a peer with a shorter idle timeout too.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_millis(2_500);

/// Connects to `target` and negotiates a session, within the connect timeout.
pub(super) async fn session(
    core: &EndpointContext,
    target: DialTarget,
    expected: ExpectedServer,
    purpose: DialPurpose,
    timers: SessionTimers,
) -> Result<Session, ConnectError> {
    // A relay doubles the round-trip time.
    let hops = if target.route.is_some() { 2 } else { 1 };
    let (addr, deadline) = (target.shown, core.options.connect_timeout * hops);
    let attempt = tokio::time::timeout(deadline, attempt(core, target, expected, purpose, timers));
    attempt.await.unwrap_or_else(|_| {
        Err(ConnectError::Unreachable { addr, detail: format!("no response within {deadline:?}") })
    })
}

async fn attempt(
    core: &EndpointContext,
    target: DialTarget,
    expected: ExpectedServer,
    purpose: DialPurpose,
    timers: SessionTimers,
) -> Result<Session, ConnectError> {
    let (own, addr) = (core.identity.current(), target.shown);
    let check = ServerVerifier::new(expected);
    let tls = tls::session_client(&own, Arc::clone(&check));
    let dial = DialConfig { tls, idle_timeout: timers.idle, purpose };
    let quic = connect(&core.quic, dial, target, &check).await?;
    quic.set_keep_alive(KEEP_ALIVE.min(timers.response / 4));
    quic.set_response_timeout(timers.response);
    let connection = PeerConnection::new(quic, Arc::clone(&core.closing));
    let theirs = peer_certificate(&connection.quic).ok_or_else(|| ConnectError::Untrusted {
        addr,
        detail: "it presented no certificate".into(),
    })?;
    if core.is_revoked(&theirs) {
        connection.close(CloseReason::Revoked);
        return Err(ConnectError::Untrusted { addr, detail: "its identity was revoked".into() });
    }
    let version = exchange_hello(core, &own, &connection, addr).await.inspect_err(|error| {
        let is_refused = matches!(
            (error, own.peer(), theirs.peer),
            (ConnectError::NotAccepted { .. }, Peer::Host(_), Peer::Member(_))
        );
        if is_refused && !core.is_foreign(&theirs) && own.has_older_ca_than(&theirs) {
            core.identity.handle_refused(own.serial());
        }
    })?;
    Ok(core.start_session(SessionParams {
        connection,
        version,
        theirs,
        identity: Arc::clone(&core.identity),
        presented: own.serial(),
        revoked: Arc::clone(&core.revoked),
    }))
}

/// Performs the QUIC and TLS handshakes.
pub(crate) async fn connect(
    endpoint: &driver::QuicEndpoint,
    dial: DialConfig,
    DialTarget { addr: udp, route, shown: addr }: DialTarget,
    check: &ServerVerifier,
) -> Result<driver::QuicConnection, ConnectError> {
    let connecting = endpoint
        .connect(config::client_config(&dial), udp, route, SERVER_NAME, dial.tls, dial.purpose)
        .map_err(|error| ConnectError::Unreachable { addr, detail: error.to_string() })?;
    let connection = connecting.established().await.map_err(|error| match check.problem() {
        Some(CertificateError::WrongPeer { found: Peer::Member(found), .. }) => {
            ConnectError::WrongMember { addr, found: *found }
        }
        Some(problem) => ConnectError::Untrusted { addr, detail: problem.to_string() },
        None => ConnectError::Unreachable { addr, detail: error.to_string() },
    })?;
    connection.set_keep_alive(KEEP_ALIVE);
    config::raise_limits(&connection, config::CALLS_MAX);
    Ok(connection)
}

/// Sends the first request on a new connection (hello or join) and reads the response frame.
pub(crate) async fn first_request(
    quic: &driver::QuicConnection,
    request: Bytes,
) -> Result<Bytes, ReadFailure> {
    let (mut send, recv) = quic.open_bi(TrafficClass::Command).await.map_err(ReadFailure::Lost)?;
    // Ignore a write error, because reading the response below reports why the connection failed.
    let _ = send.write_last(request).await;
    let response = FrameReader::new(recv, HELLO_BYTES_MAX).expect_frame().await;
    response.map_err(|failure| quic.close_reason().map_or(failure, ReadFailure::Lost))
}

/// Sends the hello and returns the negotiated version.
async fn exchange_hello(
    core: &EndpointContext,
    own: &Identity,
    connection: &PeerConnection,
    addr: SocketAddr,
) -> Result<Version, ConnectError> {
    let hello = Hello {
        versions: core.options.versions,
        cluster: own.cluster(),
        software: core.options.software.clone(),
    };
    let violation = |detail: &dyn std::fmt::Display| {
        let detail = detail.to_string();
        connection.close(CloseReason::Violation(detail.clone()));
        ConnectError::Violation { addr, detail }
    };
    let frame = framed(None, &hello).map_err(|error| violation(&error))?;
    let response =
        first_request(&connection.quic, frame).await.map_err(|failure| match failure {
            ReadFailure::Lost(error) => hello_error(connection, addr, &error),
            failure => violation(&failure),
        })?;
    match codec::decode(&response, HELLO_BYTES_MAX).map_err(|error| violation(&error))? {
        HelloResponse::Welcome { version, software } => {
            let offered = core.options.versions;
            if !(offered.oldest..=offered.newest).contains(&version) {
                return Err(violation(&format_args!(
                    "the peer chose {version}, which was not offered"
                )));
            }
            tracing::debug!(%addr, %version, %software, "session established");
            Ok(version)
        }
        HelloResponse::Rejected(rejection) => {
            connection.close(CloseReason::Finished);
            Err(ConnectError::Rejected { addr, rejection })
        }
    }
}

/// Converts an error that occurred while the client waited for the server's response to its hello.
///
/// The error may mean that the server rejected our certificate. A TLS 1.3 client learns of that
/// only after its own side of the handshake has completed.
fn hello_error(
    connection: &PeerConnection,
    addr: SocketAddr,
    error: &ConnectionError,
) -> ConnectError {
    if let ConnectionError::ConnectionClosed(close) = error
        && is_certificate_alert(close.error_code.into())
    {
        let detail = String::from_utf8_lossy(&close.reason).into_owned();
        return ConnectError::NotAccepted { addr, detail };
    }
    match connection.session_error(error.clone()) {
        SessionError::Closed(CloseReason::Revoked) => {
            ConnectError::Rejected { addr, rejection: HelloRejection::Revoked }
        }
        SessionError::Closed(reason @ CloseReason::Violation(_)) => {
            ConnectError::Violation { addr, detail: reason.to_string() }
        }
        SessionError::Closed(reason) => {
            ConnectError::NotAccepted { addr, detail: reason.to_string() }
        }
        other => ConnectError::Unreachable { addr, detail: other.to_string() },
    }
}

/// Returns whether QUIC error `code` carries a TLS alert that can indicate a rejected certificate
/// (RFC 8446, section 6: alerts 42 to 49, 51 and 116).
fn is_certificate_alert(code: u64) -> bool {
    matches!(code.checked_sub(0x100), Some(42..=49 | 51 | 116))
}
