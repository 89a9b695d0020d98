//! `dwcp`: compares NovaCron's transport with baseline transports on identical emulated links.
//!
//! All systems run the same workload (see `novacron-workload`) in rotation, so that changes in
//! machine speed affect them equally. Each result is the median of several runs. Slow links use
//! little CPU and are measured concurrently.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result};
use clap::ValueEnum;
use serde_json::json;

use crate::harness::report::Report;
use crate::harness::workspace::{self, Workspace};
use crate::harness::{machine, progress, usage};

mod bulk;
mod commands;
mod exchange;
mod fairness;
mod goodput;
mod link;
mod loopback;
mod node;
pub(crate) mod novacron;
pub(crate) mod ping;
mod programs;
mod record;
mod results;
mod runs;
mod system;
mod table;
mod targets;
mod traces;

use link::NetworkPath;
use programs::Programs;
use results::SavedResults;
use runs::{Attempt, ComparisonCase, Measurement, Schedule};
use system::System;

/// Part of the transport benchmark that the `--only` option selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Experiment {
    /// Measure bulk goodput across rates, RTTs and loss rates
    Goodput,
    /// Measure the one-way latency of small messages while four bulk streams saturate the link
    Command,
    /// Measure RTT during a bulk transfer over links with large queues
    Queueing,
    /// Measure fairness between flows and against TCP CUBIC
    Fairness,
    /// Measure goodput with one transfer in each direction
    Duplex,
    /// Measure goodput on bandwidth traces (requires --traces)
    Trace,
    /// Measure goodput and CPU time on loopback with MTU 1500
    Loopback,
}

/// Options of the transport benchmark, `dwcp`. To measure one emulated link in 15 seconds, use
/// `--only goodput --rate 100 --rtt 150 --loss 1 --systems novacron,tcp-bbr --runs 1 --quick`. To
/// measure a link that is not predefined, give all of --rate, --rtt and --loss.
#[derive(Debug, clap::Args)]
pub(crate) struct DwcpArguments {
    /// Run a representative subset of the benchmark in under ten minutes
    #[arg(long)]
    quick: bool,
    /// Run only the given transport experiments
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Experiment>,
    /// Measure only the given transport implementations
    #[arg(long, value_enum, value_delimiter = ',')]
    systems: Vec<System>,
    /// Measure only the given link rates, in Mbit/s
    #[arg(long, value_delimiter = ',')]
    rate: Vec<f64>,
    /// Measure only links with the given RTTs, in ms
    #[arg(long, value_delimiter = ',')]
    rtt: Vec<u64>,
    /// Measure only the given packet loss rates, in percent per direction
    #[arg(long, value_delimiter = ',')]
    loss: Vec<f64>,
    /// Measure only the given link queue sizes, as multiples of the bandwidth-delay product
    #[arg(long, value_delimiter = ',')]
    buffer: Vec<f64>,
    /// Set the number of runs per measurement; the median is reported [default: 5, or 1 with
    /// --quick]
    #[arg(long)]
    runs: Option<usize>,
    /// Set the number of runs for transports other than NovaCron [default: same as --runs]
    #[arg(long)]
    peer_runs: Option<usize>,
    /// Limit the combined rate of the emulated links that are measured in parallel; 0 measures one
    /// link at a time
    #[arg(long, value_name = "MBIT_S", default_value_t = 200.0)]
    side_by_side: f64,
    /// Try each measurement up to this many times if CPU steal time is high [default: 3, or 1 with
    /// --quick]
    #[arg(long)]
    attempts: Option<usize>,
    /// Read bandwidth traces from this directory (CSV files with columns `run,second,mbps`)
    #[arg(long, env = "TRACES")]
    traces: Option<PathBuf>,
    /// Replay the recordings with these numbers [default: some with odd numbers]
    #[arg(long, value_delimiter = ',')]
    recordings: Vec<u32>,
    /// Write results to this file [default: bench/dwcp.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
    /// Keep existing results for cases that are not measured again
    #[arg(long)]
    merge: bool,
    /// Regenerate the report from the results file without measuring
    #[arg(long)]
    report_only: bool,
}

