//! Tests the way to a member, and names what is in the way.
//!
//! A probe uses the handshake of a join, which needs no certificate. It is therefore safe beside a
//! running agent, whose session a second one would replace.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::DialAddress;
use novacron_protocol::wire::join_token::JoinToken;
use novacron_transport_core::fallback::PacketTransport;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use crate::pki::tls::ExpectedServer;
use crate::web::{self, WebError};
use crate::{CloseReason, ConnectError, Identity, dns, join};

/// Size of an IPv4 and a UDP header.
const HEADER_BYTES: usize = 28;
/// UDP payloads: the smallest that QUIC needs, and the largest on Ethernet with IPv4.
const SMALL_BYTES: usize = 1_200;
const LARGE_BYTES: usize = 1_472;
const COPIES: usize = 4;
const ANSWER_TIMEOUT: Duration = Duration::from_millis(750);
const PORTAL_TIMEOUT: Duration = Duration::from_secs(3);

/// The cluster that a probe expects.
#[derive(Debug, Clone)]
pub struct ProbeTrust(ExpectedServer);

impl ProbeTrust {
    pub fn of_identity(identity: Identity) -> Self {
        Self(ExpectedServer::AnyMember(Arc::new(identity)))
    }

    pub fn of_token(token: &JoinToken) -> Self {
        Self(ExpectedServer::Pinned { cluster: token.cluster, fingerprint: token.ca_fingerprint })
    }
}

/// The way on which a member answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbedPath {
    pub transport: PacketTransport,
    /// The member, or the proxy or web port in front of it.
    pub next_hop: SocketAddr,
    /// Set if large packets are dropped without an ICMP message: the largest IPv4 packet that arrives.
    pub black_hole_above_bytes: Option<usize>,
}

/// Connects to the member at `address` and disconnects again. Takes up to about 30 s.
///
/// # Errors
/// Why the member cannot be reached or trusted.
pub async fn probe(address: &DialAddress, trust: &ProbeTrust) -> Result<ProbedPath, ConnectError> {
    let connection = match Box::pin(join::connect(address, &trust.0)).await {
        Ok(connection) => connection,
        Err(error @ ConnectError::Unreachable { .. }) => {
            return Err(find_portal(address).await.map_or(error, ConnectError::Blocked));
        }
        Err(error) => return Err(error),
    };
    let (transport, next_hop) =
        (connection.quic.stats().transport, connection.quic.remote_address());
    connection.close(CloseReason::Finished);
    let black_hole_above_bytes = match transport {
        PacketTransport::Udp => find_black_hole(next_hop).await,
        PacketTransport::Tunnel => None,
    };
    Ok(ProbedPath { transport, next_hop, black_hole_above_bytes })
}

/// Most portals intercept only plain HTTP, and drop everything else.
async fn find_portal(address: &DialAddress) -> Option<WebError> {
    let (host, addr) = (web::host_of(address), *dns::resolve(address).await.ok()?.first()?);
    let url = format!("http://{}/", SocketAddr::new(addr.ip(), 80));
    let get = move || {
        let client =
            novacron_http::config(&[]).timeout_global(Some(PORTAL_TIMEOUT)).build().new_agent();
        client.get(url).call().map(|response| response.status().as_u16())
    };
    let status = tokio::task::spawn_blocking(get).await.ok()?.ok()?;
    web::is_portal(status).then_some(WebError::CaptivePortal { host, status })
}

/// The kernel fragments a large packet once a router has reported its MTU, so a copy of it is lost
/// again only in a black hole.
async fn find_black_hole(member: SocketAddr) -> Option<usize> {
    if is_answered(member, LARGE_BYTES).await || !is_answered(member, SMALL_BYTES).await {
        return None;
    }
    let (mut arrives, mut lost) = (SMALL_BYTES, LARGE_BYTES);
    while lost - arrives > 32 {
        let middle = arrives.midpoint(lost);
        *(if is_answered(member, middle).await { &mut arrives } else { &mut lost }) = middle;
    }
    Some(arrives + HEADER_BYTES)
}

/// Sends packets of `bytes` with a reserved QUIC version, which a server answers with a list of its
/// versions (RFC 9000, sections 6 and 15).
async fn is_answered(member: SocketAddr, bytes: usize) -> bool {
    let any: SocketAddr = match member {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let Ok(socket) = UdpSocket::bind(any).await else { return false };
    // A long header, the version, and a destination connection ID of eight zeros.
    let mut packet = vec![0xc0, 0x1a, 0x2a, 0x3a, 0x4a, 8];
    packet.resize(bytes, 0);
    for _ in 0..COPIES {
        let _ = socket.send_to(&packet, member).await;
        if let Ok(Ok(_)) = timeout(ANSWER_TIMEOUT, socket.recv_from(&mut [0; 256])).await {
            return true;
        }
    }
    false
}
