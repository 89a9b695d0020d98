//! Handler for `/dwcp/status`: statistics of this member's transport sessions.

use std::time::Duration;

use novacron_api::dwcp::{DwcpClass, DwcpPrediction, DwcpSession, DwcpStatus};
use novacron_controlplane_core::State;
use novacron_protocol::Name;
use novacron_protocol::wire::hello::Peer;
use novacron_transport::{ClassStats, PacketTransport, Prediction, Session, SessionStats};

use crate::api::http::{ApiResponse, ApiResult};
use crate::api::request::RequestContext;

/// Show transport statistics for this control-plane member's connections to other members and
/// hosts.
#[utoipa::path(get, path = "/api/v1/dwcp/status", operation_id = "dwcp_status",
    responses((status = 200, description = "Statistics for each session", body = DwcpStatus)))]
pub(crate) async fn status(mut ctx: RequestContext) -> ApiResult {
    ctx.params.consistency()?;
    ctx.params.finish()?;
    let state = ctx.api.cluster.state();
    let sessions = ctx.api.peers.sessions();
    let status = DwcpStatus {
        member: ctx.api.cluster.status().member,
        sessions: sessions.iter().map(|session| describe(&state, session)).collect(),
    };
    Ok(ApiResponse::ok(&status))
}

/// Returns the name of a member or host, if it is registered.
pub(crate) fn peer_name(state: &State, peer: Peer) -> Option<&Name> {
    match peer {
        Peer::Member(id) => state.member(id).map(|member| &member.meta.name),
        Peer::Host(id) => state.host(id).map(|host| &host.meta.name),
    }
}

fn describe(state: &State, session: &Session) -> DwcpSession {
    let (kind, id) = match session.peer() {
        Peer::Member(id) => ("member", id.to_string()),
        Peer::Host(id) => ("host", id.to_string()),
    };
    let name = peer_name(state, session.peer());
    let stats = session.stats();
    DwcpSession {
        peer_kind: kind.to_owned(),
        peer_id: id,
        peer_name: name.map(ToString::to_string),
        remote_address: session.remote_addr(),
        transport: match stats.transport {
            PacketTransport::Udp => "udp".to_owned(),
            PacketTransport::Tunnel => "tcp".to_owned(),
        },
        version: session.version().0,
        rtt_us: micros(stats.rtt),
        rtt_min_us: micros(stats.rtt_min),
        mtu_bytes: stats.mtu_bytes,
        sent_bytes: stats.sent_bytes,
        received_bytes: stats.received_bytes,
        sent_packets: stats.sent_packets,
        lost_packets: stats.lost_packets,
        loss_ppm: loss_ppm(&stats),
        compression_ratio: session.compression_ratio(),
        congestion_window_bytes: stats.congestion_window_bytes,
        bandwidth_bps: stats.bandwidth.0,
        pacing_rate_bps: stats.pacing_rate.0,
        rate_max_bps: stats.rate_max.map(|rate| rate.0),
        goodput_bps: stats.goodput.0,
        predictions: vec![
            describe_prediction(1, &stats.in_one_second),
            describe_prediction(5, &stats.in_five_seconds),
        ],
        congestion: stats.congestion.name().to_owned(),
        congestion_reason: stats.congestion.to_string(),
        streams: stats.streams as u64,
        classes: stats.classes.iter().map(describe_class).collect(),
    }
}

fn describe_prediction(ahead_s: u64, prediction: &Prediction) -> DwcpPrediction {
    DwcpPrediction {
        ahead_s,
        bandwidth_bps: prediction.bandwidth.0,
        low_bps: prediction.low.0,
        high_bps: Some(prediction.high.0).filter(|high| *high < u64::MAX),
        reason: prediction.reason.to_string(),
    }
}

fn describe_class(stats: &ClassStats) -> DwcpClass {
    DwcpClass {
        class: stats.class.to_string(),
        sent_bytes: stats.sent_bytes,
        queued_bytes: stats.queued_bytes,
        allocated_bytes: stats.allocated.0,
        sent_because: stats.reason.map(|reason| reason.to_string()),
        held_because: stats.hold.to_string(),
    }
}

/// Returns the packet loss in parts per million.
pub(crate) fn loss_ppm(stats: &SessionStats) -> u64 {
    let lost = u128::from(stats.lost_packets) * 1_000_000;
    let ppm = lost.checked_div(u128::from(stats.sent_packets)).unwrap_or(0);
    u64::try_from(ppm).unwrap_or(u64::MAX)
}

pub(super) fn micros(span: Duration) -> u64 {
    u64::try_from(span.as_micros()).unwrap_or(u64::MAX)
}
