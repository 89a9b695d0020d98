//! `novacron-bench`: compares NovaCron with baseline systems on the local machine.
//!
//! Each subcommand prints a table and writes one JSON line per measurement. Child processes and
//! scratch files are cleaned up on exit; see [`workspace`].

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

mod consensus;
mod dwcp;
mod fleet;
mod harness;
mod hde;
mod migration;
mod predict;
mod scale;
mod start;

/// Benchmark NovaCron against baseline systems
#[derive(Debug, Parser)]
#[command(name = "novacron-bench", version)]
struct Arguments {
    #[command(subcommand)]
    bench: Benchmark,
}

#[derive(Debug, Subcommand)]
enum Benchmark {
    /// Measure VM creation latency, failover (against etcd) and memory (against node_exporter)
    Fleet(FleetArguments),
    /// Compare writes and linearizable reads with etcd, and measure leader failover
    Consensus(ConsensusArguments),
    /// Measure member memory, latency, listing and restart time with thousands of hosts
    Scale(ScaleArguments),
    /// Compare the transport with TCP, gRPC, quinn and s2n-quic on emulated links
    Dwcp(dwcp::DwcpArguments),
    /// Compare adaptive compression with fixed codecs by time, bytes and CPU
    Hde(hde::HdeArguments),
    /// Compare live migration with libvirt's native migration
    Migration(migration::MigrationArguments),
    /// Compare `novacron vm start` with `virsh start`
    Start(start::StartArguments),
    /// Compare bandwidth prediction with simple predictors on recorded traces
    Predict(predict::PredictArguments),
    /// Run the NovaCron server or sender of the `dwcp` benchmark
    #[command(hide = true)]
    DwcpPeer {
        #[command(subcommand)]
        end: dwcp::novacron::PeerRole,
    },
    /// Run the ping server or sender of the `dwcp` benchmark
    #[command(hide = true)]
    DwcpPing {
        #[command(subcommand)]
        end: dwcp::ping::PingRole,
    },
}

#[derive(Debug, clap::Args)]
struct ConsensusArguments {
    /// Run a shorter version in about three minutes
    #[arg(long)]
    quick: bool,
    /// Run only this part
    #[arg(long, value_enum)]
    only: Option<consensus::ConsensusPart>,
    /// Numbers of concurrent clients
    #[arg(long, value_delimiter = ',', default_value = "1,16,64,256")]
    clients: Vec<NonZeroUsize>,
    /// Repetitions of each leader fault
    #[arg(long, default_value_t = 20)]
    rounds: usize,
    /// Set an environment variable for the programs under test (repeatable)
    #[arg(long = "env", value_name = "KEY=VALUE", value_parser = variable)]
    variables: Vec<(String, String)>,
    /// Results file [default: bench/consensus.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
struct FleetArguments {
    /// Run a shorter version in under ten minutes
    #[arg(long)]
    quick: bool,
    /// Run only these cases
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<fleet::FleetCase>,
    /// Set an environment variable for the programs under test (repeatable)
    #[arg(long = "env", value_name = "KEY=VALUE", value_parser = variable)]
    variables: Vec<(String, String)>,
    /// Results file [default: bench/fleet.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
struct ScaleArguments {
    /// Number of hosts to register, each with ten VMs
    #[arg(long, default_value_t = 5_000)]
    hosts: u32,
    /// Duration of the write and read phases, in seconds
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Results file [default: bench/scale.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
}

fn main() -> ExitCode {
    let done = match Arguments::parse().bench {
        Benchmark::Fleet(arguments) => fleet::run(arguments),
        Benchmark::Consensus(arguments) => consensus::run(arguments),
        Benchmark::Scale(arguments) => scale::run(arguments),
        Benchmark::Dwcp(arguments) => dwcp::run(arguments),
        Benchmark::Hde(arguments) => hde::run(arguments),
        Benchmark::Migration(arguments) => migration::run(arguments),
        Benchmark::Start(arguments) => start::run(arguments),
        Benchmark::Predict(arguments) => predict::run(arguments),
        Benchmark::DwcpPeer { end } => dwcp::novacron::run(&end),
        Benchmark::DwcpPing { end } => dwcp::ping::run(&end),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("novacron-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn variable(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("not KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}
