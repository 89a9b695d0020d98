//! Statistics of a member's sessions over DWCP, NovaCron's QUIC-based transport.

use std::net::SocketAddr;

use novacron_protocol::MemberId;
use serde::{Deserialize, Serialize};

/// Response to `GET /dwcp/status`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DwcpStatus {
    /// The responding member, whose sessions are listed.
    pub member: MemberId,
    pub sessions: Vec<DwcpSession>,
}

/// Statistics of one transport session.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DwcpSession {
    /// Kind of the peer: `member` or `host`.
    pub peer_kind: String,
    pub peer_id: String,
    pub peer_name: Option<String>,
    #[schema(value_type = String)]
    pub remote_address: SocketAddr,
    /// Transport of the outgoing packets: `udp`, or `tcp` where UDP is blocked.
    pub transport: String,
    /// Negotiated protocol version.
    pub version: u16,
    pub rtt_us: u64,
    /// Minimum round-trip time, without queueing delay; 0 until measured.
    pub rtt_min_us: u64,
    /// Largest packet, without IP and UDP headers.
    pub mtu_bytes: u16,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    pub sent_packets: u64,
    pub lost_packets: u64,
    /// Packet loss in parts per million.
    pub loss_ppm: u64,
    /// Ratio of uncompressed to compressed bytes in both directions; `null` until data has been
    /// compressed.
    pub compression_ratio: Option<f64>,
    pub congestion_window_bytes: u64,
    /// The congestion controller's bandwidth estimate for this session; 0 until measured.
    pub bandwidth_bps: u64,
    /// Pacing rate in bit/s: the rate at which the session sends when it has enough data queued.
    pub pacing_rate_bps: u64,
    /// This session's current share of the bandwidth cap of the host's site, if any.
    pub rate_max_bps: Option<u64>,
    /// Payload rate over the last second, excluding headers and retransmissions.
    pub goodput_bps: u64,
    /// Bandwidth predictions for one and five seconds ahead.
    pub predictions: Vec<DwcpPrediction>,
    /// Name of the congestion controller's current phase.
    pub congestion: String,
    /// Explanation of the congestion controller's current phase.
    pub congestion_reason: String,
    /// Number of outgoing streams.
    pub streams: u64,
    /// Traffic classes, highest priority first.
    pub classes: Vec<DwcpClass>,
}

/// Predicted bandwidth of a network path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DwcpPrediction {
    pub ahead_s: u64,
    pub bandwidth_bps: u64,
    /// 10th percentile of the predicted bandwidth, in bit/s.
    pub low_bps: u64,
    /// 90th percentile of the predicted bandwidth, in bit/s; `null` if unknown.
    pub high_bps: Option<u64>,
    pub reason: String,
}

/// Send statistics of one traffic class of a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DwcpClass {
    pub class: String,
    pub sent_bytes: u64,
    /// Bytes that wait to be sent.
    pub queued_bytes: u64,
    /// Predicted number of bytes that this traffic class can send in the next second.
    pub allocated_bytes: u64,
    /// Why the transport's scheduler chose this traffic class the last time that the class sent
    /// data.
    pub sent_because: Option<String>,
    /// Why this traffic class is not sending at the moment.
    pub held_because: String,
}
