//! QUIC configuration: flow control windows, stream limits, timeouts and stateless reset keys.
//!
//! Unread bulk data must not fill the connection's flow control window, because that would block
//! urgent messages too. The window is therefore large enough for all seven message streams (one per
//! traffic class) plus [`BODIES_MAX`] streamed RPC bodies. It reserves no space for the byte
//! streams that migrations use (`Channel`). Code that opens many of those must keep reading them.
//!
//! Each stream holds at most [`STREAM_WINDOW`] unread bytes in quinn-proto, and the same amount in
//! our own buffers. This memory is allocated on demand. The windows limit how much of it an
//! authenticated peer can consume.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::{AckFrequencyConfig, Dir, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt};
use quinn_proto::{ConnectionId, HashedConnectionIdGenerator};
use ring::{digest, hmac};
use socket2::{Domain, Protocol, Socket, Type};

use super::congestion::AcpFactory;
use super::connection::QuicConnection;
use super::tunnel::PACKET_BYTES_MAX;
use super::tunnel_connector::DialPurpose;
use crate::pki::identity::{Identity, IdentityStore};
use crate::pki::tls;

/// Maximum number of streamed RPC bodies that one side of a session sends concurrently. Further
/// bodies wait.
pub(crate) const BODIES_MAX: usize = 8;
/// Maximum concurrent RPCs per side of a session. The limit is high because Raft followers forward
/// bursts of proposals to the leader. Each proposal occupies one RPC until it commits.
pub(crate) const CALLS_MAX: u32 = 256;
/// Maximum concurrent RPCs from a host to a member; further ones wait. quinn-proto allocates about
/// 80 bytes for each stream that a peer may open, and a member has thousands of hosts.
pub(crate) const HOST_CALLS_MAX: u32 = 32;
/// Per-stream receive window, large enough for 600 Mbit/s at 300 ms RTT.
///
/// Data that waits behind a lost packet does not use up this window. Our QUIC driver reads such
/// data from quinn-proto at once and reorders it in separate buffers.
const STREAM_WINDOW: u32 = 24 << 20;
/// Per-connection receive window. The module documentation explains its size.
const CONNECTION_WINDOW: u32 = 368 << 20;
/// Per-connection send window, counted from the oldest unacknowledged byte. It holds two seconds of
/// data at 500 Mbit/s, so sending continues even if the same packet is lost three times.
const SEND_WINDOW: u64 = 128 << 20;
/// Maximum ACK delay requested from the peer. It is below QUIC's default of 25 ms, to recover tail
/// losses sooner.
const ACK_DELAY_MAX: Duration = Duration::from_millis(5);
/// Interval between searches for a larger path MTU. One search can cost as much as an idle host sends
/// in ten minutes, which is quinn's default interval.
const MTU_SEARCH_INTERVAL: Duration = Duration::from_secs(12 * 3_600);
/// Length of the first destination connection ID of a low-priority session; others have 20 bytes.
/// The ID is the only field that a server can read before it starts the TLS handshake.
pub(super) const LOW_PRIORITY_ID_BYTES: usize = 19;
/// Size of the QUIC datagram buffers, which hold redundant copies of urgent messages. A full buffer
/// drops its oldest datagram.
const DATAGRAM_BYTES_MAX: usize = 64 << 10;
/// Upper bound for path MTU discovery: the UDP payload of a 1,500-byte IPv4 packet.
const MTU_MAX: u16 = 1_472;
/// Receive window before authentication, enough for a hello or a join request.
const UNAUTHENTICATED_WINDOW: u32 = 64 << 10;
/// Maximum concurrent unidirectional streams. A session needs one per traffic class, and others for
/// sending renewed certificates.
const UNI_STREAMS_MAX: u32 = 16;
/// RTT assumed before the first measurement. It is lower than QUIC's default of 333 ms, so a lost
/// handshake packet is retransmitted sooner. On high-latency paths, this causes one unnecessary
/// retransmission.
const INITIAL_RTT: Duration = Duration::from_millis(100);
/// Requested UDP socket buffer size. The kernel may grant less.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// Maximum pending connection attempts. Further ones are refused.
const INCOMING_MAX: usize = 1024;
/// Bytes buffered per pending connection attempt.
const INCOMING_BYTES_MAX: u64 = 16 << 10;
const INCOMING_BYTES_TOTAL_MAX: u64 = 4 << 20;

/// Settings of one outbound connection.
#[derive(Debug, Clone)]
pub(crate) struct DialConfig {
    pub(crate) tls: rustls::ClientConfig,
    pub(crate) idle_timeout: Duration,
    pub(crate) purpose: DialPurpose,
}