/// Settings and report shared by all transport experiments.
#[derive(Debug)]
pub(crate) struct TransportBench {
    programs: Programs,
    workspace: Workspace,
    report: Report,
    systems: Vec<System>,
    schedule: Schedule,
    quick: bool,
    filter: PathFilter,
    traces: Option<PathBuf>,
    recordings: Vec<u32>,
    dirs: AtomicUsize,
    out: PathBuf,
}

/// The values of `--rate`, `--rtt`, `--loss` and `--buffer`, which select the emulated links to
/// measure. An empty list accepts any value of that parameter.
#[derive(Debug, Default)]
struct PathFilter {
    rates_mbps: Vec<f64>,
    rtts_ms: Vec<u64>,
    losses_percent: Vec<f64>,
    buffers_bdp: Vec<f64>,
}

pub(crate) fn run(arguments: DwcpArguments) -> Result<()> {
    let target = novacron_tests::lab::binaries::target_dir()?;
    let out = arguments.out.clone().unwrap_or_else(|| target.join("bench/dwcp.jsonl"));
    let report_dir = target.join("bench/dwcp");
    if arguments.report_only {
        return write_report(&out, &report_dir);
    }
    node::require_root()?;
    let mut bench = TransportBench::new(&arguments, &target, out.clone())?;
    if arguments.merge && out.exists() {
        bench.report.resume(&out)?;
    }
    bench.describe_machine();
    for experiment in chosen(Experiment::value_variants(), &arguments.only) {
        match experiment {
            Experiment::Goodput => goodput::run(&mut bench)?,
            Experiment::Command => commands::run(&mut bench)?,
            Experiment::Queueing => goodput::queueing(&mut bench)?,
            Experiment::Fairness => fairness::run(&mut bench)?,
            Experiment::Duplex => fairness::duplex(&mut bench)?,
            Experiment::Trace if arguments.only.is_empty() && bench.traces.is_none() => {
                progress("skipping trace replay: pass a trace directory with --traces");
            }
            Experiment::Trace => traces::run(&mut bench)?,
            Experiment::Loopback => loopback::run(&mut bench)?,
        }
    }
    bench.report.write(&out)?;
    println!("results (JSON Lines): {}", out.display());
    write_report(&out, &report_dir)
}

/// Renders the results file as `report.md` and SVG plots in `dir`.
fn write_report(results: &Path, dir: &Path) -> Result<()> {
    let results = SavedResults::read(results)?;
    let plots = results.plot(dir)?;
    let page = dir.join("report.md");
    fs::write(&page, results.page(&plots)).with_context(|| format!("write {}", page.display()))?;
    println!("\n{}\n\nreport: {}", results.targets(), page.display());
    Ok(())
}

/// Filters `all` by the command-line selection. An empty selection keeps all items.
fn chosen<T: Copy + PartialEq>(all: &[T], selected: &[T]) -> Vec<T> {
    all.iter().copied().filter(|one| selected.is_empty() || selected.contains(one)).collect()
}

impl PathFilter {
    fn matches(&self, path: &NetworkPath) -> bool {
        let matches =
            |selected: &[f64], value: f64| selected.is_empty() || selected.contains(&value);
        matches(&self.rates_mbps, path.rate_mbps)
            && matches(&self.losses_percent, path.loss_percent)
            && matches(&self.buffers_bdp, path.buffer_bdp)
            && (self.rtts_ms.is_empty() || self.rtts_ms.contains(&path.rtt_ms))
    }

    /// Builds a network path for each combination of `--rate`, `--rtt`, `--loss` and `--buffer`.
    /// Returns no paths if any of the first three options is missing.
    fn named(&self, buffer_bdp: f64) -> Vec<NetworkPath> {
        let buffers =
            if self.buffers_bdp.is_empty() { vec![buffer_bdp] } else { self.buffers_bdp.clone() };
        let mut paths = Vec::new();
        for &rate_mbps in &self.rates_mbps {
            for &rtt_ms in &self.rtts_ms {
                for &loss_percent in &self.losses_percent {
                    let path =
                        |&buffer_bdp| NetworkPath { rate_mbps, rtt_ms, loss_percent, buffer_bdp };
                    paths.extend(buffers.iter().map(path));
                }
            }
        }
        paths
    }
}

