//! Measures goodput on links that replay cellular and satellite bandwidth traces.
//!
//! The traces are public CSV files (`run,second,mbps`) that are not included in the repository.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use novacron_link::trace::{self, Run};
use novacron_link::{LinkConfig, Loss};
use novacron_workload::Span;
use serde_json::json;

use super::TransportBench;
use super::bulk::{SLACK, micros};
use super::exchange::WorkloadRun;
use super::link::{Network, payload_mbps, window_bytes};
use super::runs::{ComparisonCase, Measurement};
use super::system::{SenderPlan, System};
use crate::harness::samples::ms;

/// Measures a few recordings from each bandwidth trace file. By default they have odd numbers,
/// because the congestion controller is tuned on the others. They are evenly spaced, because adjacent
/// ones were captured under similar conditions.
pub(super) fn run(bench: &mut TransportBench) -> Result<()> {
    let Some(dir) = bench.traces.clone() else {
        bail!(
            "no traces: pass a directory of CSV files (run,second,mbps) with --traces DIR. \
             The published results use the downlink traces of \"LEO Satellite vs. Cellular \
             Networks\" (CoNEXT '23), from the repository \
             Starlink-Project/Satellite-vs-Cellular"
        );
    };
    let (count, window) =
        if bench.quick { (1, Duration::from_secs(20)) } else { (5, Duration::from_secs(40)) };
    for file in files(&dir)? {
        let text = fs::read_to_string(&file).with_context(|| format!("read {}", file.display()))?;
        let runs = trace::parse(&text).with_context(|| format!("read {}", file.display()))?;
        let is_wanted = |run: &Run| match bench.recordings.as_slice() {
            [] => run.id % 2 == 1,
            ids => ids.contains(&run.id),
        };
        let is_long = |run: &Run| run.mbps.len() as u64 >= TRACE_SECONDS_MIN;
        let long: Vec<Run> = runs.into_iter().filter(is_long).filter(is_wanted).collect();
        let name = file.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        for run in spread(&long, count.max(bench.recordings.len())) {
            measure(bench, &name, run, window)?;
        }
    }
    Ok(())
}

fn files(dir: &Path) -> Result<Vec<std::path::PathBuf>> {
    let entries = fs::read_dir(dir).with_context(|| format!("list {}", dir.display()))?;
    let mut files: Vec<_> = entries.filter_map(|entry| Some(entry.ok()?.path())).collect();
    files.retain(|path| path.extension().is_some_and(|extension| extension == "csv"));
    files.sort();
    anyhow::ensure!(!files.is_empty(), "{} has no .csv file", dir.display());
    Ok(files)
}

/// Selects up to `count` evenly spaced recordings from a bandwidth trace.
fn spread(runs: &[Run], count: usize) -> Vec<&Run> {
    let step = runs.len().div_ceil(count.max(1)).max(1);
    runs.iter().skip(step / 2).step_by(step).take(count).collect()
}

fn measure(bench: &mut TransportBench, file: &str, trace: &Run, window: Duration) -> Result<()> {
    let case = json!({
        "name": "trace", "trace": file, "trace_run": trace.id, "rtt_ms": RTT.as_millis() as u64,
        "buffer_bdp": 1.0,
    });
    let cell = ComparisonCase {
        case,
        systems: &bench.systems(),
        rate_mbps: mean_mbps(trace),
        failed: &[("share", 0.0, "%")],
    };
    bench.measure(&cell, |bench, system, seed| once(bench, trace, window, system, seed))
}

fn mean_mbps(trace: &Run) -> f64 {
    trace.rate().mean().unwrap_or_default() as f64 / 1e6
}

/// Measures goodput while replaying `trace`, both in Mbit/s and as a percentage of the bandwidth
/// available during the measurement, and the latency of commands beside it.
fn once(
    bench: &TransportBench,
    trace: &Run,
    window: Duration,
    system: System,
    seed: u64,
) -> Result<Vec<Measurement>> {
    let rate = trace.rate();
    let network = Network::create(LinkConfig::path(rate.clone(), RTT, Loss::None, 1.0), seed)?;
    let windows = Some(window_bytes(mean_mbps(trace), RTT, 4.0));
    let mut exchange = WorkloadRun::start(bench, system, network.nodes(), windows)?;
    let length = WARM_UP + window;
    let plan = SenderPlan {
        commands: vec![Span::new(Duration::ZERO, length)],
        ..SenderPlan::bulk(1, Duration::ZERO, length + SLACK)
    };
    let began_us = exchange.send(bench, &plan)?;
    let began = network.emulator.now();
    let reported = exchange.finish(length + SLACK)?;
    let from_us = began_us + micros(WARM_UP);
    let (bytes, seconds) = reported.received(0, from_us, from_us + micros(window));
    // Shift the measurement period back by half an RTT when computing the link's capacity, because
    // the link transmitted the data that long before the server received it.
    let from = (began + WARM_UP).saturating_sub(RTT / 2);
    let offered = rate.bytes_between(from, from + Duration::from_secs_f64(seconds));
    let offered = payload_mbps(offered.unwrap_or_default() as f64);
    let mbps = bytes as f64 * 8.0 / 1e6 / seconds.max(f64::MIN_POSITIVE);
    let commands = reported.commands(from_us, from_us + micros(window));
    Ok(vec![
        ("goodput", mbps, "Mbit/s"),
        ("share", bytes as f64 * 100.0 / offered.max(1.0), "%"),
        ("one_way_p99", ms(commands.one_way.percentile(99)), "ms"),
    ])
}

const RTT: Duration = Duration::from_millis(50);
const WARM_UP: Duration = Duration::from_secs(3);
/// Minimum length of a bandwidth recording, so that it does not loop during a measurement.
const TRACE_SECONDS_MIN: u64 = 60;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_taken_from_all_over_the_file() {
        let runs: Vec<Run> = (0..10).map(|id| Run { id, mbps: vec![1.0] }).collect();
        let ids: Vec<u32> = spread(&runs, 3).into_iter().map(|run| run.id).collect();
        assert_eq!(ids, [2, 6]);
        assert_eq!(spread(&runs, 20).len(), 10);
    }
}
