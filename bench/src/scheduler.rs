//! `scheduler`: measures the speed and quality of scheduling decisions on the real state machine,
//! without any member or agent.

use std::path::PathBuf;

use anyhow::Result;
use clap::ValueEnum;
use novacron_tests::lab::binaries::target_dir;

use crate::harness::progress;
use crate::harness::report::Report;

mod baseline;
mod cluster;
mod packing;
mod rebalance;
mod speed;
mod workload;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum SchedulerCase {
    /// Place 50,000 VMs with rules on 5,000 hosts
    Speed,
    /// Fill clusters with VMs of 1 to 48 vCPUs until one is refused
    Mix,
    /// Place the requests of a trace until one is refused (needs --data)
    Trace,
    /// Rebalance a week of VM usage (needs --data)
    Replay,
    /// Balance snapshots of VM usage, and compare with Ganeti's hbal (needs --data)
    Snapshots,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SchedulerArguments {
    /// Read traces from this directory; see docs/benchmarks.md
    #[arg(long)]
    data: Option<PathBuf>,
    /// Run only these cases
    #[arg(long, value_delimiter = ',')]
    only: Vec<SchedulerCase>,
    /// Use small clusters
    #[arg(long)]
    quick: bool,
    /// Generate the synthetic workloads from this seed
    #[arg(long, default_value_t = 1)]
    seed: u32,
    /// Write results to this file [default: bench/scheduler.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
}

pub(crate) fn run(arguments: &SchedulerArguments) -> Result<()> {
    let SchedulerArguments { quick, seed, .. } = *arguments;
    let out = match &arguments.out {
        Some(out) => out.clone(),
        None => target_dir()?.join("bench/scheduler.jsonl"),
    };
    let mut report = Report::default();
    let all = SchedulerCase::value_variants();
    for case in if arguments.only.is_empty() { all } else { &arguments.only } {
        match (case, &arguments.data) {
            (SchedulerCase::Speed, _) => speed::run(&mut report, quick, seed)?,
            (SchedulerCase::Mix, _) => packing::run_mix(&mut report, quick, seed)?,
            (SchedulerCase::Trace, Some(data)) => packing::run_trace(&mut report, quick, data)?,
            (SchedulerCase::Replay, Some(data)) => {
                rebalance::run_replay(&mut report, quick, seed, data)?;
            }
            (SchedulerCase::Snapshots, Some(data)) => {
                rebalance::run_snapshots(&mut report, quick, seed, data)?;
            }
            (_, None) => progress(&format!("skipping the case {case:?}, which needs --data")),
        }
    }
    print!("{}", report.table());
    report.write(&out)
}
