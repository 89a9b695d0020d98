//! Measures the latency of small commands that share a connection with four saturating bulk
//! streams, and their effect on goodput.
//!
//! The sender runs three phases: commands only, bulk only, then both.

use std::time::Duration;

use anyhow::Result;
use novacron_workload::Span;
use novacron_workload::arguments::Bulk;

use super::TransportBench;
use super::bulk::{SLACK, micros};
use super::exchange::{CommandLatencies, WorkloadRun};
use super::link::{Network, NetworkPath};
use super::runs::{ComparisonCase, Measurement};
use super::system::{SenderPlan, System};
use crate::harness::samples::{Samples, ms};

pub(super) fn run(bench: &mut TransportBench) -> Result<()> {
    let path = |&(rate_mbps, rtt_ms, loss_percent, buffer_bdp): &(f64, u64, f64, f64)| {
        NetworkPath { rate_mbps, rtt_ms, loss_percent, buffer_bdp }
    };
    let cells = if bench.quick { &CELLS[..1] } else { &CELLS[..] };
    for path in bench.select(cells.iter().map(path).collect()) {
        measure(bench, path)?;
    }
    Ok(())
}

fn measure(bench: &mut TransportBench, path: NetworkPath) -> Result<()> {
    let cell = ComparisonCase {
        case: path.case("command"),
        systems: &bench.systems(),
        rate_mbps: path.rate_mbps,
        failed: &[("bulk_beside", 0.0, "Mbit/s")],
    };
    bench.measure(&cell, |bench, system, seed| Ok(once(bench, system, path, seed)?.measurements()))
}

/// Command latencies and bulk goodput from one run of one transport.
struct CommandRun {
    idle: CommandLatencies,
    beside: CommandLatencies,
    bulk_alone_mbps: f64,
    bulk_beside_mbps: f64,
}

fn once(
    bench: &TransportBench,
    system: System,
    path: NetworkPath,
    seed: u64,
) -> Result<CommandRun> {
    let network = Network::create(path.config(), seed)?;
    let window = if bench.quick { QUICK_BESIDE } else { BESIDE };
    let bulk_from = IDLE;
    let alone_from = bulk_from + path.warm_up();
    let beside_from = alone_from + ALONE;
    let end = beside_from + SETTLE + window;
    let plan = SenderPlan {
        bulk: Some(Bulk { streams: 4, span: Span::new(bulk_from, end + SLACK) }),
        // Measure small-message latency twice: on the idle link, then during the bulk transfer.
        commands: vec![Span::new(Duration::ZERO, IDLE), Span::new(beside_from, end)],
        ..SenderPlan::default()
    };
    let mut exchange =
        WorkloadRun::start(bench, system, network.nodes(), Some(path.window_bytes()))?;
    let began_us = exchange.send(bench, &plan)?;
    let reported = exchange.finish(end + SLACK)?;
    let at = |since: Duration| began_us + micros(since);
    Ok(CommandRun {
        idle: reported.commands(at(SETTLE), at(IDLE - path.rtt())),
        beside: reported.commands(at(beside_from + SETTLE), at(end)),
        bulk_alone_mbps: reported.mbps(0, at(alone_from), at(beside_from)),
        bulk_beside_mbps: reported.mbps(0, at(beside_from + SETTLE), at(end)),
    })
}

impl CommandRun {
    fn measurements(&self) -> Vec<Measurement> {
        let p99 = |samples: &Samples| ms(samples.percentile(99));
        let one_way =
            |(percent, metric)| (metric, ms(self.beside.one_way.percentile(percent)), "ms");
        let mut measurements = vec![
            ("idle_one_way_p99", p99(&self.idle.one_way), "ms"),
            ("added_one_way_p99", p99(&self.beside.one_way) - p99(&self.idle.one_way), "ms"),
            ("round_trip_p99", p99(&self.beside.round_trip), "ms"),
            ("unanswered", self.beside.unanswered as f64, "commands"),
            ("bulk_alone", self.bulk_alone_mbps, "Mbit/s"),
            ("bulk_beside", self.bulk_beside_mbps, "Mbit/s"),
        ];
        measurements.extend(PERCENTILES.map(one_way));
        measurements
    }
}

/// Percentiles recorded for the latency CDF plot.
pub(super) const PERCENTILES: [(usize, &str); 8] = [
    (5, "one_way_p05"),
    (25, "one_way_p25"),
    (50, "one_way_p50"),
    (75, "one_way_p75"),
    (90, "one_way_p90"),
    (95, "one_way_p95"),
    (99, "one_way_p99"),
    (100, "one_way_max"),
];

/// Emulated links to measure, as (Mbit/s, RTT in ms, loss in %, queue size in bandwidth-delay
/// products). `--quick` measures only the first link.
const CELLS: [(f64, u64, f64, f64); 6] = [
    (100.0, 40, 0.0, 1.0),
    (100.0, 40, 1.0, 1.0),
    (100.0, 40, 0.0, 10.0),
    (20.0, 40, 0.0, 1.0),
    (100.0, 150, 0.0, 1.0),
    (100.0, 150, 1.0, 1.0),
];
const IDLE: Duration = Duration::from_secs(3);
const ALONE: Duration = Duration::from_secs(3);
/// Time for which the latency of small messages is measured during a bulk transfer. It yields 1,000
/// samples, enough to estimate the p99. `--quick` takes only 300 samples.
const BESIDE: Duration = Duration::from_secs(20);
const QUICK_BESIDE: Duration = Duration::from_secs(6);
/// Warm-up time before the latency of small messages is measured. The first messages are slower,
/// because they must open streams or TCP connections.
const SETTLE: Duration = Duration::from_secs(1);
