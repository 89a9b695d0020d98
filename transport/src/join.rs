//! The join protocol: a new node sends a token and a CSR, and receives a certificate.
//!
//! The token pins the CA's fingerprint, so the node reveals the token's secret only to a real
//! member. The secret is the node's only credential.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use novacron_protocol::ClusterId;
use novacron_protocol::encoding::codec;
use novacron_protocol::limits::HELLO_BYTES_MAX;
use novacron_protocol::wire::join::{JoinRejection, JoinRequest, JoinResponse};
use novacron_protocol::wire::join_token::JoinToken;

use crate::close::CloseReason;
use crate::driver::config::{self, DialConfig};
use crate::driver::{self, DialPurpose};
use crate::endpoint::{ConnectError, JoinError, dial};
use crate::pki::authority::fingerprint;
use crate::pki::tls::{self, ExpectedServer, ServerVerifier};
use crate::session::connection::PeerConnection;
use crate::session::reader::ReadFailure;
use crate::session::writer::framed;

/// Timeout for a join. It is long because redeeming the token needs a Raft commit.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends a join request to the member at `addr`. Both its certificate and its response must match
/// the CA and cluster that the token pins.
///
/// # Errors
/// [`JoinError`] if no valid response arrives.
pub async fn join(
    addr: SocketAddr,
    token: &JoinToken,
    request: &JoinRequest,
) -> Result<JoinResponse, JoinError> {
    tokio::time::timeout(JOIN_TIMEOUT, send_request(addr, token, request)).await.unwrap_or_else(
        |_| {
            Err(JoinError::Unreachable {
                addr,
                detail: format!("no response within {JOIN_TIMEOUT:?}"),
            })
        },
    )
}

/// Sends the join request to each member listed in the token, in order, until one gives a response
/// other than `Unavailable`.
///
/// # Errors
/// The last [`JoinError`] if no member responded.
pub async fn join_any(token: &JoinToken, request: &JoinRequest) -> Result<JoinResponse, JoinError> {
    let mut last = None;
    for addr in &token.members {
        match join(*addr, token, request).await {
            busy @ Ok(JoinResponse::Rejected(JoinRejection::Unavailable(_))) => last = Some(busy),
            Ok(response) => return Ok(response),
            Err(error) => {
                tracing::info!(%addr, "cannot join: {error}");
                last = last.filter(Result::is_ok).or(Some(Err(error)));
            }
        }
    }
    last.expect("a token names at least one member")
}

async fn send_request(
    addr: SocketAddr,
    token: &JoinToken,
    request: &JoinRequest,
) -> Result<JoinResponse, JoinError> {
    let violation =
        |detail: &dyn std::fmt::Display| JoinError::Violation { addr, detail: detail.to_string() };
    let connection = connect(addr, token).await?;
    let lost = |error: quinn::ConnectionError| JoinError::Unreachable {
        addr,
        detail: connection.session_error(error).to_string(),
    };
    let frame = framed(None, request).map_err(|error| violation(&error))?;
    let response =
        dial::first_request(&connection.quic, frame).await.map_err(|failure| match failure {
            ReadFailure::Lost(error) => lost(error),
            failure => violation(&failure),
        })?;
    let response = codec::decode(&response, HELLO_BYTES_MAX).map_err(|error| violation(&error))?;
    connection.close(CloseReason::Finished);
    match named_cluster(&response) {
        Some((cluster, ca))
            if cluster != token.cluster || fingerprint(ca) != token.ca_fingerprint =>
        {
            Err(violation(&"the member's response and certificate are for different clusters"))
        }
        _ => Ok(response),
    }
}

/// Connects from a temporary socket, because a joining node has no endpoint yet.
async fn connect(addr: SocketAddr, token: &JoinToken) -> Result<Arc<PeerConnection>, JoinError> {
    let unreachable = |detail: String| JoinError::Unreachable { addr, detail };
    let local: SocketAddr = match addr {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let endpoint = config::socket(local)
        .and_then(|socket| {
            driver::QuicEndpoint::new(quinn::EndpointConfig::default(), None, socket)
        })
        .map_err(|error| unreachable(error.to_string()))?;
    let expected =
        ExpectedServer::Pinned { cluster: token.cluster, fingerprint: token.ca_fingerprint };
    let check = ServerVerifier::new(expected);
    let tls = tls::join_client(Arc::clone(&check));
    let dial = DialConfig { tls, idle_timeout: IDLE_TIMEOUT, purpose: DialPurpose::General };
    match dial::connect(&endpoint, dial, addr, &check).await {
        Ok(quic) => Ok(PeerConnection::new(quic, Arc::new(OnceLock::new()))),
        Err(ConnectError::Untrusted { detail, .. }) => {
            Err(JoinError::WrongCluster { addr, detail })
        }
        Err(ConnectError::Unreachable { detail, .. }) => Err(unreachable(detail)),
        Err(other) => Err(unreachable(other.to_string())),
    }
}

fn named_cluster(response: &JoinResponse) -> Option<(ClusterId, &[u8])> {
    match response {
        JoinResponse::Host(welcome) => Some((welcome.cluster, &welcome.ca)),
        JoinResponse::Member(welcome) => Some((welcome.cluster, &welcome.ca)),
        JoinResponse::Rejected(_) => None,
    }
}
