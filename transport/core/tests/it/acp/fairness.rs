//! Shares of a bottleneck: among flows of ours, for one that comes late, and against TCP CUBIC.

use std::time::Duration;

use novacron_link::{LinkConfig, Loss, Rate};

use crate::acp::sim::{Hosts, Network};

const S: fn(u64) -> Duration = Duration::from_secs;
const MS: fn(u64) -> Duration = Duration::from_millis;

fn path(rtt_ms: u64, buffer_bdp: f64, seed: u64) -> Network {
    let config = LinkConfig::path(Rate::mbps(100.0), MS(rtt_ms), Loss::None, buffer_bdp);
    Network::new(config, seed)
}

/// Jain's index of what the flows received in the seconds from `from` on.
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
fn two_flows_of_ours_share_alike() {
    for (rtt_ms, seed) in [(50, 1), (150, 2)] {
        let mut network = path(rtt_ms, 2.0, seed);
        network.join_acp(S(0), Hosts::BUSY);
        network.join_acp(S(1), Hosts::BUSY);
        network.run_until(S(30));
        let index = jain(&network, 1);
        println!("two of ours, {rtt_ms} ms: {index:.3}");
        assert!(index >= 0.95, "{index}");
    }
}

#[test]
fn eight_flows_of_ours_share_alike() {
    for seed in [1, 2] {
        let mut network = path(50, 2.0, seed);
        for _ in 0..8 {
            network.join_acp(S(0), Hosts::BUSY);
        }
        network.run_until(S(30));
        let index = jain(&network, 0);
        println!("eight of ours: {index:.3}");
        assert!(index >= 0.95, "{index}");
    }
}

/// The last ones have never seen the path without a full buffer.
#[test]
fn eight_flows_that_come_one_after_the_other_share_alike() {
    for seed in 0..8 {
        let mut network = path(40, 1.0, seed);
        let hosts = Hosts { ack_every: 8, noise: Duration::from_micros(300), ..Hosts::QUIET };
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
        network.join_acp(S(0), Hosts::BUSY);
        let late = network.join_acp(S(10), Hosts::BUSY);
        network.run_until(S(13));
        // Tenths of a second are its round trips.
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
fn a_late_joiner_is_not_put_off_by_hosts_that_stall() {
    for seed in 0..24 {
        let mut network = path(100, 1.0, seed);
        network.stall = MS(5);
        network.join_acp(MS(seed * 7), Hosts::LUMPY);
        let joined = MS(3_000 + seed * 104);
        network.join_acp(joined, Hosts::LUMPY);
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
fn a_minute_with_cubic_is_shared_fairly() {
    for (buffer_bdp, ours, theirs) in [(1.0, 0, 0), (2.0, 0, 5), (1.0, 5, 0), (2.0, 5, 0)] {
        // Who meets whose full queue first decides about some seconds, so one run tells little.
        let indices = [1, 2, 3, 4].map(|seed| {
            let mut network = path(50, buffer_bdp, seed);
            network.join_acp(S(ours), Hosts::BUSY);
            network.join_cubic(S(theirs));
            network.run_until(S(ours.max(theirs) + 60));
            jain(&network, ours.max(theirs) as usize)
        });
        let mean = indices.iter().sum::<f64>() / indices.len() as f64;
        println!("beside CUBIC, {buffer_bdp} BDP, from {ours} s and {theirs} s: {indices:.3?}");
        assert!(mean >= 0.85, "{buffer_bdp} BDP, {ours} s, {theirs} s: {indices:?}");
    }
}
