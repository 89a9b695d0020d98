//! Tests the congestion controller on paths with jitter, reordering, burst loss, outages and
//! varying capacity.

use std::time::Duration;

use novacron_link::{LinkConfig, Loss, Rate, Reorder};

use crate::acp::goodput::measure_flow;
use crate::acp::sim::{HostModel, Network};

const S: fn(u64) -> Duration = Duration::from_secs;
const MS: fn(u64) -> Duration = Duration::from_millis;

fn path(mbps: f64, rtt_ms: u64) -> LinkConfig {
    LinkConfig::path(Rate::mbps(mbps), MS(rtt_ms), Loss::None, 2.0)
}

#[test]
fn jitter_is_not_taken_for_a_queue() {
    let config = LinkConfig { jitter: MS(10), ..path(100.0, 50) };
    let stats = measure_flow(config, 100.0, HostModel::BUSY, S(4), S(14), 5);
    println!("10 ms of jitter: {stats:?}");
    assert!(stats.goodput >= 0.9, "{stats:?}");
}

#[test]
fn reordering_is_not_taken_for_congestion() {
    let reorder = Reorder { probability: 0.05, by: MS(10) };
    let stats = measure_flow(
        LinkConfig { reorder, ..path(100.0, 50) },
        100.0,
        HostModel::BUSY,
        S(3),
        S(10),
        5,
    );
    println!("5 % reordered: {stats:?}");
    assert!(stats.goodput >= 0.95, "{stats:?}");
}

#[test]
fn burst_loss_does_not_reduce_goodput() {
    let config = LinkConfig { loss: Loss::burst(0.01, 10.0), ..path(100.0, 50) };
    let stats = measure_flow(config, 100.0, HostModel::BUSY, S(3), S(13), 5);
    println!("bursts of ten packets: {stats:?}");
    assert!(stats.goodput >= 0.95, "{stats:?}");
}

#[test]
fn after_a_blackout_the_path_is_full_again_within_ten_round_trips() {
    let config = path(100.0, 50).with_blackout(S(5), S(30));
    let mut network = Network::new(config, 5);
    network.join_acp(S(0), HostModel::BUSY);
    network.run_until(S(50));
    let tenths = &network.flows[0].receiver.per_tenth;
    // Measure recovery from the first packet delivered after the outage. The wait for that packet
    // depends on QUIC's probe timeout, not on the congestion controller.
    let first =
        (350..tenths.len()).find(|at| tenths[*at] > 0).expect("traffic resumes after the outage");
    let full = (first..tenths.len()).find(|at| tenths[*at] * 12_000 > 9_000_000);
    println!("after a blackout: first packet {first}, full {full:?} tenths of a second");
    assert!(full.is_some_and(|full| full <= first + 5), "{:?}", &tenths[first..]);
}

#[test]
fn a_rate_that_changes_each_second_is_followed() {
    // The rate changes resemble a satellite link: some are small, others halve or double it.
    let mbps = [80.0, 95.0, 60.0, 120.0, 118.0, 30.0, 45.0, 90.0, 100.0, 50.0];
    let rate = Rate::Trace { mbps: mbps.to_vec(), step: S(1) };
    let config = LinkConfig::path(rate.clone(), MS(50), Loss::None, 2.0);
    let mut network = Network::new(config, 5);
    network.join_acp(S(0), HostModel::BUSY);
    network.run_until(S(2));
    let before = network.flows[0].receiver.received;
    network.run_until(S(32));
    let offered = rate.bytes_between(S(2), S(32)).expect("a trace has a finite rate") as f64;
    let share = (network.flows[0].receiver.received - before) as f64 * 1_500.0 / offered;
    println!("changing rate: {share:.3} of capacity");
    assert!(share >= 0.97, "{share}");
}

#[test]
fn the_queue_is_long_only_while_the_capacity_keeps_changing() {
    let mbps = [[30.0, 30.0, 20.0, 28.0, 18.0, 25.0].to_vec(), vec![20.0; 30]].concat();
    let config = LinkConfig { rate: Rate::Trace { mbps, step: S(1) }, ..path(20.0, 50) };
    let [changing, constant] = [7, 20]
        .map(|from| measure_flow(config.clone(), 20.0, HostModel::QUIET, S(from), S(from + 3), 1));
    assert!((MS(25)..MS(45)).contains(&changing.queue_p99), "{changing:?}");
    assert!(constant.queue_p99 < MS(13), "{constant:?}");
}

