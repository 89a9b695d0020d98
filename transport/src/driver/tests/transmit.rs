//! Tests of the transmit path, in virtual time.

use std::time::Duration;

use novacron_link::{LinkConfig, Loss, Queue, Rate};
use novacron_protocol::Bitrate;
use novacron_protocol::wire::TrafficClass;
use novacron_transport_core::ass::SchedulerPolicy;
use novacron_transport_core::pba::PredictionBasis;

use super::harness::{CLIENT, Harness, SERVER};

fn path(rate: Bitrate, delay: Duration) -> LinkConfig {
    let queue = Queue::DropTail { bytes_max: usize::MAX };
    LinkConfig { rate: Rate::Constant(rate.0), delay, queue, ..LinkConfig::default() }
}

/// Returns a simulated connection with bulk traffic. If `writers` is 1, only the client sends. If
/// it is 2, the server sends too.
fn harness(path: &LinkConfig, writers: usize) -> Harness {
    let mut harness = Harness::new(path, 1);
    (0..writers).for_each(|end| harness.write(end, TrafficClass::Bulk));
    harness
}

#[test]
fn peers_with_full_windows_do_not_deadlock() {
    let (rate, span) = (Bitrate::mbit(2_000), Duration::from_millis(10));
    let mut harness = harness(&path(rate, Duration::from_micros(50)), 2);
    for _ in 0..16 {
        let read: u64 = harness.read_in(span).iter().sum();
        assert!(read > (rate * span).0 / 10, "{read} bytes in {span:?}");
    }
}

#[test]
fn bulk_backlog_stays_in_driver_not_in_quinn() {
    let mut harness = harness(&path(Bitrate::mbit(1_000), Duration::from_millis(10)), 1);
    harness.run(Duration::from_millis(600));
    let handed = harness.ends[CLIENT].state().ass.sent(TrafficClass::Bulk);
    let link = harness.network.borrow().udp[CLIENT].counters();
    let left = harness.ends[SERVER].read_bytes() + link.entered_bytes - link.delivered_bytes;
    assert!(handed > 30_000_000, "{handed}");
    assert!(handed < left + (64 << 10), "QUIC holds {} bytes", handed - left);
}

#[test]
fn bidirectional_bulk_saturates_both_directions() {
    assert_saturated_both_ways([(20, Duration::from_millis(10))]);
}

/// Asserts that bulk traffic uses over 80 % of the capacity in both directions on each of `paths`,
/// given as (Mbit/s, one-way delay).
fn assert_saturated_both_ways<const N: usize>(paths: [(u64, Duration); N]) {
    for (rate, delay) in paths.map(|(mbit, delay)| (Bitrate::mbit(mbit), delay)) {
        let mut harness = harness(&path(rate, delay), 2);
        harness.run(Duration::from_millis(700));
        for _ in 0..2 {
            // Measure over 400 ms to average out the pauses in which the congestion controller
            // probes the minimum RTT.
            let span = Duration::from_millis(400);
            let shares = harness.read_in(span).map(|read| read as f64 / (rate * span).0 as f64);
            assert!(shares.iter().all(|share| *share > 0.8), "{rate}, {delay:?}: {shares:?}");
        }
    }
}

#[test]
fn high_latency_path_tolerates_ten_percent_loss() {
    assert_progress_with_ten_percent_loss(20);
}

fn assert_progress_with_ten_percent_loss(mbit: u64) {
    let loss = Loss::percent(10.0);
    let path = LinkConfig { loss, ..path(Bitrate::mbit(mbit), Duration::from_millis(150)) };
    let mut harness = harness(&path, 1);
    harness.run(Duration::from_secs(4));
    let [_, read] = harness.read_in(Duration::from_secs(2));
    assert!(read > mbit * 20_000, "{read} bytes");
}

const SHARED: [TrafficClass; 5] = [
    TrafficClass::Event,
    TrafficClass::Console,
    TrafficClass::Telemetry,
    TrafficClass::Migration,
    TrafficClass::Bulk,
];

/// A link with 20 Mbit/s, 40 ms RTT and 1 % loss.
fn wide_area() -> LinkConfig {
    LinkConfig::path(Rate::mbps(20.0), Duration::from_millis(40), Loss::percent(1.0), 1.0)
}

/// Returns the bytes that the server has read, per class.
fn read_by_class(harness: &Harness) -> [u64; 5] {
    let [dialler, acceptor] = &harness.ends;
    SHARED.map(|class| {
        let writer = dialler.writers.iter().find(|writer| writer.class == class).unwrap();
        acceptor.readers.get(&writer.id).map_or(0, |reader| reader.at)
    })
}

