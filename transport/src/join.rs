//! The join protocol: a new node sends a token and a CSR, and receives a certificate.
//!
//! The token pins the CA's fingerprint, so the node reveals the token's secret only to a real
//! member. The secret is the node's only credential.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use novacron_protocol::encoding::codec;
use novacron_protocol::federation::peer::{PeerContact, PeeringRequest};
use novacron_protocol::federation::token::PeerToken;
use novacron_protocol::identity::pki::TrustBundle;
use novacron_protocol::limits::HELLO_BYTES_MAX;
use novacron_protocol::wire::join::{AdmissionRequest, JoinRejection, JoinRequest, JoinResponse};
use novacron_protocol::wire::join_token::JoinToken;
use novacron_protocol::{ClusterId, DialAddress};

use crate::close::CloseReason;
use crate::dns;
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

/// Sends the join request to each member listed in the token, in order, until one gives a response
/// other than `Unavailable`.
///
/// # Errors
/// The last [`JoinError`] if no member responded.
pub async fn join_any(token: &JoinToken, request: &JoinRequest) -> Result<JoinResponse, JoinError> {
    let pinned =
        ExpectedServer::Pinned { cluster: token.cluster, fingerprint: token.ca_fingerprint };
    let request = AdmissionRequest::Join(request.clone());
    request_admission(&token.members, &pinned, &request)
        .await
        .expect("a token names at least one member")
}

/// Asks the cluster that created `token` to accept `cluster`, with `contact`, as its peer.
///
/// # Errors
/// As for [`join_any`].
pub async fn request_peering(
    token: &PeerToken,
    cluster: ClusterId,
    contact: PeerContact,
) -> Result<JoinResponse, JoinError> {
    let pinned =
        ExpectedServer::Pinned { cluster: token.cluster, fingerprint: token.ca_fingerprint };
    let request = PeeringRequest { token: token.id, secret: token.secret, cluster, contact };
    request_admission(&token.members, &pinned, &AdmissionRequest::Peer(request))
        .await
        .expect("a token names at least one member")
}

/// Sends `request` to each IP address of each member until one gives a response other than
/// `Unavailable`. Returns `None` if `members` is empty.
pub(crate) async fn request_admission(
    members: &[DialAddress],
    pinned: &ExpectedServer,
    request: &AdmissionRequest,
) -> Option<Result<JoinResponse, JoinError>> {
    let (mut busy, mut failure) = (None, None);
    let mut fail = |error: JoinError| {
        tracing::info!("cannot request a certificate: {error}");
        failure = Some(error);
    };
    for member in members {
        let addrs = dns::resolve(member).await.unwrap_or_else(|error| {
            fail(error.into());
            Vec::new()
        });
        for addr in addrs {
            match tokio::time::timeout(JOIN_TIMEOUT, send_request(addr, pinned, request)).await {
                Ok(Ok(response @ JoinResponse::Rejected(JoinRejection::Unavailable(_)))) => {
                    busy = Some(response);
                }
                Ok(Ok(response)) => return Some(Ok(response)),
                Ok(Err(error)) => fail(error),
                Err(_) => {
                    let detail = format!("no response within {JOIN_TIMEOUT:?}");
                    fail(JoinError::Unreachable { addr, detail });
                }
            }
        }
    }
    busy.map(Ok).or_else(|| failure.map(Err))
}

async fn send_request(
    addr: SocketAddr,
    pinned: &ExpectedServer,
    request: &AdmissionRequest,
) -> Result<JoinResponse, JoinError> {
    let violation =
        |detail: &dyn std::fmt::Display| JoinError::Violation { addr, detail: detail.to_string() };
    let connection = connect(addr, pinned).await?;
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
    match named_cluster(&response).zip(pinned.pin()) {
        Some(((cluster, trust), (expected, pin)))
            if cluster != expected
                || trust.authorities.iter().all(|ca| fingerprint(&ca.root) != pin) =>
        {
            Err(violation(&"the member's response and certificate are for different clusters"))
        }
        _ => Ok(response),
    }
}

/// Connects from a temporary socket, because a joining node has no endpoint yet.
async fn connect(
    addr: SocketAddr,
    pinned: &ExpectedServer,
) -> Result<Arc<PeerConnection>, JoinError> {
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
    let check = ServerVerifier::new(pinned.clone());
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

fn named_cluster(response: &JoinResponse) -> Option<(ClusterId, &TrustBundle)> {
    match response {
        JoinResponse::Host(welcome) => Some((welcome.cluster, &welcome.trust)),
        JoinResponse::Member(welcome) => Some((welcome.cluster, &welcome.trust)),
        JoinResponse::Peer { cluster, contact } => Some((*cluster, &contact.trust)),
        JoinResponse::Rejected(_) => None,
    }
}
