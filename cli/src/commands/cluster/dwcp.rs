//! `novacron dwcp`: shows the connections of a control-plane member to hosts and other members.

use clap::Subcommand;
use novacron_api::dwcp::{DwcpSession, DwcpStatus};
use novacron_protocol::{Bitrate, ByteCount};

use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table, Tone};

#[derive(Debug, Subcommand)]
pub(crate) enum DwcpCommand {
    /// Show a control-plane member's connections to hosts and other members
    ///
    /// The member that receives this request reports on its own outgoing traffic. Name a host or
    /// member to see the traffic on that connection broken down by traffic class.
    Status {
        /// Show details of the connection to the host or member with this name or ID
        peer: Option<String>,
    },
}

pub(crate) fn run(invocation: &Invocation, command: DwcpCommand) -> CliResult {
    let DwcpCommand::Status { peer } = command;
    let response = invocation.client()?.get::<DwcpStatus>("/dwcp/status")?;
    match peer {
        None => {
            invocation.output.show(&response.value, || Ok(sessions(invocation, &response.view)))
        }
        Some(peer) => {
            let position =
                response.view.sessions.iter().position(|session| matches_peer(session, &peer));
            let position = position.ok_or_else(|| {
                CliError::new(format!("this member has no session with {peer}"))
                    .hint("list the sessions with `novacron dwcp status`; a host of a metered site has one only with the leader")
            })?;
            let session = &response.view.sessions[position];
            let value = &response.value["sessions"][position];
            invocation.output.show(value, || Ok(classes(invocation, session)))
        }
    }
}

fn matches_peer(session: &DwcpSession, peer: &str) -> bool {
    session.peer_name.as_deref() == Some(peer) || session.peer_id == peer
}

fn sessions(invocation: &Invocation, status: &DwcpStatus) -> String {
    let mut table = Table::new(&[
        "PEER",
        "KIND",
        "TRANSPORT",
        ">RTT",
        ">LOSS",
        ">BANDWIDTH",
        ">GOODPUT",
        ">SENT",
        ">RECEIVED",
        ">RATIO",
        "CONGESTION",
    ]);
    for session in &status.sessions {
        let tone = if session.transport == "udp" { Tone::Plain } else { Tone::Warn };
        table.row(vec![
            Cell::new(session.peer_name.as_deref().unwrap_or(&session.peer_id)),
            Cell::new(&session.peer_kind),
            Cell::toned(&session.transport, tone),
            Cell::new(milliseconds(session.rtt_us)),
            Cell::new(format!("{:.2} %", session.loss_ppm as f64 / 1e4)),
            Cell::or_dash((session.bandwidth_bps > 0).then_some(Bitrate(session.bandwidth_bps))),
            Cell::new(Bitrate(session.goodput_bps)),
            Cell::new(ByteCount(session.sent_bytes)),
            Cell::new(ByteCount(session.received_bytes)),
            Cell::or_dash(session.compression_ratio.map(|ratio| format!("{ratio:.1}x"))),
            Cell::new(&session.congestion),
        ]);
    }
    invocation.output.table_or(&table, "this member has no sessions")
}

fn classes(invocation: &Invocation, session: &DwcpSession) -> String {
    let mut table = Table::new(&["CLASS", ">SENT", ">QUEUED", "SEND REASON", "STATE"]);
    for class in &session.classes {
        table.row(vec![
            Cell::new(&class.class),
            Cell::new(ByteCount(class.sent_bytes)),
            Cell::new(ByteCount(class.queued_bytes)),
            Cell::or_dash(class.sent_because.as_deref()),
            Cell::new(&class.held_because),
        ]);
    }
    let peer = session.peer_name.as_deref().unwrap_or(&session.peer_id);
    let cap = session.rate_max_bps.map(|rate| format!("; capped at {}", Bitrate(rate)));
    let mut ahead = String::new();
    for prediction in &session.predictions {
        let band = match prediction.high_bps {
            Some(high) => format!("{} to {}", Bitrate(prediction.low_bps), Bitrate(high)),
            None => format!("at least {}", Bitrate(prediction.low_bps)),
        };
        let (rate, reason) = (Bitrate(prediction.bandwidth_bps), &prediction.reason);
        ahead += &format!("predicted in {} s: {rate} ({band}), {reason}\n", prediction.ahead_s);
    }
    format!(
        "{peer} at {} over {}, RTT {}, minimum RTT {}\n{}; congestion window {}, MTU {} \
         bytes{}\n{ahead}\n{}",
        session.remote_address,
        session.transport,
        milliseconds(session.rtt_us),
        milliseconds(session.rtt_min_us),
        session.congestion_reason,
        ByteCount(session.congestion_window_bytes),
        session.mtu_bytes,
        cap.unwrap_or_default(),
        invocation.output.table_or(&table, "")
    )
}

