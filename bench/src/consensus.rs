//! `consensus`: compares NovaCron and etcd on acknowledged writes and linearizable reads. Both
//! systems fsync every commit.
//!
//! The benchmark runs with 1, 16, 64 and 256 clients. Each client has one request in flight on a
//! persistent connection. A write carries 256 bytes and is acknowledged when a quorum has it on
//! disk.
//!
//! NovaCron is measured over three protocols. `http/2` and `http/1.1` use the public API (`POST
//! /hosts/{id}/cordon` and `GET` of that host), including TLS, authentication, JSON, events and
//! audit logging. `quic` uses the internal protocol by which followers forward commands to the
//! leader. It sends the same cordon command with an idempotency key. Like etcd's gRPC, it involves
//! no JSON.
//!
//! etcd runs without TLS or authentication. For both systems, up to 64 clients share a connection,
//! except in the `http/1.1` comparison. Writes go to the leader, and reads go to all three members.
//!
//! The benchmark also measures leader failure and leadership transfer; see [`failover`].

use std::num::NonZeroUsize;
use std::path::PathBuf;

use anyhow::Result;
use clap::ValueEnum;
use novacron_tests::lab::binaries::Binaries;

use crate::fleet::{ClusterBench, failover};
use crate::harness::{machine, parse_variable};

mod client;
mod grpc;
mod http2;
pub(crate) mod https;
pub(crate) mod quic;
mod throughput;

/// Part of the consensus benchmark that the `--only` option selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ConsensusPart {
    /// Compare write and read throughput with etcd
    Throughput,
    /// Measure recovery after the leader is killed, stopped or partitioned, or transfers leadership
    Failover,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ConsensusArguments {
    /// Run a shortened benchmark that takes about three minutes
    #[arg(long)]
    quick: bool,
    /// Run only the throughput or only the failover measurements
    #[arg(long, value_enum)]
    only: Option<ConsensusPart>,
    /// Measure throughput with each of the given numbers of concurrent clients
    #[arg(long, value_delimiter = ',', default_value = "1,16,64,256")]
    clients: Vec<NonZeroUsize>,
    /// Set how many times each kind of leader failure is measured
    #[arg(long, default_value_t = 20)]
    rounds: usize,
    /// Set an environment variable for the programs under test (repeatable)
    #[arg(long = "env", value_name = "KEY=VALUE", value_parser = parse_variable)]
    variables: Vec<(String, String)>,
    /// Write results to this file [default: bench/consensus.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
}

pub(crate) fn run(arguments: ConsensusArguments) -> Result<()> {
    let binaries = Binaries::obtain()?;
    let out =
        arguments.out.clone().unwrap_or_else(|| binaries.target.join("bench/consensus.jsonl"));
    let mut bench = ClusterBench::begin(binaries, arguments.variables.clone())?;
    if arguments.only.is_some() && out.exists() {
        bench.resume(&out)?;
    }
    let is_wanted = |part| arguments.only.is_none_or(|only| only == part);
    let result = (|| {
        if is_wanted(ConsensusPart::Throughput) {
            throughput::compare(&mut bench, &arguments, &out)?;
        }
        if is_wanted(ConsensusPart::Failover) {
            failover::run_all_faults(&mut bench, arguments.rounds, &out)?;
        }
        Ok(())
    })();
    println!("\n{}\n{}", machine::description(), bench.table());
    println!("results (JSON Lines): {}", out.display());
    result
}
