//! Session statistics.

use std::time::Duration;

use novacron_protocol::wire::TrafficClass;
use novacron_protocol::{Bitrate, ByteCount};
use novacron_transport_core::acp::AcpState;
use novacron_transport_core::ass::{GrantReason, HoldReason};
use novacron_transport_core::fallback::PacketTransport;
use novacron_transport_core::pba::Prediction;

/// A snapshot of one session's statistics. Counters start with the session and describe this side.
#[derive(Debug, Clone)]
pub struct SessionStats {
    /// Whether this side sends over UDP or TCP.
    pub transport: PacketTransport,
    pub rtt: Duration,
    /// Minimum round-trip time; zero before the first sample.
    pub rtt_min: Duration,
    /// Largest packet, without IP and UDP headers.
    pub mtu_bytes: u16,
    pub sent_bytes: u64,
    /// Sent bytes that the peer has acknowledged.
    pub delivered_bytes: u64,
    pub received_bytes: u64,
    /// Bytes with IPv4 and UDP headers, as a provider counts them: `[sent, received]`.
    pub ip_bytes: [u64; 2],
    pub sent_packets: u64,
    pub lost_packets: u64,
    pub congestion_window_bytes: u64,
    /// Estimated bandwidth available to this session on its network path; zero before the first
    /// measurement.
    pub bandwidth: Bitrate,
    /// Rate at which the congestion controller paces packets while data is waiting.
    pub pacing_rate: Bitrate,
    /// The state of the congestion controller (ACP).
    pub congestion: AcpState,
    /// The configured bandwidth cap, if any.
    pub rate_max: Option<Bitrate>,
    /// Application data rate over the last second.
    pub goodput: Bitrate,
    /// Bandwidth forecast for one second from now, including an 80 % prediction interval.
    pub in_one_second: Prediction,
    pub in_five_seconds: Prediction,
    /// Number of open send streams.
    pub streams: usize,
    /// Statistics per [`TrafficClass`], most urgent first.
    pub classes: [ClassStats; TrafficClass::ALL.len()],
}

impl SessionStats {
    /// Returns the usable bandwidth in bytes per second, limited by the cap. Before the first
    /// measurement it is estimated as congestion window divided by RTT.
    pub fn path_bytes_per_s(&self) -> f64 {
        let path = match self.bandwidth {
            Bitrate::ZERO => self.congestion_window_bytes as f64 / self.rtt.as_secs_f64().max(1e-6),
            Bitrate(bits_per_s) => bits_per_s as f64 / 8.0,
        };
        self.rate_max.map_or(path, |Bitrate(bits_per_s)| path.min(bits_per_s as f64 / 8.0))
    }
}

/// Statistics of one traffic class in a session.
#[derive(Debug, Clone, Copy)]
pub struct ClassStats {
    pub class: TrafficClass,
    pub sent_bytes: u64,
    /// Bytes queued but not yet sent.
    pub queued_bytes: u64,
    /// Forecast of the bytes that this traffic class will send in the next second.
    pub allocated: ByteCount,
    /// Reason for which the stream scheduler last selected this traffic class to send.
    pub reason: Option<GrantReason>,
    /// Whether this traffic class is currently prevented from sending, and why.
    pub hold: HoldReason,
}