#[test]
fn busy_classes_share_a_lossy_path_by_their_weights() {
    let mut harness = Harness::new(&wide_area(), 1);
    SHARED.iter().for_each(|class| harness.write(CLIENT, *class));
    harness.run(Duration::from_secs(2));
    let before = read_by_class(&harness);
    harness.run(Duration::from_secs(10));
    let after = read_by_class(&harness);
    let all: u64 = after.iter().sum::<u64>() - before.iter().sum::<u64>();
    let weight = |class| f64::from(SchedulerPolicy::default().class(class).weight.get());
    let weights: f64 = SHARED.map(weight).iter().sum();
    for (at, class) in SHARED.into_iter().enumerate() {
        let share = (after[at] - before[at]) as f64 / all as f64;
        let off = share / (weight(class) / weights) - 1.0;
        assert!(off.abs() < 0.05, "{class} is off by {:.1} %", off * 100.0);
    }
}

#[test]
fn bandwidth_cap_is_respected_every_second_and_utilized() {
    for kbit in [500, 3_000, 12_000] {
        let mut harness = Harness::new(&wide_area(), kbit);
        let cap = Bitrate(kbit * 1_000);
        let now = harness.now;
        harness.ends[CLIENT].state().set_rate_max(now, Some(cap));
        SHARED.iter().for_each(|class| harness.write(CLIENT, *class));
        let tenth = Duration::from_millis(100);
        let mut sent = Vec::new();
        for _ in 0..150 {
            sent.push(harness.network.borrow().udp[CLIENT].counters().entered_bytes);
            harness.run(tenth);
        }
        // Skip the first second, because the handshake ran before the bandwidth cap was set.
        let seconds = sent.windows(11).skip(10).map(|second| second[10] - second[0]);
        let most = seconds.max().unwrap() as f64;
        let allowed = (cap * Duration::from_secs(1)).0 as f64;
        assert!(most <= allowed * 1.02, "{most} of {allowed} bytes in a second");
        let used = (sent[149] - sent[49]) as f64 / 10.0;
        assert!(used >= allowed * 0.9, "{used} of {allowed} bytes a second");
    }
}

#[test]
fn telemetry_meets_deadlines_at_95_percent_load() {
    let mut harness = Harness::new(&wide_area(), 1);
    let samples = harness.open(CLIENT, TrafficClass::Telemetry);
    let others = [TrafficClass::Event, TrafficClass::Migration, TrafficClass::Bulk]
        .map(|it| harness.open(CLIENT, it));
    let step = Duration::from_millis(5);
    let offered = (Bitrate::mbit(20) * step).0 as usize * 95 / 100;
    for at in 0..2_000 {
        let (now, dialler) = (harness.now, &mut harness.ends[CLIENT]);
        // A third of the traffic is telemetry with a 100 ms deadline. Weighted sharing would give
        // telemetry only half the bandwidth that it needs, so the scheduler must prioritize it by
        // deadline. Three other traffic classes take turns sending the rest.
        dialler.put(now, samples, offered / 3, Some(now + Duration::from_millis(100)));
        for (other, writer) in others.into_iter().enumerate() {
            let is_busy = at / 50 % 3 == other;
            (0..if is_busy { 2 } else { 0 })
                .for_each(|_| dialler.put(now, writer, offered / 3, None));
        }
        harness.run(step);
    }
    let deadlines = harness.ends[CLIENT].state().ass.deadlines(TrafficClass::Telemetry);
    assert!(deadlines.met > 1_900, "{deadlines:?}");
    assert_eq!(deadlines.missed, 0, "{deadlines:?}");
}

/// A bandwidth forecast may be marked `Measured` only while traffic saturates the link. The control
/// plane records such forecasts as the link's capacity.
#[test]
fn bandwidth_is_measured_only_while_path_is_saturated() {
    let mut harness = Harness::new(&wide_area(), 1);
    let prediction = |harness: &mut Harness| {
        harness.run(Duration::from_secs(5));
        let now = harness.now;
        let state = harness.ends[CLIENT].state();
        state.forecast.predictions(state.since(now))[0]
    };
    assert_eq!(prediction(&mut harness).reason, PredictionBasis::Unknown);
    harness.write(CLIENT, TrafficClass::Bulk);
    let full = prediction(&mut harness);
    assert!(matches!(full.reason, PredictionBasis::Measured(_)), "{full}");
    assert!(full.bandwidth > Bitrate::mbit(15), "{full}");
}

mod long {
    use super::*;

    #[test]
    fn bidirectional_bulk_saturates_fast_paths() {
        let (far, near) = (Duration::from_millis(10), Duration::from_micros(100));
        assert_saturated_both_ways([(100, far), (500, near)]);
    }

    /// Packet loss leaves about 1,500 gaps in the received data of one stream, above quinn-proto's
    /// limit of 1,024.
    #[test]
    fn stream_survives_more_gaps_than_quinn_allows() {
        assert_progress_with_ten_percent_loss(500);
    }
}