fn milliseconds(us: u64) -> String {
    format!("{:.1} ms", us as f64 / 1e3)
}

#[cfg(test)]
mod tests {
    use novacron_api::dwcp::{DwcpClass, DwcpPrediction};
    use novacron_protocol::MemberId;

    use super::*;
    use crate::commands::fixture::invocation;

    fn session() -> DwcpSession {
        let class =
            |class: &str, sent_bytes, sent_because: Option<&str>, held_because: &str| DwcpClass {
                class: class.to_owned(),
                sent_bytes,
                queued_bytes: 0,
                allocated_bytes: 0,
                sent_because: sent_because.map(str::to_owned),
                held_because: held_because.to_owned(),
            };
        DwcpSession {
            peer_kind: "host".to_owned(),
            peer_id: "01a1fd89-eb5f-7000-8000-000000000001".to_owned(),
            peer_name: Some("h1".to_owned()),
            remote_address: ([10, 0, 0, 7], 4_433).into(),
            transport: "tcp".to_owned(),
            version: 1,
            rtt_us: 151_200,
            rtt_min_us: 150_000,
            mtu_bytes: 1_472,
            sent_bytes: 3 << 30,
            received_bytes: 12 << 20,
            sent_packets: 2_200_000,
            lost_packets: 22_000,
            loss_ppm: 10_000,
            compression_ratio: Some(3.24),
            congestion_window_bytes: 1_900_000,
            bandwidth_bps: 96_000_000,
            pacing_rate_bps: 97_000_000,
            rate_max_bps: Some(100_000_000),
            goodput_bps: 94_000_000,
            predictions: vec![DwcpPrediction {
                ahead_s: 1,
                bandwidth_bps: 95_000_000,
                low_bps: 88_000_000,
                high_bps: Some(99_000_000),
                reason: "based on the last second".to_owned(),
            }],
            congestion: "steady".to_owned(),
            congestion_reason: "steady: 96 Mbit/s, queue 1.2 ms".to_owned(),
            streams: 3,
            classes: vec![
                class("lease", 4_096, Some("urgent"), "idle"),
                class("bulk", 3 << 30, Some("link is free"), "waiting"),
            ],
        }
    }

    #[test]
    fn each_session_is_one_row() {
        let member = MemberId(1);
        let status = DwcpStatus { member, sessions: vec![session()] };
        insta::assert_snapshot!(sessions(&invocation(), &status), @r"
        PEER  KIND  TRANSPORT       RTT    LOSS  BANDWIDTH    GOODPUT   SENT  RECEIVED  RATIO  CONGESTION
        h1    host  tcp        151.2 ms  1.00 %  96 Mbit/s  94 Mbit/s  3 GiB    12 MiB   3.2x  steady
        ");
    }

    #[test]
    fn session_detail_shows_traffic_classes() {
        insta::assert_snapshot!(classes(&invocation(), &session()), @r"
        h1 at 10.0.0.7:4433 over tcp, RTT 151.2 ms, minimum RTT 150.0 ms
        steady: 96 Mbit/s, queue 1.2 ms; congestion window 1.8 MiB, MTU 1472 bytes; capped at 100 Mbit/s
        predicted in 1 s: 95 Mbit/s (88 Mbit/s to 99 Mbit/s), based on the last second

        CLASS   SENT  QUEUED  SEND REASON   STATE
        lease  4 KiB     0 B  urgent        idle
        bulk   3 GiB     0 B  link is free  waiting
        ");
    }
}
