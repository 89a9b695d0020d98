//! Goodput, RTT and queueing delay of one bulk flow across a matrix of paths.

use std::time::Duration;

use novacron_link::{LinkConfig, Loss, Rate};

use crate::acp::sim::{HostModel, Network};

/// Steady-state performance of one flow.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FlowStats {
    /// Measured throughput divided by the rate that the path can deliver, given its packet loss.
    pub(crate) goodput: f64,
    /// 95th percentile of the RTT measured by the sender.
    pub(crate) rtt_p95: Duration,
    /// 99th percentile of the bottleneck's queueing delay, sampled every few milliseconds.
    pub(crate) queue_p99: Duration,
}

pub(crate) fn measure_flow(
    config: LinkConfig,
    mbps: f64,
    hosts: HostModel,
    warm: Duration,
    end: Duration,
    seed: u64,
) -> FlowStats {
    let delivered_share = 1.0 - config.loss.mean();
    let mut network = Network::new(config, seed);
    network.join_acp(Duration::ZERO, hosts);
    network.run_until(warm);
    let before = network.flows[0].receiver.received;
    let mut queues = Vec::new();
    while network.now < end {
        network.run_until(network.now + Duration::from_micros(3_100));
        queues.push(network.queue_delay(mbps));
    }
    let packets = (network.flows[0].receiver.received - before) as f64;
    let possible = mbps * 1e6 / 12e3 * (network.now - warm).as_secs_f64() * delivered_share;
    let rtts = network.flows[0].sender.rtts.iter();
    let rtts = rtts.filter(|(at, _)| *at > warm).map(|(_, rtt)| *rtt).collect();
    FlowStats {
        goodput: packets / possible,
        rtt_p95: percentile(rtts, 95),
        queue_p99: percentile(queues, 99),
    }
}

pub(crate) fn percentile(mut values: Vec<Duration>, percent: usize) -> Duration {
    values.sort();
    values[(values.len() - 1) * percent / 100]
}

/// Returns the RTT limit under load: 1.25 times the base RTT, plus 5 ms on paths below 20 ms.
fn rtt_max(rtt: Duration) -> Duration {
    rtt * 5 / 4
        + if rtt < Duration::from_millis(20) { Duration::from_millis(5) } else { Duration::ZERO }
}

fn check(
    mbps: f64,
    rtt_ms: u64,
    percent: f64,
    buffer_bdp: f64,
    hosts: HostModel,
    allowance: Duration,
) {
    let rtt = Duration::from_millis(rtt_ms);
    let config = LinkConfig::path(Rate::mbps(mbps), rtt, Loss::percent(percent), buffer_bdp);
    // Start measuring after the congestion controller's startup (about ten RTTs) and after the
    // queue built during startup has drained.
    let warm = Duration::from_secs(2) + rtt * 20;
    let stats = measure_flow(config, mbps, hosts, warm, warm + Duration::from_secs(6), 7);
    println!(
        "{mbps:>4} Mbit/s {rtt_ms:>4} ms {percent:>4} % {buffer_bdp:>3} BDP: goodput {:.3}, \
         round trip p95 {:.1?}, queue p99 {:.1?}",
        stats.goodput, stats.rtt_p95, stats.queue_p99
    );
    let cell = format!("{mbps} Mbit/s, {rtt_ms} ms, {percent} %, {buffer_bdp} BDP: {stats:?}");
    assert!(stats.goodput >= 0.95, "{cell}");
    assert!(stats.rtt_p95 <= rtt_max(rtt) + allowance, "{cell}");
    assert!(stats.queue_p99 <= Duration::from_millis(10) + allowance, "{cell}");
}

#[test]
fn every_path_is_filled_with_a_short_queue() {
    check_rtt_and_loss_matrix(&[20.0]);
}

fn check_rtt_and_loss_matrix(rates_mbps: &[f64]) {
    for &mbps in rates_mbps {
        for rtt_ms in [2, 50, 150, 300] {
            for percent in [0.0, 0.1, 1.0, 5.0] {
                check(mbps, rtt_ms, percent, 2.0, HostModel::QUIET, Duration::from_millis(3));
            }
        }
    }
}

#[test]
fn fast_paths_are_filled_with_a_short_queue() {
    for (rtt_ms, percent) in [(2, 0.0), (50, 1.0), (150, 5.0)] {
        check(500.0, rtt_ms, percent, 2.0, HostModel::QUIET, Duration::from_millis(3));
    }
}

/// With some random seeds, few of the first hundred packets are lost. The sender then
/// underestimates the loss rate at first, but must still saturate the path.
#[test]
fn long_lossy_path_is_saturated_for_any_seed() {
    check_lossy_path(12);
}

fn check_lossy_path(seeds: u64) {
    let (rtt, s) = (Duration::from_millis(300), Duration::from_secs);
    for seed in 0..seeds {
        let config = LinkConfig::path(Rate::mbps(20.0), rtt, Loss::percent(5.0), 1.0);
        let stats = measure_flow(config, 20.0, HostModel::BUSY, s(8), s(16), seed);
        assert!(stats.goodput >= 0.95, "seed {seed}: {stats:?}");
    }
}

#[test]
fn a_deep_buffer_is_left_empty() {
    for (mbps, rtt_ms, percent) in [(20.0, 50, 0.0), (100.0, 50, 1.0), (100.0, 150, 0.0)] {
        check(mbps, rtt_ms, percent, 10.0, HostModel::QUIET, Duration::from_millis(3));
    }
}

/// Wakeup delays of up to 6 ms do not reduce goodput on a long path.
#[test]
fn overloaded_hosts_saturate_long_path() {
    check(100.0, 150, 1.0, 2.0, HostModel::OVERLOADED, Duration::from_millis(12));
}

/// Wakeup delays of up to 2 ms at both ends add latency but do not reduce goodput.
#[test]
fn busy_hosts_add_latency_but_keep_goodput() {
    for (mbps, rtt_ms, percent) in [(20.0, 50, 1.0), (100.0, 50, 0.0), (100.0, 150, 5.0)] {
        check(mbps, rtt_ms, percent, 2.0, HostModel::BUSY, Duration::from_millis(4));
        check(mbps, rtt_ms, percent, 2.0, HostModel::SPARSE_ACKS, Duration::from_millis(4));
    }
}

/// The sender and the receiver spend most of their time waiting for a CPU. The test therefore
/// tolerates extra queueing delay, enough for one such wait on each host.
#[test]
fn cpu_contended_hosts_saturate_path() {
    for (mbps, percent) in [(20.0, 0.0), (100.0, 0.0), (100.0, 1.0), (500.0, 0.0)] {
        check(mbps, 50, percent, 1.0, HostModel::CPU_CONTENDED, Duration::from_millis(25));
    }
}

mod long {
    use super::*;

    #[test]
    fn every_100_mbit_path_is_filled_with_a_short_queue() {
        check_rtt_and_loss_matrix(&[100.0]);
    }

    #[test]
    fn lossy_path_is_saturated_for_many_seeds() {
        check_lossy_path(60);
    }
}
