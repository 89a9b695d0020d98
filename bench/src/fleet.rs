//! `fleet`: measures VM creation latency, leader failover time and resource usage.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;
use novacron_tests::lab::binaries::Binaries;
use serde_json::{Value, json};

use crate::harness::report::{Report, Section};
use crate::harness::samples::ms;
use crate::harness::workspace::Workspace;
use crate::harness::{machine, parse_variable};

pub(crate) mod cluster;
mod creation;
pub(crate) mod disk;
pub(crate) mod encryption;
pub(crate) mod failover;
pub(crate) mod firewall;
mod footprint;
pub(crate) mod import;
pub(crate) mod peer;
pub(crate) mod quorum;
pub(crate) mod site;
pub(crate) mod start;
mod switch;
pub(crate) mod trash;
pub(crate) mod uplink;

/// One part of the `fleet` benchmark. The user can select the parts to run on the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum FleetCase {
    /// Measure the time from a create request to a running VM
    Create,
    /// Measure the time from killing the leader to the next acknowledged write, compared with etcd
    Failover,
    /// Measure an agent's memory and CPU usage, compared with node_exporter
    Agent,
    /// Measure control-plane memory and CPU usage with 100 hosts and 1,000 VMs
    Members,
}

/// Binaries, scratch directory and report shared by the cluster benchmarks.
#[derive(Debug)]
pub(crate) struct ClusterBench {
    pub(crate) binaries: Binaries,
    workspace: Workspace,
    scale: Scale,
    variables: Vec<(String, String)>,
    report: Report,
}

/// Duration and repetitions of each measurement.
#[derive(Debug, Clone, Copy)]
struct Scale {
    create_for: Duration,
    failover_rounds: usize,
    idle_for: Duration,
    telemetry_for: Duration,
}

const FULL: Scale = Scale {
    create_for: Duration::from_secs(60),
    failover_rounds: 20,
    idle_for: Duration::from_secs(60),
    telemetry_for: Duration::from_secs(300),
};
const QUICK: Scale = Scale {
    create_for: Duration::from_secs(20),
    failover_rounds: 5,
    idle_for: Duration::from_secs(30),
    telemetry_for: Duration::from_secs(60),
};

#[derive(Debug, clap::Args)]
pub(crate) struct FleetArguments {
    /// Run a shortened benchmark that takes under ten minutes
    #[arg(long)]
    quick: bool,
    /// Run only the given fleet benchmarks
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<FleetCase>,
    /// Set an environment variable for the programs under test (repeatable)
    #[arg(long = "env", value_name = "KEY=VALUE", value_parser = parse_variable)]
    variables: Vec<(String, String)>,
    /// Write results to this file [default: bench/fleet.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
}

pub(crate) fn run(arguments: FleetArguments) -> Result<()> {
    let binaries = Binaries::obtain()?;
    let out = arguments.out.unwrap_or_else(|| binaries.target.join("bench/fleet.jsonl"));
    let workspace = Workspace::create(&binaries.target)?;
    let scale = if arguments.quick { QUICK } else { FULL };
    let variables = arguments.variables;
    let mut bench =
        ClusterBench { binaries, workspace, scale, variables, report: Report::default() };
    bench.describe_machine()?;
    let all = [FleetCase::Create, FleetCase::Failover, FleetCase::Agent, FleetCase::Members];
    for case in
        all.into_iter().filter(|case| arguments.only.is_empty() || arguments.only.contains(case))
    {
        match case {
            FleetCase::Create => creation::run(&mut bench)?,
            FleetCase::Failover => failover::run(&mut bench)?,
            FleetCase::Agent => footprint::agent(&mut bench)?,
            FleetCase::Members => footprint::members(&mut bench)?,
        }
        // Save after each case, so that a later failure loses no results.
        bench.report.write(&out)?;
    }
    println!("\n{}\n{}", machine::description(), bench.report.table());
    println!("results (JSON Lines): {}", out.display());
    Ok(())
}

impl ClusterBench {
    /// Creates a scratch directory and a report that starts with the machine description.
    pub(crate) fn begin(binaries: Binaries, variables: Vec<(String, String)>) -> Result<Self> {
        let workspace = Workspace::create(&binaries.target)?;
        let report = Report::default();
        let mut bench = Self { binaries, workspace, scale: QUICK, variables, report };
        bench.describe_machine()?;
        Ok(bench)
    }

    /// Loads earlier benchmark results from `out`. A repeated measurement replaces its old result.
    pub(crate) fn resume(&mut self, out: &Path) -> Result<()> {
        self.report.resume(out)
    }

    /// Starts a report section for the results of `system` in one benchmark case.
    pub(crate) fn section(&mut self, system: &str, case: Value) -> Section<'_> {
        let case = self.case(case);
        self.report.section(system, case)
    }

    pub(crate) fn table(&self) -> String {
        self.report.table()
    }

    pub(crate) fn write(&self, out: &Path) -> Result<()> {
        self.report.write(out)
    }

    /// Adds the variables set with `--env` to the JSON description of a benchmark case.
    fn case(&self, mut case: Value) -> Value {
        if let Value::Object(case) = &mut case {
            for (key, value) in &self.variables {
                case.insert(key.clone(), json!(value));
            }
        }
        case
    }

    fn describe_machine(&mut self) -> Result<()> {
        let syncs = machine::sync_latency(self.workspace.dir()).context("probe the disk")?;
        let case = json!({ "name": "machine", "machine": machine::description() });
        let mut section = self.report.section("machine", case);
        section.add("fdatasync_512b_p50", ms(syncs.percentile(50)), "ms");
        section.add("fdatasync_512b_p99", ms(syncs.percentile(99)), "ms");
        Ok(())
    }

    /// Creates the scratch subdirectory `name`.
    fn dir(&self, name: &str) -> Result<PathBuf> {
        let dir = self.workspace.dir().join(name);
        std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
        Ok(dir)
    }
}

fn text(path: impl AsRef<Path>) -> String {
    path.as_ref().to_string_lossy().into_owned()
}
