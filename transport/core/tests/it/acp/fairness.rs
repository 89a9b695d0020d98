//! Tests that the congestion controller shares a bottleneck fairly: between its own flows, with a
//! flow that starts late, and with TCP CUBIC.

use std::time::Duration;

use novacron_link::{LinkConfig, Loss, Rate};

use crate::acp::goodput::percentile;
use crate::acp::sim::{HostModel, Network};

const S: fn(u64) -> Duration = Duration::from_secs;
const MS: fn(u64) -> Duration = Duration::from_millis;

fn path(rtt_ms: u64, buffer_bdp: f64, seed: u64) -> Network {
    let config = LinkConfig::path(Rate::mbps(100.0), MS(rtt_ms), Loss::None, buffer_bdp);
    Network::new(config, seed)
}

/// Returns Jain's fairness index of the packets received from second `from` onwards.
fn jain(network: &Network, from: usize) -> f64 {
    let received: Vec<f64> = network
        .flows
        .iter()
        .map(|flow| flow.receiver.per_second.iter().skip(from).sum::<u64>() as f64)
        .collect();
    let sum: f64 = received.iter().sum();
    let squares: f64 = received.iter().map(|share| share * share).sum();
    sum * sum / (received.len() as f64 * squares)
}

#[test]
fn two_acp_flows_share_fairly() {
    for (rtt_ms, seed) in [(50, 1), (150, 2)] {
        let mut network = path(rtt_ms, 2.0, seed);
        network.join_acp(S(0), HostModel::BUSY);
        network.join_acp(S(1), HostModel::BUSY);
        network.run_until(S(30));
        let index = jain(&network, 1);
        println!("two ACP flows, {rtt_ms} ms: {index:.3}");
        assert!(index >= 0.95, "{index}");
    }
}

#[test]
fn eight_acp_flows_share_fairly() {
    for seed in [1, 2] {
        let mut network = path(50, 2.0, seed);
        for _ in 0..8 {
            network.join_acp(S(0), HostModel::BUSY);
        }
        network.run_until(S(30));
        let index = jain(&network, 0);
        println!("eight ACP flows: {index:.3}");
        assert!(index >= 0.95, "{index}");
    }
}

/// Flows must share the link fairly even if some start while the bottleneck queue is full, which
/// makes them overestimate the path's minimum RTT.
#[test]
fn eight_staggered_flows_share_fairly() {
    check_staggered_flows(1);
}

fn check_staggered_flows(seeds: u64) {
    for seed in 0..seeds {
        let mut network = path(40, 1.0, seed);
        let hosts =
            HostModel { ack_every: 8, noise: Duration::from_micros(300), ..HostModel::ONE_WAY };
        for flow in 0..8 {
            network.join_acp(MS(503 * flow), hosts);
        }
        network.run_until(S(40));
        let index = jain(&network, 20);
        assert!(index >= 0.95, "seed {seed}: {index}");
    }
}

#[test]
fn a_late_joiner_has_most_of_its_share_within_ten_round_trips() {
    for seed in [3, 4, 5] {
        let mut network = path(100, 2.0, seed);
        network.join_acp(S(0), HostModel::BUSY);
        let late = network.join_acp(S(10), HostModel::BUSY);
        network.run_until(S(13));
        // Each entry of `per_tenth` counts the packets received in 100 ms, which is one RTT of this
        // path. The flow `late` starts after 10 s, at index 100.
        let tenths = &network.flows[late].receiver.per_tenth;
        let share = |range: std::ops::Range<usize>| {
            let packets: u64 = tenths[range.clone()].iter().sum();
            packets as f64 * 12e3 / (range.len() as f64 * 0.1) / 50e6
        };
        println!("late joiner: {:.2} of its share in round trips 8 to 12", share(108..112));
        assert!(share(108..112) >= 0.75, "{tenths:?}");
        assert!((0.75..1.4).contains(&share(115..130)), "{tenths:?}");
    }
}

#[test]
fn late_joiner_converges_despite_host_stalls() {
    for seed in 0..24 {
        let mut network = path(100, 1.0, seed);
        network.stall = MS(5);
        network.join_acp(MS(seed * 7), HostModel::SPARSE_ACKS);
        let joined = MS(3_000 + seed * 104);
        network.join_acp(joined, HostModel::SPARSE_ACKS);
        let [before, after] = [800, 1_200].map(|ms| {
            network.run_until(joined + MS(ms));
            [0, 1].map(|flow| network.flows[flow].receiver.per_second.iter().sum::<u64>())
        });
        let [first, late] = [0, 1].map(|flow| (after[flow] - before[flow]) as f64);
        let share = late / (first + late);
        assert!((0.4..0.7).contains(&share), "seed {seed}: {share:.2} in round trips 8 to 12");
    }
}