/// Binds a UDP socket with buffers large enough for bursts.
pub(crate) fn socket(listen: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(listen), Type::DGRAM, Some(Protocol::UDP))?;
    if listen.is_ipv6() && listen.ip().is_unspecified() {
        socket.set_only_v6(false)?;
    }
    // Ignore failures, because smaller buffers only reduce throughput.
    let _ = socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES);
    let _ = socket.set_send_buffer_size(SOCKET_BUFFER_BYTES);
    socket.bind(&listen.into())?;
    Ok(socket.into())
}

/// Derives the connection ID and stateless reset keys from the endpoint's identity, so that they
/// survive a restart. A restarted endpoint can then answer a packet of an old session with a valid
/// stateless reset.
pub(crate) fn endpoint_config(identity: &Identity) -> quinn::EndpointConfig {
    let secret = identity.endpoint_secret();
    let mut config =
        quinn::EndpointConfig::new(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, secret)));
    let digest = digest::digest(&digest::SHA256, secret);
    let id_key = digest.as_ref().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(id_key)));
    // Allow packets above the Ethernet MTU. This setting applies to the whole endpoint, but only
    // sessions for bulk transfers send such large packets.
    config.max_udp_payload_size(PACKET_BYTES_MAX).expect("the size is within QUIC's limits");
    // Do not limit stateless resets. After this endpoint restarts, thousands of peers may need a
    // reset to learn that their connection is gone. Packets with forged connection IDs fail
    // validation and trigger no reset.
    config.min_reset_interval(Duration::ZERO);
    config
}

/// Returns the configuration for inbound connections, with tight limits until [`raise_limits`].
pub(crate) fn server_config(
    identity: &Arc<IdentityStore>,
    idle_timeout: Duration,
) -> quinn::ServerConfig {
    let crypto = quinn::crypto::rustls::QuicServerConfig::try_from(tls::server(identity))
        .expect("the provider has QUIC's initial suite");
    let mut transport = transport(idle_timeout, MTU_MAX);
    transport
        .receive_window(VarInt::from_u32(UNAUTHENTICATED_WINDOW))
        .max_concurrent_bidi_streams(VarInt::from_u32(1))
        .max_concurrent_uni_streams(VarInt::from_u32(0));
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    config
        .transport_config(Arc::new(transport))
        .max_incoming(INCOMING_MAX)
        .incoming_buffer_size(INCOMING_BYTES_MAX)
        .incoming_buffer_size_total(INCOMING_BYTES_TOTAL_MAX);
    config
}

/// Returns the configuration for outbound connections.
pub(crate) fn client_config(dial: &DialConfig) -> quinn::ClientConfig {
    let DialConfig { tls, idle_timeout, purpose } = dial;
    let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(tls.clone())
        .expect("the provider has QUIC's initial suite");
    let mtu_max = if *purpose == DialPurpose::Bulk { PACKET_BYTES_MAX } else { MTU_MAX };
    let mut transport = transport(*idle_timeout, mtu_max);
    let is_low_priority = *purpose == DialPurpose::LowPriority;
    transport
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW))
        .max_concurrent_bidi_streams(VarInt::from_u32(CALLS_MAX))
        .max_concurrent_uni_streams(VarInt::from_u32(UNI_STREAMS_MAX));
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.transport_config(Arc::new(transport));
    if is_low_priority {
        let random_id = || ConnectionId::new(&rand::random::<[u8; LOW_PRIORITY_ID_BYTES]>());
        config.initial_dst_cid_provider(Arc::new(random_id));
    }
    config
}

/// Raises a connection's window and stream limits once the peer is authenticated.
pub(crate) fn raise_limits(connection: &QuicConnection, calls_max: u32) {
    connection.set_receive_window(VarInt::from_u32(CONNECTION_WINDOW));
    // Each RPC uses one bidirectional stream. Allow one extra stream for the session's initial
    // hello request, whose stream may still be open.
    connection.set_max_concurrent_streams(Dir::Bi, VarInt::from_u32(calls_max + 1));
    connection.set_max_concurrent_streams(Dir::Uni, VarInt::from_u32(UNI_STREAMS_MAX));
}

fn transport(idle_timeout: Duration, mtu_max: u16) -> TransportConfig {
    let mut config = TransportConfig::default();
    let idle = IdleTimeout::try_from(idle_timeout).expect("an idle timeout is below 2^62 ms");
    let mut acks = AckFrequencyConfig::default();
    acks.max_ack_delay(Some(ACK_DELAY_MAX));
    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(mtu_max).interval(MTU_SEARCH_INTERVAL);
    config
        .max_idle_timeout(Some(idle))
        .initial_rtt(INITIAL_RTT)
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
        .send_window(SEND_WINDOW)
        .ack_frequency_config(Some(acks))
        .mtu_discovery_config(Some(mtu))
        .congestion_controller_factory(Arc::new(AcpFactory))
        .datagram_receive_buffer_size(Some(DATAGRAM_BYTES_MAX))
        .datagram_send_buffer_size(DATAGRAM_BYTES_MAX);
    config
}