impl TransportBench {
    fn new(arguments: &DwcpArguments, target: &Path, out: PathBuf) -> Result<Self> {
        let runs = arguments.runs.unwrap_or(if arguments.quick { 1 } else { 5 });
        Ok(Self {
            programs: Programs::obtain()?,
            workspace: Workspace::create(target)?,
            report: Report::default(),
            systems: chosen(&System::ALL, &arguments.systems),
            schedule: Schedule {
                runs,
                peer_runs: arguments.peer_runs.unwrap_or(runs),
                side_by_side_mbps: arguments.side_by_side,
                attempts: arguments.attempts.unwrap_or(if arguments.quick { 1 } else { 3 }),
            },
            quick: arguments.quick,
            filter: PathFilter {
                rates_mbps: arguments.rate.clone(),
                rtts_ms: arguments.rtt.clone(),
                losses_percent: arguments.loss.clone(),
                buffers_bdp: arguments.buffer.clone(),
            },
            traces: arguments.traces.clone(),
            recordings: arguments.recordings.clone(),
            dirs: AtomicUsize::new(0),
            out,
        })
    }

    /// Prints and records the machine description.
    fn describe_machine(&mut self) {
        let machine = machine::description();
        println!("{machine}");
        let case = json!({ "name": "machine", "machine": machine });
        let cpus = std::thread::available_parallelism().map_or(0, usize::from);
        self.report.section("machine", case).add("cpus", cpus as f64, "cpus");
    }

    fn systems(&self) -> Vec<System> {
        self.systems.clone()
    }

    /// Returns a list with only NovaCron's transport, or an empty list if `--systems` excludes it.
    /// Used to measure features that the other transports lack.
    fn only_ours(&self) -> Vec<System> {
        self.systems.iter().copied().filter(|system| *system == System::Novacron).collect()
    }

    /// Keeps the network `paths` that match `--rate`, `--rtt`, `--loss` and `--buffer`. If none
    /// matches, builds new paths from those options.
    fn select(&self, paths: Vec<NetworkPath>) -> Vec<NetworkPath> {
        let buffer = paths.first().map_or(1.0, |path| path.buffer_bdp);
        let matching: Vec<NetworkPath> =
            paths.into_iter().filter(|path| self.filter.matches(path)).collect();
        if matching.is_empty() { self.filter.named(buffer) } else { matching }
    }

    /// Creates a unique scratch directory.
    fn new_dir(&self, name: &str) -> Result<PathBuf> {
        let number = self.dirs.fetch_add(1, Ordering::Relaxed);
        let dir = self.workspace.dir().join(format!("{number:04}-{name}"));
        fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
        Ok(dir)
    }

    /// Measures one benchmark case: calls `once` with a random seed for each transport and
    /// repetition, then records and prints the medians.
    fn measure(
        &mut self,
        cell: &ComparisonCase<'_>,
        once: impl Fn(&Self, System, u64) -> Result<Vec<Measurement>> + Sync,
    ) -> Result<()> {
        let heading = table::heading(&cell.case);
        let medians = self.schedule.run(cell, |system, run| {
            let (measurements, steal_percent) =
                usage::with_steal(|| once(self, system, run as u64));
            workspace::halt_if_interrupted();
            let label =
                format!("{heading}: {} run {run}, steal {steal_percent:.1} %", system.as_str());
            match &measurements {
                Ok(measurements) => progress(&format!("{label}: {}", table::run(measurements))),
                Err(error) => progress(&format!("{label}, failed: {error:#}")),
            }
            Attempt { measurements: measurements.ok(), steal_percent }
        });
        let medians = medians.all();
        for median in &medians {
            let mut case = cell.case.clone();
            case["runs"] = median.runs.into();
            let mut section = self.report.section(median.system.as_str(), case);
            section.add(median.metric, median.value, median.unit);
        }
        println!("{}", table::case(&cell.case, &medians));
        // Save after each case, so that a later failure loses no results.
        self.report.write(&self.out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_selects_and_builds_paths() {
        let path =
            |rtt_ms| NetworkPath { rate_mbps: 20.0, rtt_ms, loss_percent: 0.0, buffer_bdp: 1.0 };
        let filter = PathFilter { rtts_ms: vec![50], ..PathFilter::default() };
        assert!(filter.matches(&path(50)) && !filter.matches(&path(2)));
        assert_eq!(filter.named(1.0), []);
        let whole = PathFilter { rates_mbps: vec![20.0], losses_percent: vec![0.0], ..filter };
        assert_eq!(whole.named(1.0), [path(50)]);
    }
}