#[test]
fn acp_shares_fairly_with_cubic() {
    check_against_cubic(&[(1.0, 0, 0)], 2);
}

fn check_against_cubic(cases: &[(f64, u64, u64)], seeds: u64) {
    for &(buffer_bdp, acp_start, cubic_start) in cases {
        // The flows' bandwidth shares depend on random startup timing for several seconds, so
        // average over several random seeds.
        let indices: Vec<f64> = (1..=seeds)
            .map(|seed| {
                let mut network = path(50, buffer_bdp, seed);
                network.join_acp(S(acp_start), HostModel::BUSY);
                network.join_cubic(S(cubic_start));
                network.run_until(S(acp_start.max(cubic_start) + 60));
                jain(&network, acp_start.max(cubic_start) as usize)
            })
            .collect();
        let mean = indices.iter().sum::<f64>() / indices.len() as f64;
        println!(
            "beside CUBIC, {buffer_bdp} BDP, from {acp_start} s and {cubic_start} s: {indices:.3?}"
        );
        assert!(mean >= 0.95, "{buffer_bdp} BDP, {acp_start} s, {cubic_start} s: {indices:?}");
    }
}

#[test]
fn a_flow_that_starts_after_cubic_gets_half_of_the_link() {
    check_after_cubic(100.0, 40, 1.0, 1);
}

/// Asserts a share of 35 to 65 % from 10 to 20 s after the start.
fn check_after_cubic(mbps: f64, rtt_ms: u64, buffer_bdp: f64, seed: u64) {
    let config = LinkConfig::path(Rate::mbps(mbps), MS(rtt_ms), Loss::None, buffer_bdp);
    let mut network = Network::new(config, seed);
    network.join_acp(S(5) + MS(seed * 190), HostModel::ONE_WAY);
    network.join_cubic(S(0));
    network.run_until(S(25));
    let packets: u64 = network.flows[0].receiver.per_second[15..25].iter().sum();
    let share = packets as f64 * 12e-3 / 10.0 / mbps;
    assert!((0.35..0.65).contains(&share), "{mbps} Mbit/s, {rtt_ms} ms, seed {seed}: {share}");
}

#[test]
fn a_second_flow_is_not_taken_for_a_change_in_capacity() {
    for seed in 0..8 {
        let config = LinkConfig::path(Rate::mbps(20.0), MS(40), Loss::None, 1.0);
        let mut network = Network::new(config, seed);
        let hosts = HostModel { preemption: MS(4), ..HostModel::ONE_WAY };
        network.join_acp(S(0), hosts);
        network.join_acp(MS(550 + seed * 23), hosts);
        network.run_until(S(12));
        let index = jain(&network, 7);
        assert!(index >= 0.9, "seed {seed}: {index}");
    }
}

/// Each flow starts while the others have a long queue, and mistakes them for cross traffic.
#[test]
fn acp_flows_stop_competing_with_each_other() {
    let mut network = Network::new(LinkConfig::path(Rate::mbps(20.0), MS(50), Loss::None, 4.0), 0);
    for flow in 0..3 {
        network.join_acp(MS(503 * flow), HostModel::ONE_WAY);
    }
    network.run_until(S(30));
    let rtts = network.flows[0].sender.rtts.iter().filter(|(at, _)| *at > S(15));
    let median = percentile(rtts.map(|(_, rtt)| *rtt).collect(), 50);
    assert!(median < MS(65), "{median:?}");
}

mod long {
    use super::*;

    #[test]
    fn a_flow_that_starts_after_cubic_gets_half_of_other_paths() {
        let paths = [
            (100.0, 50, 2.0),
            (100.0, 20, 1.0),
            (50.0, 100, 1.0),
            (20.0, 50, 1.0),
            (50.0, 40, 0.5),
        ];
        for (mbps, rtt_ms, buffer_bdp) in paths {
            (0..3).for_each(|seed| check_after_cubic(mbps, rtt_ms, buffer_bdp, seed));
        }
    }

    #[test]
    fn staggered_flows_share_fairly_for_many_seeds() {
        check_staggered_flows(8);
    }

    #[test]
    fn acp_shares_fairly_with_cubic_in_any_start_order() {
        check_against_cubic(&[(1.0, 0, 0), (2.0, 0, 5), (1.0, 5, 0), (2.0, 5, 0)], 4);
    }
}
