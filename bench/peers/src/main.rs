//! `novacron-peers`: runs the benchmark workload over baseline transports.
//!
//! All transports use TLS 1.3. Congestion control is set explicitly, because defaults differ
//! between machines. The harness sets the window sizes; other settings keep their defaults.

use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Result;
use clap::{Parser, Subcommand, ValueEnum};
use novacron_workload::{SendArguments, ServeArguments};

mod certificate;
mod grpc;
mod quic;
mod s2n;
mod tcp;

/// Run the NovaCron benchmark workload over a baseline transport
#[derive(Debug, Parser)]
#[command(name = "novacron-peers", version)]
struct Arguments {
    #[arg(value_enum)]
    system: System,
    #[command(subcommand)]
    end: End,
}

#[derive(Debug, Subcommand)]
enum End {
    /// Run the benchmark server, which receives bulk data and responds to commands
    Serve(ServeArguments),
    /// Send bulk data and commands to the benchmark server
    Send(SendArguments),
}

/// A transport to benchmark, combined with a congestion control algorithm, such as TCP with BBR.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum System {
    /// Use kernel TCP with CUBIC and TLS 1.3 (rustls), with one connection per stream
    TcpCubic,
    TcpBbr,
    /// Use gRPC (tonic) on one HTTP/2 connection over kernel TCP with CUBIC
    GrpcCubic,
    GrpcBbr,
    /// Use the quinn 0.11 QUIC library with CUBIC
    QuinnCubic,
    QuinnBbr,
    /// Use the s2n-quic library with CUBIC
    S2nCubic,
    S2nBbr,
}

/// Congestion control algorithm, independent of the transport library.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CongestionAlgorithm {
    Cubic,
    Bbr,
}

impl CongestionAlgorithm {
    /// Algorithm name for the `TCP_CONGESTION` socket option.
    fn as_str(self) -> &'static str {
        match self {
            Self::Cubic => "cubic",
            Self::Bbr => "bbr",
        }
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    // s2n-quic links a second crypto provider, so rustls needs an explicit default.
    #[expect(deprecated, reason = "the peers use the same cryptography as NovaCron")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let arguments = Arguments::parse();
    let done = match &arguments.end {
        End::Serve(serve) => self::serve(arguments.system, serve).await,
        End::Send(send) => self::send(arguments.system, send).await,
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("novacron-peers: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn serve(system: System, arguments: &ServeArguments) -> Result<()> {
    let secret = Arc::new(certificate::make(&arguments.dir)?);
    match system {
        System::TcpCubic => tcp::serve(CongestionAlgorithm::Cubic, arguments, &secret).await,
        System::TcpBbr => tcp::serve(CongestionAlgorithm::Bbr, arguments, &secret).await,
        System::GrpcCubic => grpc::serve(CongestionAlgorithm::Cubic, arguments, &secret).await,
        System::GrpcBbr => grpc::serve(CongestionAlgorithm::Bbr, arguments, &secret).await,
        System::QuinnCubic => quic::serve(CongestionAlgorithm::Cubic, arguments, &secret).await,
        System::QuinnBbr => quic::serve(CongestionAlgorithm::Bbr, arguments, &secret).await,
        System::S2nCubic => s2n::serve(CongestionAlgorithm::Cubic, arguments, &secret).await,
        System::S2nBbr => s2n::serve(CongestionAlgorithm::Bbr, arguments, &secret).await,
    }
}

async fn send(system: System, arguments: &SendArguments) -> Result<()> {
    match system {
        System::TcpCubic => tcp::send(CongestionAlgorithm::Cubic, arguments).await,
        System::TcpBbr => tcp::send(CongestionAlgorithm::Bbr, arguments).await,
        System::GrpcCubic => grpc::send(CongestionAlgorithm::Cubic, arguments).await,
        System::GrpcBbr => grpc::send(CongestionAlgorithm::Bbr, arguments).await,
        System::QuinnCubic => quic::send(CongestionAlgorithm::Cubic, arguments).await,
        System::QuinnBbr => quic::send(CongestionAlgorithm::Bbr, arguments).await,
        System::S2nCubic => s2n::send(CongestionAlgorithm::Cubic, arguments).await,
        System::S2nBbr => s2n::send(CongestionAlgorithm::Bbr, arguments).await,
    }
}
