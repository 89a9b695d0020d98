//! Dials sessions.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use novacron_protocol::codec;
use novacron_protocol::limits::HELLO_BYTES_MAX;
use novacron_protocol::version::Version;
use novacron_protocol::wire::Class;
use novacron_protocol::wire::hello::{Hello, HelloAnswer, HelloRefusal, Peer};
use quinn::ConnectionError;
use tokio::net::TcpStream;

use super::accept::peer_certificate;
use super::{ConnectError, Core};
use crate::certificate::CertificateError;
use crate::close::CloseReason;
use crate::driver::Purpose;
use crate::quic::{self, Dial};
use crate::session::connection::Connection;
use crate::session::reader::{FrameReader, ReadFailure};
use crate::session::writer::{FrameWriter, framed};
use crate::session::{Agreement, Session, SessionError};
use crate::tls::{self, AcceptorCheck, Expected};
use crate::{Identity, driver};

/// Name that TLS wants and nobody looks at: peers are known by their certificates' URIs.
pub(crate) const SERVER_NAME: &str = "novacron";

/// Whether a peer close by listens on TCP. Farther away there are no larger packets to look for.
pub(super) async fn is_near(addr: SocketAddr) -> bool {
    let opened = tokio::time::timeout(NEAR_WITHIN, TcpStream::connect(addr)).await;
    matches!(opened, Ok(Ok(_)))
}

/// A few round trips in one building, and a busy processor.
const NEAR_WITHIN: Duration = Duration::from_millis(10);

/// Dials `addr` and agrees on a session.
pub(super) async fn session(
    core: &Core,
    addr: SocketAddr,
    expected: Option<Peer>,
    purpose: Purpose,
    idle_timeout: Duration,
) -> Result<Session, ConnectError> {
    let deadline = core.options.connect_timeout;
    let attempt =
        tokio::time::timeout(deadline, attempt(core, addr, expected, purpose, idle_timeout));
    attempt.await.unwrap_or_else(|_| {
        Err(ConnectError::Unreachable { addr, detail: format!("no answer within {deadline:?}") })
    })
}

async fn attempt(
    core: &Core,
    addr: SocketAddr,
    expected: Option<Peer>,
    purpose: Purpose,
    idle_timeout: Duration,
) -> Result<Session, ConnectError> {
    let own = core.identity.current();
    let expected = match expected {
        Some(peer) => Expected::Peer(Arc::clone(&own), peer),
        None => Expected::AnyMember(Arc::clone(&own)),
    };
    let check = AcceptorCheck::new(expected);
    let tls = tls::session_dialler(&own, Arc::clone(&check));
    let dial = Dial { tls, idle_timeout, purpose };
    let quic = connect(&core.quic, dial, addr, &check).await?;
    let connection = Connection::new(quic, Arc::clone(&core.closing));
    let theirs = peer_certificate(&connection.quic).ok_or_else(|| ConnectError::Untrusted {
        addr,
        detail: "it showed no certificate".into(),
    })?;
    if core.revoked.borrow().covers(&theirs) {
        connection.close(CloseReason::Revoked);
        return Err(ConnectError::Untrusted { addr, detail: "its identity was revoked".into() });
    }
    let version = greet(core, &own, &connection, addr).await?;
    Ok(core.start_session(Agreement {
        connection,
        version,
        theirs,
        identity: Arc::clone(&core.identity),
        shown: own.serial(),
        revoked: Arc::clone(&core.revoked),
    }))
}

/// The QUIC and TLS handshakes.
pub(crate) async fn connect(
    endpoint: &driver::Endpoint,
    dial: Dial,
    addr: SocketAddr,
    check: &AcceptorCheck,
) -> Result<driver::Connection, ConnectError> {
    let connecting = endpoint
        .connect(quic::client_config(&dial), addr, SERVER_NAME, dial.tls, dial.purpose)
        .map_err(|error| ConnectError::Unreachable { addr, detail: error.to_string() })?;
    let connection = connecting.established().await.map_err(|error| match check.problem() {
        Some(CertificateError::WrongPeer { found: Peer::Member(found), .. }) => {
            ConnectError::Another { addr, found: *found }
        }
        Some(problem) => ConnectError::Untrusted { addr, detail: problem.to_string() },
        None => ConnectError::Unreachable { addr, detail: error.to_string() },
    })?;
    quic::open_up(&connection);
    Ok(connection)
}

/// Asks the one question of a connection that is no session yet.
pub(crate) async fn ask(quic: &driver::Connection, question: Bytes) -> Result<Bytes, ReadFailure> {
    let (send, recv) = quic.open_bi(Class::Command).await.map_err(ReadFailure::Lost)?;
    // When the write fails, reading tells why.
    let _ = FrameWriter::new(send).write_last(question).await;
    let answer = FrameReader::new(recv, HELLO_BYTES_MAX).expect_frame().await;
    answer.map_err(|failure| quic.close_reason().map_or(failure, ReadFailure::Lost))
}

/// Says hello and reads the answer.
async fn greet(
    core: &Core,
    own: &Identity,
    connection: &Connection,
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
    let answer = ask(&connection.quic, frame).await.map_err(|failure| match failure {
        ReadFailure::Lost(error) => broken(connection, addr, &error),
        failure => violation(&failure),
    })?;
    match codec::decode(&answer, HELLO_BYTES_MAX).map_err(|error| violation(&error))? {
        HelloAnswer::Welcome { version, software } => {
            let offered = core.options.versions;
            if !(offered.oldest..=offered.newest).contains(&version) {
                return Err(violation(&format_args!("it chose {version}, which was not offered")));
            }
            tracing::debug!(%addr, %version, %software, "session is up");
            Ok(version)
        }
        HelloAnswer::Refused(refusal) => {
            connection.close(CloseReason::Finished);
            Err(ConnectError::Refused { addr, refusal })
        }
    }
}

/// Why the connection broke between TLS and the hello's answer. In TLS 1.3 that is also where a
/// peer tells that it does not like our certificate.
fn broken(connection: &Connection, addr: SocketAddr, error: &ConnectionError) -> ConnectError {
    if let ConnectionError::ConnectionClosed(close) = error
        && is_certificate_alert(close.error_code.into())
    {
        let detail = String::from_utf8_lossy(&close.reason).into_owned();
        return ConnectError::NotAccepted { addr, detail };
    }
    match connection.explain(error.clone()) {
        SessionError::Closed(CloseReason::Revoked) => {
            ConnectError::Refused { addr, refusal: HelloRefusal::Revoked }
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

/// TLS alerts about certificates (RFC 8446 section 6: 42 to 49, 116), as QUIC error codes.
fn is_certificate_alert(code: u64) -> bool {
    matches!(code.checked_sub(0x100), Some(42..=49 | 51 | 116))
}