#[test]
fn queue_of_a_fade_drains_without_waiting_for_the_epoch() {
    let rate = Rate::Trace { mbps: vec![80.0, 20.0], step: S(1) };
    let mut network = Network::new(LinkConfig::path(rate, MS(50), Loss::None, 4.0), 1);
    network.join_acp(S(0), HostModel::QUIET);
    let mut long = Duration::ZERO;
    for ms in (11_000..21_000).step_by(10).filter(|ms| ms / 1_000 % 2 == 1) {
        network.run_until(MS(ms));
        if network.queue_delay(20.0) > MS(100) {
            long += MS(10);
        }
    }
    assert!(long < 5 * MS(280), "the queue was long for {long:?} in five fades");
}

#[test]
fn a_longer_route_is_not_taken_for_cross_traffic_for_long() {
    for loss in [Loss::None, Loss::percent(1.0)] {
        let mut network = Network::new(LinkConfig { loss, ..path(20.0, 50) }, 1);
        network.join_acp(S(0), HostModel::QUIET);
        network.run_until(S(3));
        network.add_delay(MS(40));
        network.run_until(S(20));
        let packets = &network.flows[0].receiver.per_second;
        assert!(packets[16..20].iter().sum::<u64>() * 12_000 / 4 > 18_000_000, "{packets:?}");
    }
}

#[test]
fn buffers_that_overflowed_before_do_not_delay_a_rise() {
    let rate = Rate::Trace { mbps: vec![160.0, 40.0], step: S(1) };
    let mut network = Network::new(LinkConfig::path(rate, MS(50), Loss::None, 0.5), 1);
    network.join_acp(S(0), HostModel::QUIET);
    network.run_until(S(21));
    let packets: u64 = network.flows[0].receiver.per_second[10..].iter().step_by(2).sum();
    let mbps = packets as f64 / 6.0 * 12e3 / 1e6;
    assert!(mbps >= 95.0, "{mbps} Mbit/s");
}

#[test]
fn after_a_deep_dip_the_path_is_full_again_within_a_second() {
    let rate = Rate::Trace { mbps: vec![100.0, 100.0, 100.0, 2.0, 2.0, 100.0, 100.0], step: S(1) };
    let mut network = Network::new(LinkConfig { rate, ..path(100.0, 50) }, 1);
    network.join_acp(S(0), HostModel::QUIET);
    network.run_until(S(7));
    let mbps = network.flows[0].receiver.per_second[6] as f64 * 12e3 / 1e6;
    assert!(mbps >= 90.0, "{mbps} Mbit/s");
}

#[test]
fn delayed_acks_do_not_keep_flow_slow() {
    let mbps = [30.0, 30.0, 30.0, 0.5, 0.5, 0.5, 30.0, 30.0].to_vec();
    let rate = Rate::Trace { mbps, step: S(1) };
    let mut network = Network::new(LinkConfig { rate, ..path(30.0, 50) }, 1);
    network.join_acp(S(0), HostModel { ack_every: 10, ..HostModel::QUIET });
    network.run_until(S(8));
    let mbps = network.flows[0].receiver.per_second[7] as f64 * 12e3 / 1e6;
    assert!(mbps >= 27.0, "{mbps} Mbit/s");
}

#[test]
fn host_processing_delay_does_not_hide_spare_capacity() {
    let rate = Rate::Trace { mbps: vec![300.0, 500.0], step: S(8) };
    let mut network = Network::new(LinkConfig { rate, ..path(500.0, 300) }, 1);
    network.join_acp(S(0), HostModel::QUIET);
    network.run_until(S(7));
    network.add_delay(Duration::from_micros(450));
    network.run_until(S(13));
    let mbps = network.flows[0].receiver.per_second[12] as f64 * 12e3 / 1e6;
    assert!(mbps >= 475.0, "{mbps} Mbit/s");
}

#[test]
fn a_lan_is_not_limited_by_the_controller() {
    // Use 2 Gbit/s, about the highest rate that one core can simulate in a test.
    let hosts = HostModel { noise: Duration::from_micros(100), ..HostModel::QUIET };
    let config = LinkConfig {
        rate: Rate::mbps(2_000.0),
        delay: Duration::from_micros(50),
        ..LinkConfig::default()
    };
    let stats = measure_flow(config, 2_000.0, hosts, MS(200), MS(900), 5);
    println!("LAN: {stats:?}");
    assert!(stats.goodput >= 0.98, "{stats:?}");
}
