//! Bidirectional bulk transfers, where each flow's ACKs queue behind the other flow's data.

use std::time::Duration;

use novacron_link::{LinkConfig, Loss, Rate};

use crate::acp::sim::{ACK_BYTES, HostModel, Network, PACKET_BYTES};

const S: fn(u64) -> Duration = Duration::from_secs;
const MS: fn(u64) -> Duration = Duration::from_millis;

/// Seconds excluded from measurement at the start of a simulation, while the flows ramp up.
const WARM_SECONDS: u64 = 2;
/// Parameters of each simulation: (random seed, delay between the starts of the two opposing flows
/// in ms, duration in seconds).
type Runs = [(u64, u64, u64)];
const SHORT_RUN: &Runs = &[(2, 300, 4)];
const FULL_RUNS: &Runs = &[(1, 0, 15), (2, 300, 15), (3, 700, 15)];

/// Asserts that each direction uses 90 % of its available capacity in every second. The available
/// capacity excludes the ACKs of the opposite flow.
fn check(runs: &Runs, name: &str, links: [LinkConfig; 2], hosts: HostModel) {
    for &(seed, second_start, seconds) in runs {
        let possible = links.clone().map(|link| {
            let rate = link.rate.mean().expect("the link has a finite rate") as f64 / 8.0;
            (rate, 1.0 - link.loss.mean())
        });
        let mut network = Network::between(links[0].clone(), links[1].clone(), seed);
        network.join_acp(S(0), hosts);
        network.join_acp_reverse(MS(second_start), hosts);
        network.run_until(S(WARM_SECONDS));
        let mut shares = [Vec::new(), Vec::new()];
        for second in WARM_SECONDS + 1..=seconds {
            let before = byte_counts(&network);
            network.run_until(S(second));
            let after = byte_counts(&network);
            for direction in 0..2 {
                let (rate, delivered_share) = possible[direction];
                let acks = (after[1 - direction].1 - before[1 - direction].1) as f64;
                let data = (after[direction].0 - before[direction].0) as f64;
                shares[direction].push(data / ((rate - acks) * delivered_share));
            }
        }
        let least = shares.map(|shares| shares.into_iter().fold(f64::INFINITY, f64::min));
        println!("both ways, {name}: {:.3} and {:.3} in the worst second", least[0], least[1]);
        assert!(least.iter().all(|share| *share >= 0.9), "{name}, seed {seed}: {least:?}");
    }
}

/// Returns the data bytes received and the ACK bytes sent for each flow.
fn byte_counts(network: &Network) -> [(u64, u64); 2] {
    [0, 1].map(|flow: usize| {
        let receiver = &network.flows[flow].receiver;
        (receiver.received * PACKET_BYTES, receiver.acks * ACK_BYTES)
    })
}

#[test]
fn a_lan_is_filled_both_ways() {
    check_lan(SHORT_RUN);
}

fn check_lan(runs: &Runs) {
    let hosts = HostModel { noise: Duration::from_micros(100), ..HostModel::QUIET };
    let delay = Duration::from_micros(100);
    let link = LinkConfig { rate: Rate::mbps(1_000.0), delay, ..LinkConfig::default() };
    check(runs, "LAN", [link.clone(), link], hosts);
}

#[test]
fn a_long_path_with_losses_is_filled_both_ways() {
    check_lossy_path(SHORT_RUN);
}

fn check_lossy_path(runs: &Runs) {
    let link = LinkConfig::path(Rate::mbps(100.0), MS(50), Loss::percent(1.0), 2.0);
    for hosts in [HostModel::QUIET, HostModel::BUSY] {
        check(runs, "50 ms, 1 %", [link.clone(), link.clone()], hosts);
    }
}

#[test]
fn asymmetric_path_is_saturated_in_both_directions() {
    check_asymmetric_path(SHORT_RUN);
}

fn check_asymmetric_path(runs: &Runs) {
    for rtt_ms in [10, 50] {
        let links = [100.0, 20.0]
            .map(|mbps| LinkConfig::path(Rate::mbps(mbps), MS(rtt_ms), Loss::None, 2.0));
        check(runs, &format!("100 and 20 Mbit/s, {rtt_ms} ms"), links, HostModel::QUIET);
    }
}

#[test]
fn separate_connections_fill_an_asymmetric_path() {
    let links = [50.0, 10.0].map(|it| LinkConfig::path(Rate::mbps(it), MS(40), Loss::None, 1.0));
    check(SHORT_RUN, "separate connections", links, HostModel::ONE_WAY);
}

mod long {
    use super::*;

    #[test]
    fn lan_stays_saturated_in_both_directions() {
        check_lan(FULL_RUNS);
    }

    #[test]
    fn lossy_path_stays_saturated_in_both_directions() {
        check_lossy_path(FULL_RUNS);
    }

    #[test]
    fn asymmetric_path_stays_saturated_in_both_directions() {
        check_asymmetric_path(FULL_RUNS);
    }
}
