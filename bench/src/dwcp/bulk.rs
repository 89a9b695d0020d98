//! Measures one bulk transfer over one path. Shared by several experiments.

use std::thread;
use std::time::Duration;

use anyhow::Result;

use super::TransportBench;
use super::exchange::WorkloadRun;
use super::link::{Network, NetworkPath};
use super::ping::Ping;
use super::system::{SenderPlan, System};
use crate::harness::samples::Samples;

/// Goodput and RTT of a transfer, excluding the warm-up.
#[derive(Debug)]
pub(crate) struct Transfer {
    pub(super) mbps: f64,
    /// RTTs of UDP pings sent during the transfer.
    pub(super) rtt: Samples,
}

/// Measures a single-stream bulk transfer with the transport `system` over the emulated `path`.
pub(super) fn transfer(
    bench: &TransportBench,
    system: System,
    path: NetworkPath,
    window: Duration,
    seed: u64,
) -> Result<Transfer> {
    let network = Network::create(path.config(), seed)?;
    let length = path.warm_up() + window;
    let windows = Some(path.window_bytes());
    let mut exchange = WorkloadRun::start(bench, system, network.nodes(), windows)?;
    let dir = bench.new_dir("ping")?;
    let ping = Ping::start(&bench.programs, network.nodes(), &dir, length + SLACK)?;
    let began_us = exchange.send(bench, &SenderPlan::bulk(1, Duration::ZERO, length + SLACK))?;
    let reported = exchange.finish(length + SLACK)?;
    let from_us = began_us + micros(path.warm_up());
    let to_us = from_us + micros(window);
    // Wait one RTT for the replies to pings sent at the end of the measurement period.
    thread::sleep(path.rtt());
    let mbps = reported.mbps(0, from_us, to_us).min(path.goodput_max_mbps());
    Ok(Transfer { mbps, rtt: ping.round_trips(from_us, to_us)? })
}

pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// The bulk transfer continues for this long after the measurement ends, so that stopping the
/// transfer cannot affect the result.
pub(super) const SLACK: Duration = Duration::from_millis(300);
