//! `telemetry`: replays a usage trace into NovaCron, Prometheus and VictoriaMetrics, and compares
//! an agent with node_exporter. `docs/benchmarks.md` describes what each measurement includes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;
use novacron_tests::lab::binaries::Binaries;
use serde_json::{Value, json};

use crate::fleet::ClusterBench;
use crate::harness::report::Goal;
use crate::harness::{machine, progress};
use crate::scale::LONG_DISCONNECT_TIMEOUT;

mod agent;
mod cost;
mod member;
mod peer;
pub(crate) mod trace;

use cost::StorageCost;
use member::ReplayOptions;
use peer::PeerSystem;
use trace::{RETENTION_DAYS, Replay, UsageTrace};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum TelemetryCase {
    /// Store the trace's values as gauges in one member, Prometheus and VictoriaMetrics
    Gauges,
    /// Store the trace's rates as counters, as agents do, in all three systems
    Counters,
    /// Pause after each row, so that rows do not share packets
    Paced,
    /// Store the trace in three members
    Replicated,
    /// Compare an agent that runs 20 guests with node_exporter (root)
    Agent,
}

#[derive(Debug, clap::Args)]
pub(crate) struct TelemetryArguments {
    /// Read the trace from this CSV file, or from usage/bitbrains.csv.zst in this directory
    #[arg(long)]
    data: Option<PathBuf>,
    /// Replay two days instead of 14
    #[arg(long)]
    quick: bool,
    /// Run the given cases [default: gauges]
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<TelemetryCase>,
    /// Write results to this file [default: bench/telemetry.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
}

pub(crate) fn run(arguments: &TelemetryArguments) -> Result<()> {
    let binaries = Binaries::obtain()?;
    let out =
        arguments.out.clone().unwrap_or_else(|| binaries.target.join("bench/telemetry.jsonl"));
    let retention = RETENTION_DAYS.to_string();
    let variables = [
        LONG_DISCONNECT_TIMEOUT,
        ("NOVACRON_TELEMETRY__RAW_DAYS", retention.as_str()),
        ("NOVACRON_TELEMETRY__SAMPLES_PER_SECOND", "100000000"),
    ];
    let variables = variables.map(|(key, value)| (key.to_owned(), value.to_owned()));
    let mut bench = ClusterBench::begin(binaries, variables.into())?;
    let result = run_cases(&mut bench, arguments, &out);
    println!("\n{}\n{}", machine::description(), bench.table());
    println!("results (JSON Lines): {}", out.display());
    result
}

fn run_cases(bench: &mut ClusterBench, arguments: &TelemetryArguments, out: &Path) -> Result<()> {
    let days = if arguments.quick { 2 } else { RETENTION_DAYS - 1 };
    let cases = match arguments.only.as_slice() {
        [] => &[TelemetryCase::Gauges],
        only => only,
    };
    for &case in cases {
        if case == TelemetryCase::Agent {
            agent::run(bench, Duration::from_secs(60))?;
        } else {
            let path = arguments.data.as_deref();
            let path =
                path.context("no trace to replay: run `make bench NAME=telemetry DATA=PATH`")?;
            compare(bench, case, &UsageTrace::load(path, days)?)?;
        }
        bench.write(out)?;
    }
    Ok(())
}

fn compare(bench: &mut ClusterBench, case: TelemetryCase, trace: &UsageTrace) -> Result<()> {
    let name = format!("{case:?}").to_lowercase();
    let options = ReplayOptions {
        members: if case == TelemetryCase::Replicated { 3 } else { 1 },
        is_paced: case == TelemetryCase::Paced,
        as_counters: case == TelemetryCase::Counters,
    };
    progress(&format!("{name}: novacron"));
    let (replay, ours) = member::measure(bench, &name, trace, options)?;
    let parameters = json!({ "name": name, "samples": replay.samples() });
    ours.report(&mut bench.section("novacron", parameters.clone()), replay.samples());
    if options.is_paced || options.members > 1 {
        return Ok(());
    }
    let prometheus = measure_peer(bench, PeerSystem::Prometheus, &replay, &parameters)?;
    let victoria = measure_peer(bench, PeerSystem::VictoriaMetrics, &replay, &parameters)?;
    let mut section = bench.section("novacron", parameters);
    let mut ratio = |metric: &str, ratio: f64, divisor: f64| {
        let goal = (case == TelemetryCase::Gauges).then_some(Goal::AtMost(1.0 / divisor));
        section.push(metric, ratio, "x", goal);
    };
    ratio("ingest_cpu_over_prometheus", ours.cpu_seconds / prometheus.cpu_seconds, 5.0);
    ratio("disk_over_prometheus", ours.disk_bytes as f64 / prometheus.disk_bytes as f64, 3.0);
    ratio("disk_over_victoriametrics", ours.disk_bytes as f64 / victoria.disk_bytes as f64, 1.0);
    ratio("wire_over_remote_write", ours.wire_bytes as f64 / prometheus.wire_bytes as f64, 10.0);
    ratio(
        "rss_over_prometheus",
        ours.peak_rss_bytes as f64 / prometheus.peak_rss_bytes as f64,
        3.0,
    );
    if let Some((ours, theirs)) = ours.query.zip(prometheus.query) {
        ratio("query_over_prometheus", ours.div_duration_f64(theirs), 3.0);
    }
    Ok(())
}

fn measure_peer(
    bench: &mut ClusterBench,
    system: PeerSystem,
    replay: &Replay,
    parameters: &Value,
) -> Result<StorageCost> {
    let (name, version) = (format!("{system:?}").to_lowercase(), system.version()?);
    progress(&format!("replaying into {name} ({version})"));
    let cost = system.measure(replay).with_context(|| format!("measure {name}"))?;
    let mut parameters = parameters.clone();
    parameters["version"] = json!(version);
    cost.report(&mut bench.section(&name, parameters), replay.samples());
    Ok(cost)
}
