//! Line 2: how long a small command takes beside four saturating bulk streams of the same
//! connection, and what that costs the bulk.
//!
//! One sender does it all: commands on the idle connection, then bulk alone, then both.

use std::time::Duration;

use anyhow::Result;
use novacron_workload::Span;
use novacron_workload::arguments::Bulk;

use super::Bench;
use super::bulk::{SLACK, micros};
use super::exchange::{Commands, Exchange, Plan};
use super::link::{Network, Path};
use super::runs::{Cell, Figure};
use super::system::System;
use crate::samples::{Samples, ms};

pub(super) fn run(bench: &mut Bench) -> Result<()> {
    let path = |&(rate_mbps, rtt_ms, loss_percent, buffer_bdp): &(f64, u64, f64, f64)| Path {
        rate_mbps,
        rtt_ms,
        loss_percent,
        buffer_bdp,
    };
    let cells = if bench.quick { &CELLS[..1] } else { &CELLS[..] };
    for path in bench.wanted(cells.iter().map(path).collect()) {
        measure(bench, path)?;
    }
    Ok(())
}

fn measure(bench: &mut Bench, path: Path) -> Result<()> {
    let cell = Cell {
        case: path.case("command"),
        systems: &bench.systems(),
        rate_mbps: path.rate_mbps,
        failed: &[("bulk_beside", 0.0, "Mbit/s")],
    };
    bench.measure(&cell, |bench, system, seed| Ok(once(bench, system, path, seed)?.figures()))
}

/// What was seen of one system in one run.
struct Seen {
    idle: Commands,
    beside: Commands,
    bulk_alone_mbps: f64,
    bulk_beside_mbps: f64,
}

fn once(bench: &Bench, system: System, path: Path, seed: u64) -> Result<Seen> {
    let network = Network::create(path.config(), seed)?;
    let window = if bench.quick { QUICK_BESIDE } else { BESIDE };
    let bulk_from = IDLE;
    let alone_from = bulk_from + path.warm_up();
    let beside_from = alone_from + ALONE;
    let end = beside_from + SETTLE + window;
    let plan = Plan {
        bulk: Some(Bulk { streams: 4, span: Span::new(bulk_from, end + SLACK) }),
        // Some time after the last command no new one is idle any more.
        commands: vec![Span::new(Duration::ZERO, IDLE), Span::new(beside_from, end)],
        ..Plan::default()
    };
    let mut exchange = Exchange::start(bench, system, network.places(), Some(path.window_bytes()))?;
    let began_us = exchange.send(bench, &plan)?;
    let told = exchange.finish(end + SLACK)?;
    let at = |since: Duration| began_us + micros(since);
    Ok(Seen {
        idle: told.commands(at(SETTLE), at(IDLE - path.rtt())),
        beside: told.commands(at(beside_from + SETTLE), at(end)),
        bulk_alone_mbps: told.mbps(0, at(alone_from), at(beside_from)),
        bulk_beside_mbps: told.mbps(0, at(beside_from + SETTLE), at(end)),
    })
}

impl Seen {
    fn figures(&self) -> Vec<Figure> {
        let p99 = |samples: &Samples| ms(samples.percentile(99));
        let one_way =
            |(percent, metric)| (metric, ms(self.beside.one_way.percentile(percent)), "ms");
        let mut figures = vec![
            ("idle_one_way_p99", p99(&self.idle.one_way), "ms"),
            ("added_one_way_p99", p99(&self.beside.one_way) - p99(&self.idle.one_way), "ms"),
            ("round_trip_p99", p99(&self.beside.round_trip), "ms"),
            ("unanswered", self.beside.unanswered as f64, "commands"),
            ("bulk_alone", self.bulk_alone_mbps, "Mbit/s"),
            ("bulk_beside", self.bulk_beside_mbps, "Mbit/s"),
        ];
        figures.extend(PERCENTILES.map(one_way));
        figures
    }
}

/// Enough of the distribution to draw it.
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

/// Rate, round trip, loss, buffer. The first says the most.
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
/// A thousand commands, so that a p99 stands on ten; in a hurry on three.
const BESIDE: Duration = Duration::from_secs(20);
const QUICK_BESIDE: Duration = Duration::from_secs(6);
/// The first commands open streams, and in TCP's case connections.
const SETTLE: Duration = Duration::from_secs(1);
