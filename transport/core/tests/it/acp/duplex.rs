//! Bulk in both directions at once: the acknowledgements of one wait behind the data of the other.

use std::time::Duration;

use novacron_link::{LinkConfig, Loss, Rate};

use crate::acp::sim::{ACK_BYTES, Hosts, Network, PACKET_BYTES};

const S: fn(u64) -> Duration = Duration::from_secs;
const MS: fn(u64) -> Duration = Duration::from_millis;

/// Both directions start in the first second, the second one late.
const WARM_SECONDS: u64 = 2;
const SECONDS: u64 = 15;

/// Fills both directions of a path, and asks of each for nine tenths of what its link has beside the
/// other's acknowledgements, in every second.
fn check(name: &str, links: [LinkConfig; 2], hosts: Hosts) {
    for (seed, second_start) in [(1, 0), (2, 300), (3, 700)] {
        let possible = links.clone().map(|link| {
            let rate = link.rate.mean().expect("the path has a limit") as f64 / 8.0;
            (rate, 1.0 - link.loss.mean())
        });
        let mut network = Network::between(links[0].clone(), links[1].clone(), seed);
        network.join_acp(S(0), hosts);
        network.join_acp_back(MS(second_start), hosts);
        network.run_until(S(WARM_SECONDS));
        let mut shares = [Vec::new(), Vec::new()];
        for second in WARM_SECONDS + 1..=SECONDS {
            let before = carried(&network);
            network.run_until(S(second));
            let after = carried(&network);
            for way in 0..2 {
                let (rate, kept) = possible[way];
                let acks = (after[1 - way].1 - before[1 - way].1) as f64;
                let data = (after[way].0 - before[way].0) as f64;
                shares[way].push(data / ((rate - acks) * kept));
            }
        }
        let least = shares.map(|shares| shares.into_iter().fold(f64::INFINITY, f64::min));
        println!("both ways, {name}: {:.3} and {:.3} in the worst second", least[0], least[1]);
        assert!(least.iter().all(|share| *share >= 0.9), "{name}, seed {seed}: {least:?}");
    }
}

/// Bytes of each flow's data that have arrived, and of its acknowledgements that have left.
fn carried(network: &Network) -> [(u64, u64); 2] {
    [0, 1].map(|flow: usize| {
        let receiver = &network.flows[flow].receiver;
        (receiver.received * PACKET_BYTES, receiver.acks * ACK_BYTES)
    })
}

#[test]
fn a_lan_is_filled_both_ways() {
    let hosts = Hosts { noise: Duration::from_micros(100), ..Hosts::QUIET };
    let delay = Duration::from_micros(100);
    let link = LinkConfig { rate: Rate::mbps(1_000.0), delay, ..LinkConfig::default() };
    check("LAN", [link.clone(), link], hosts);
}

#[test]
fn a_long_path_with_losses_is_filled_both_ways() {
    let link = LinkConfig::path(Rate::mbps(100.0), MS(50), Loss::percent(1.0), 2.0);
    for hosts in [Hosts::QUIET, Hosts::BUSY] {
        check("50 ms, 1 %", [link.clone(), link.clone()], hosts);
    }
}

#[test]
fn an_uneven_path_is_filled_both_ways() {
    for rtt_ms in [10, 50] {
        let links = [100.0, 20.0]
            .map(|mbps| LinkConfig::path(Rate::mbps(mbps), MS(rtt_ms), Loss::None, 2.0));
        check(&format!("100 and 20 Mbit/s, {rtt_ms} ms"), links, Hosts::QUIET);
    }
}
