//! `novacron-bench`: compares NovaCron with baseline systems on the local machine.
//!
//! Each subcommand prints a table and writes one JSON line per measurement. Child processes and
//! scratch files are cleaned up on exit; see [`harness::workspace`].

use std::process::ExitCode;

use clap::{Parser, Subcommand};

mod backup;
mod consensus;
mod dashboard;
mod dwcp;
mod failover;
mod federation;
mod fleet;
mod harness;
mod hde;
mod migration;
mod predict;
mod scale;
mod scheduler;
mod telemetry;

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
    Fleet(fleet::FleetArguments),
    /// Compare writes and linearizable reads with etcd, and measure leader failover
    Consensus(consensus::ConsensusArguments),
    /// Measure control-plane memory, request latency, listing time and restart time with thousands
    /// of hosts
    Scale(scale::ScaleArguments),
    /// Roll an image out to many sites, and compare a site's traffic with plain downloads
    Rollout(scale::rollout::RolloutArguments),
    /// Compare placement and rebalancing with simple schedulers
    Scheduler(scheduler::SchedulerArguments),
    /// Measure the load time, size and idle traffic of the dashboard in Chromium
    Dashboard,
    /// Compare the disk options of new VMs with QEMU's defaults
    Disk,
    /// Compare the transport with TCP, gRPC, quinn and s2n-quic on emulated links
    Dwcp(dwcp::DwcpArguments),
    /// Measure how closely three hosts stay to their site's bandwidth cap
    Site,
    /// Measure a change of one security group on hosts with 5 and 500 NICs
    Firewall,
    /// Compare adaptive compression with fixed codecs by time, bytes and CPU
    Hde(hde::HdeArguments),
    /// Compare `novacron image import` of a VMDK with `qemu-img convert`, and a live import with a cold one
    Import(fleet::import::ImportArguments),
    /// Compare backup and restore with restic and borg
    Backup(backup::BackupArguments),
    /// Time the deletion and restore of a VM with 4 MiB and with 4 GiB of data
    Trash,
    /// Compare the time to start, back up and migrate an encrypted and a plain VM
    Encryption,
    /// Measure the traffic of idle hosts on an ordinary and a metered uplink, and missed deadlines
    Uplink(fleet::uplink::UplinkArguments),
    /// Measure the failover of a VM in a shop of two hosts, and its downtime without the uplink
    Failover(failover::FailoverArguments),
    /// Compare live migration with libvirt's native migration
    Migration(migration::MigrationArguments),
    /// Compare operations across clusters with the same operations within one cluster
    Federation(federation::FederationArguments),
    /// Compare `novacron vm start` with `virsh start`
    Start(fleet::start::StartArguments),
    /// Compare metrics with Prometheus, VictoriaMetrics and node_exporter
    Telemetry(telemetry::TelemetryArguments),
    /// Compare bandwidth prediction with simple predictors on recorded traces
    Predict(predict::PredictArguments),
    /// Run a server or client that uses NovaCron's transport (internal to the transport benchmark)
    #[command(hide = true)]
    DwcpPeer {
        #[command(subcommand)]
        end: dwcp::novacron::PeerRole,
    },
    /// Run a UDP ping server or client to measure RTT (internal to the transport benchmark)
    #[command(hide = true)]
    DwcpPing {
        #[command(subcommand)]
        end: dwcp::ping::PingRole,
    },
}

fn main() -> ExitCode {
    let done = match Arguments::parse().bench {
        Benchmark::Fleet(arguments) => fleet::run(arguments),
        Benchmark::Consensus(arguments) => consensus::run(arguments),
        Benchmark::Scale(arguments) => scale::run(arguments),
        Benchmark::Rollout(arguments) => scale::rollout::run(&arguments),
        Benchmark::Scheduler(arguments) => scheduler::run(&arguments),
        Benchmark::Dashboard => dashboard::run(),
        Benchmark::Disk => fleet::disk::run(),
        Benchmark::Dwcp(arguments) => dwcp::run(arguments),
        Benchmark::Site => fleet::site::run(),
        Benchmark::Firewall => fleet::firewall::run(),
        Benchmark::Hde(arguments) => hde::run(arguments),
        Benchmark::Import(arguments) => fleet::import::run(arguments),
        Benchmark::Backup(arguments) => backup::run(arguments),
        Benchmark::Failover(arguments) => failover::run(&arguments),
        Benchmark::Uplink(arguments) => fleet::uplink::run(arguments),
        Benchmark::Encryption => fleet::encryption::run(),
        Benchmark::Trash => fleet::trash::run(),
        Benchmark::Migration(arguments) => migration::run(arguments),
        Benchmark::Federation(arguments) => federation::run(arguments),
        Benchmark::Start(arguments) => fleet::start::run(arguments),
        Benchmark::Telemetry(arguments) => telemetry::run(&arguments),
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
