//! The transports under comparison and their command lines.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use clap::ValueEnum;
use novacron_protocol::wire::TrafficClass;
use novacron_workload::Span;
use novacron_workload::arguments::Bulk;

use super::programs::Programs;

/// The traffic that one benchmark client generates: bulk data to measure goodput, and small
/// messages (commands) to measure latency.
#[derive(Debug, Clone, Default)]
pub(crate) struct SenderPlan {
    /// ID by which the benchmark server tells this client's traffic from that of other clients.
    pub(super) flow: u8,
    pub(super) bulk: Option<Bulk>,
    pub(super) commands: Vec<Span>,
    /// Traffic class for bulk data. Only NovaCron supports classes.
    pub(super) class: Option<TrafficClass>,
}

impl SenderPlan {
    pub(super) fn bulk(streams: u8, from: Duration, to: Duration) -> Self {
        Self { bulk: Some(Bulk { streams, span: Span::new(from, to) }), ..Self::default() }
    }
}

/// A transport to benchmark, combined with a congestion control algorithm, such as TCP with BBR.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum System {
    /// Use NovaCron's transport (DWCP)
    Novacron,
    /// Use kernel TCP with CUBIC and TLS 1.3, with one connection per stream
    TcpCubic,
    TcpBbr,
    /// Use gRPC (tonic) on one kernel TCP connection with CUBIC
    GrpcCubic,
    GrpcBbr,
    /// Use the quinn 0.11 QUIC library with CUBIC
    QuinnCubic,
    QuinnBbr,
    /// Use the s2n-quic library with CUBIC
    S2nCubic,
    S2nBbr,
}

impl System {
    pub(crate) const ALL: [Self; 9] = [
        Self::Novacron,
        Self::TcpCubic,
        Self::TcpBbr,
        Self::GrpcCubic,
        Self::GrpcBbr,
        Self::QuinnCubic,
        Self::QuinnBbr,
        Self::S2nCubic,
        Self::S2nBbr,
    ];

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Novacron => "novacron",
            Self::TcpCubic => "tcp-cubic",
            Self::TcpBbr => "tcp-bbr",
            Self::GrpcCubic => "grpc-cubic",
            Self::GrpcBbr => "grpc-bbr",
            Self::QuinnCubic => "quinn-cubic",
            Self::QuinnBbr => "quinn-bbr",
            Self::S2nCubic => "s2n-cubic",
            Self::S2nBbr => "s2n-bbr",
        }
    }

    /// Builds the server's command line.
    pub(super) fn serve(self, programs: &Programs, listen: SocketAddr, dir: &Path) -> Vec<String> {
        let mut argv = self.end(programs, "serve");
        argv.extend(["--listen".to_owned(), listen.to_string()]);
        argv.extend(["--dir".to_owned(), dir.to_string_lossy().into_owned()]);
        argv
    }

    /// Builds the command line of a benchmark client that sends `plan`.
    pub(super) fn send(
        self,
        programs: &Programs,
        to: SocketAddr,
        dir: &Path,
        plan: &SenderPlan,
    ) -> Vec<String> {
        let mut argv = self.end(programs, "send");
        argv.extend(["--to".to_owned(), to.to_string()]);
        argv.extend(["--dir".to_owned(), dir.to_string_lossy().into_owned()]);
        argv.extend(["--flow".to_owned(), plan.flow.to_string()]);
        if let Some(bulk) = plan.bulk {
            argv.extend(["--bulk".to_owned(), bulk.to_string()]);
        }
        if !plan.commands.is_empty() {
            let spans: Vec<String> = plan.commands.iter().map(ToString::to_string).collect();
            argv.extend(["--commands".to_owned(), spans.join(",")]);
        }
        if let (Self::Novacron, Some(class)) = (self, plan.class) {
            argv.extend(["--class".to_owned(), class.to_string()]);
        }
        argv
    }

    fn end(self, programs: &Programs, end: &str) -> Vec<String> {
        let text = |path: &Path| path.to_string_lossy().into_owned();
        match self {
            Self::Novacron => vec![text(&programs.own), "dwcp-peer".to_owned(), end.to_owned()],
            peer => vec![text(&programs.peers), peer.as_str().to_owned(), end.to_owned()],
        }
    }
}
