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
use novacron_protocol::wire::claim::{ClaimRequest, ClusterContact, TpmKeyHash};
use novacron_protocol::wire::join::{
    AdmissionRequest, ClaimResponse, JoinRejection, JoinRequest, JoinResponse,
};
use novacron_protocol::wire::join_token::JoinToken;
use novacron_protocol::{ClusterId, DialAddress, Digest};
use tokio::time::timeout;

use crate::close::CloseReason;
use crate::driver::config::{self, DialConfig};
use crate::driver::{self, DialPurpose};
use crate::endpoint::dial::{self, DialTarget};
use crate::endpoint::{ConnectError, JoinError, reach};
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

/// Asks the cluster at `contact` whether an admin has claimed this machine.
///
/// # Errors
/// As for [`join_any`].
pub async fn request_claim(
    contact: &ClusterContact,
    request: &ClaimRequest,
) -> Result<JoinResponse, JoinError> {
    let pinned =
        ExpectedServer::Pinned { cluster: contact.cluster, fingerprint: contact.ca_fingerprint };
    request_admission(&contact.members, &pinned, &AdmissionRequest::Claim(request.clone()))
        .await
        .expect("a contact names at least one member")
}

/// Hashes a TPM's endorsement key (DER).
pub fn tpm_key_hash(endorsement_key: &[u8]) -> TpmKeyHash {
    TpmKeyHash(Digest(fingerprint(endorsement_key)))
}

/// Sends `request` to each member until one gives a response other than
/// `Unavailable`. Returns `None` if `members` is empty.
pub(crate) async fn request_admission(
    members: &[DialAddress],
    pinned: &ExpectedServer,
    request: &AdmissionRequest,
) -> Option<Result<JoinResponse, JoinError>> {
    let (mut busy, mut failure) = (None, None);
    for member in members {
        match Box::pin(send_request(member, pinned, request)).await {
            Ok(response @ JoinResponse::Rejected(JoinRejection::Unavailable(_))) => {
                busy = Some(response);
            }
            Ok(response) => return Some(Ok(response)),
            Err(error) => {
                tracing::info!("cannot request a certificate: {error}");
                failure = Some(error);
            }
        }
    }
    busy.map(Ok).or_else(|| failure.map(Err))
}

async fn send_request(
    member: &DialAddress,
    pinned: &ExpectedServer,
    request: &AdmissionRequest,
) -> Result<JoinResponse, JoinError> {
    let connection = connect(member, pinned).await.map_err(join_error)?;
    let addr = connection.quic.remote_address();
    let violation =
        |detail: &dyn std::fmt::Display| JoinError::Violation { addr, detail: detail.to_string() };
    let lost = |error: quinn::ConnectionError| JoinError::Unreachable {
        addr,
        detail: connection.session_error(error).to_string(),
    };
    let frame = framed(None, request).map_err(|error| violation(&error))?;
    let late =
        |_| JoinError::Unreachable { addr, detail: format!("no response within {JOIN_TIMEOUT:?}") };
    let response = timeout(JOIN_TIMEOUT, dial::first_request(&connection.quic, frame)).await;
    let response = response.map_err(late)?.map_err(|failure| match failure {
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

/// Connects to `member` without a client certificate.
pub(crate) async fn connect(
    member: &DialAddress,
    pinned: &ExpectedServer,
) -> Result<Arc<PeerConnection>, ConnectError> {
    reach::by_any_route(member, None, |target| connect_to(target, pinned)).await
}

/// Connects from a temporary socket, because a joining node has no endpoint yet.
async fn connect_to(
    target: DialTarget,
    pinned: &ExpectedServer,
) -> Result<Arc<PeerConnection>, ConnectError> {
    let addr = target.shown;
    let local: SocketAddr = match addr {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let endpoint = config::socket(local)
        .and_then(|socket| {
            driver::QuicEndpoint::new(quinn::EndpointConfig::default(), None, socket)
        })
        .map_err(|error| ConnectError::Unreachable { addr, detail: error.to_string() })?;
    let check = ServerVerifier::new(pinned.clone());
    let tls = tls::join_client(Arc::clone(&check));
    let dial = DialConfig { tls, idle_timeout: IDLE_TIMEOUT, purpose: DialPurpose::General };
    let quic = dial::connect(&endpoint, dial, target, &check).await?;
    Ok(PeerConnection::new(quic, Arc::new(OnceLock::new())))
}

fn join_error(error: ConnectError) -> JoinError {
    match error {
        ConnectError::Unresolved(error) => error.into(),
        ConnectError::Blocked(error) => JoinError::Blocked(error),
        ConnectError::Untrusted { addr, detail } => JoinError::WrongCluster { addr, detail },
        ConnectError::Unreachable { addr, detail } => JoinError::Unreachable { addr, detail },
        ConnectError::WrongMember { addr, .. }
        | ConnectError::NotAccepted { addr, .. }
        | ConnectError::Rejected { addr, .. }
        | ConnectError::Violation { addr, .. } => {
            JoinError::Unreachable { addr, detail: error.to_string() }
        }
    }
}

fn named_cluster(response: &JoinResponse) -> Option<(ClusterId, &TrustBundle)> {
    match response {
        JoinResponse::Host(welcome)
        | JoinResponse::Claim(ClaimResponse::Claimed { welcome, .. }) => {
            Some((welcome.cluster, &welcome.trust))
        }
        JoinResponse::Member(welcome) => Some((welcome.cluster, &welcome.trust)),
        JoinResponse::Peer { cluster, contact } => Some((*cluster, &contact.trust)),
        JoinResponse::Rejected(_) | JoinResponse::Claim(_) => None,
    }
}
