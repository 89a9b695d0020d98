//! `consensus`: acknowledged writes and linearizable reads, beside etcd, both syncing every commit.
//!
//! Closed loops: each of 1, 16, 64 and 256 clients has one request under way, over connections that
//! it keeps. A write carries 256 bytes and is acknowledged once a majority has it on disk. Ours are
//! measured at three doors:
//! - `http/2` and `http/1.1`: what users call, `POST /hosts/{id}/cordon` with a reason of 256 bytes, and `GET` of that host:
//!   TLS, a token that is checked, JSON, an event and an audit trail, and the state of the host in the answer;
//! - `quic`: the same command as members pass it on to the leader, with the key that makes a repeat
//!   harmless. This is the replicated core without JSON, as etcd's gRPC is etcd without it.
//!
//! etcd is asked over gRPC without TLS and without users, by clients that are connected as ours are: up to
//! 64 share a connection, but beside `http/1.1` each has its own. All writes go to the leader, reads to
//! all three members in turn, for both systems.
//!
//! Then leaders get lost, or hand over: see [`failover`].

use anyhow::Result;
use clap::ValueEnum;
use novacron_tests::lab::binaries::Binaries;

use crate::ConsensusArguments;
use crate::fleet::{Bench, failover};
use crate::machine;

mod client;
mod grpc;
mod http2;
pub(crate) mod https;
pub(crate) mod quic;
mod throughput;

/// What can be measured alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Part {
    /// Writes and reads beside etcd
    Throughput,
    /// The leader is killed, stopped or cut off, or hands over, near and far
    Failover,
}

pub(crate) fn run(arguments: ConsensusArguments) -> Result<()> {
    let binaries = Binaries::obtain()?;
    let out =
        arguments.out.clone().unwrap_or_else(|| binaries.target.join("bench/consensus.jsonl"));
    let mut bench = Bench::begin(binaries, arguments.variables.clone())?;
    if arguments.only.is_some() && out.exists() {
        bench.resume(&out)?;
    }
    let is_wanted = |part| arguments.only.is_none_or(|only| only == part);
    let result = (|| {
        if is_wanted(Part::Throughput) {
            throughput::compare(&mut bench, &arguments, &out)?;
        }
        if is_wanted(Part::Failover) {
            failover::accept(&mut bench, arguments.rounds, &out)?;
        }
        Ok(())
    })();
    println!("\n{}\n{}", machine::description(), bench.table());
    println!("one JSON line per figure: {}", out.display());
    result
}
