//! `scale`: measures three members that manage 5,000 connected hosts and 50,000 VMs.
//!
//! The hosts are simulated in this process. Each has its own certificate, UDP socket and QUIC
//! session to every member. VMs are created through the HTTPS API and placed by the scheduler.

mod agent;
mod lists;
mod metrics;
mod phases;
mod records;
pub(crate) mod rollout;

use std::path::PathBuf;

use anyhow::Result;
use novacron_tests::lab::binaries::Binaries;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;

use self::phases::ScaleRun;
pub(crate) use self::records::{LONG_DISCONNECT_TIMEOUT, VMS_PER_HOST, fill, host_id};
use crate::fleet::ClusterBench;
use crate::harness::machine;

/// Size of the fleet beside busy processes, which also take CPU time from the simulated agents.
const BUSY_HOSTS_MAX: u32 = 500;

#[derive(Debug, clap::Args)]
pub(crate) struct ScaleArguments {
    /// Set the number of hosts; there are ten times as many VMs
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(20..=5_000))]
    hosts: u32,
    /// Set how long the idle cluster and the VM lists are measured, in seconds
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Set how long 50 busy processes compete for the CPUs, in seconds
    #[arg(long, default_value_t = 300)]
    busy_seconds: u64,
    /// Set the niceness of the busy processes; the default is the advantage that the member's
    /// systemd unit has over guests
    #[arg(long, default_value_t = 10)]
    busy_nice: u8,
    /// Send no host and VM metrics
    #[arg(long)]
    no_metrics: bool,
    /// Write results to this file [default: bench/scale.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
}

pub(crate) fn run(arguments: ScaleArguments) -> Result<()> {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    let binaries = Binaries::obtain()?;
    let out = arguments.out.clone().unwrap_or_else(|| binaries.target.join("bench/scale.jsonl"));
    let mut bench = ClusterBench::begin(binaries, Vec::new())?;
    let result = measure(&mut bench, &arguments);
    println!("\n{}\n{}", machine::description(), bench.table());
    bench.write(&out)?;
    println!("results (JSON Lines): {}", out.display());
    result
}

fn measure(bench: &mut ClusterBench, arguments: &ScaleArguments) -> Result<()> {
    let &ScaleArguments { hosts, seconds, busy_seconds, busy_nice, no_metrics, .. } = arguments;
    if busy_seconds > 0 {
        let hosts = hosts.min(BUSY_HOSTS_MAX);
        let mut run = ScaleRun::start(bench, "busy", hosts, !no_metrics)?;
        let case =
            json!({ "name": "busy", "hosts": hosts, "seconds": busy_seconds, "nice": busy_nice });
        let section = &mut bench.section("novacron", case);
        run.create_vms(section)?;
        run.compete_for_cpus(section, busy_seconds, busy_nice)?;
    }
    let mut run = ScaleRun::start(bench, "scale", hosts, !no_metrics)?;
    let vms = hosts * VMS_PER_HOST;
    let case = json!({ "name": "scale", "hosts": hosts, "vms": vms, "metrics": !no_metrics });
    let section = &mut bench.section("novacron", case);
    run.create_vms(section)?;
    run.idle(section, seconds)?;
    run.list_under_writes(section, seconds)?;
    run.restart_members(section)
}
