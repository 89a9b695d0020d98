//! Measures the link utilization of one bulk transfer and the queueing delay that it causes.

use std::time::Duration;

use anyhow::Result;

use super::TransportBench;
use super::bulk::{self, Transfer};
use super::link::NetworkPath;
use super::runs::ComparisonCase;
use crate::harness::samples::ms;

/// Measures goodput for each rate, RTT and loss, with a queue of one bandwidth-delay product.
pub(super) fn run(bench: &mut TransportBench) -> Result<()> {
    let path = |&(rate_mbps, rtt_ms, loss_percent): &(f64, u64, f64)| NetworkPath {
        rate_mbps,
        rtt_ms,
        loss_percent,
        buffer_bdp: 1.0,
    };
    let paths: Vec<NetworkPath> = if bench.quick {
        QUICK.iter().map(path).collect()
    } else {
        let cells = RATES_MBPS.iter().flat_map(|rate| {
            RTTS_MS.iter().flat_map(|rtt| LOSSES_PERCENT.iter().map(|loss| (*rate, *rtt, *loss)))
        });
        cells.map(|cell| path(&cell)).collect()
    };
    let window = if bench.quick { QUICK_WINDOW } else { WINDOW };
    for path in bench.select(paths) {
        measure(bench, "goodput", path, window)?;
    }
    Ok(())
}

/// Measures self-inflicted queueing delay (bufferbloat) on paths with deep queues.
pub(super) fn queueing(bench: &mut TransportBench) -> Result<()> {
    let mut paths = Vec::new();
    let (rtts, buffers, losses): (&[u64], &[f64], &[f64]) = if bench.quick {
        (&[40], &[10.0], &[0.0])
    } else {
        (&[10, 40, 150], &[2.0, 10.0], &[0.0, 1.0])
    };
    for &rtt_ms in rtts {
        for &buffer_bdp in buffers {
            paths.extend(losses.iter().map(|&loss_percent| NetworkPath {
                rate_mbps: 100.0,
                rtt_ms,
                loss_percent,
                buffer_bdp,
            }));
        }
    }
    let window = if bench.quick { QUICK_WINDOW } else { WINDOW };
    for path in bench.select(paths) {
        measure(bench, "queueing", path, window)?;
    }
    Ok(())
}

fn measure(
    bench: &mut TransportBench,
    name: &str,
    path: NetworkPath,
    window: Duration,
) -> Result<()> {
    let cell = ComparisonCase {
        case: path.case(name),
        systems: &bench.systems(),
        rate_mbps: path.rate_mbps,
        failed: &[("goodput", 0.0, "Mbit/s"), ("share", 0.0, "%")],
    };
    // After a packet loss, the receiver cannot read further data until the retransmission arrives
    // one RTT later. This delay can move data into or out of the measurement period. Measure for
    // many RTTs to keep the error small.
    let window = window.max(path.rtt() * if bench.quick { 30 } else { 40 });
    bench.measure(&cell, |bench, system, seed| {
        let Transfer { mbps, rtt } = bulk::transfer(bench, system, path, window, seed)?;
        Ok(vec![
            ("goodput", mbps, "Mbit/s"),
            ("share", path.share(mbps) * 100.0, "%"),
            ("rtt_p50", ms(rtt.percentile(50)), "ms"),
            ("rtt_p95", ms(rtt.percentile(95)), "ms"),
        ])
    })
}

const RATES_MBPS: [f64; 3] = [20.0, 100.0, 500.0];
const RTTS_MS: [u64; 4] = [2, 50, 150, 300];
const LOSSES_PERCENT: [f64; 4] = [0.0, 0.1, 1.0, 5.0];
/// Emulated links that `--quick` measures, as (Mbit/s, RTT in ms, loss in %).
const QUICK: [(f64, u64, f64); 3] = [(100.0, 50, 0.0), (100.0, 150, 1.0), (100.0, 50, 5.0)];
const WINDOW: Duration = Duration::from_secs(8);
const QUICK_WINDOW: Duration = Duration::from_secs(3);
