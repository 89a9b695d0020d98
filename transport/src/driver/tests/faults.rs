//! Randomized fault tests in virtual time: address changes, NAT rebinding, MTU black holes,
//! outages, blocked UDP, stalled readers and crashes.
//!
//! No byte may be lost, duplicated or reordered, and buffering must stay bounded.
//! `NOVACRON_SEEDS=1000` runs more seeds; `NOVACRON_SEED=17` replays one with tracing.

use std::env;
use std::fmt::Debug;
use std::net::IpAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use novacron_link::{LinkConfig, Loss, Rate, Reorder};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::{Bitrate, ByteCount};
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};

use super::harness::{CLIENT, Harness, IDLE, SERVER, SimPeer, WriterMode};

/// Time within which both peers must make progress after a fault ends.
const RESUMPTION_MAX: Duration = Duration::from_secs(30);
/// Extra time for delivering the outstanding data at the end of a test. The deadline is this margin
/// plus twice the data's expected transfer time.
const RECOVERY_MAX: Duration = Duration::from_secs(20);
/// Maximum bytes written but not yet read, summed over all streams. The limit must hold even if a
/// reader stalls for ten seconds.
const HELD_BYTES_MAX: u64 = 32 << 20;

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// The client's IP address changes.
    Moved,
    /// A NAT assigns the client a new port.
    Rebound,
    /// Packets larger than this many bytes are dropped.
    MtuBlackHole(usize),
    Blackout(Duration),
    /// UDP is blocked for this long.
    UdpBlocked(Duration),
    /// The peer with this index (client or server) stops reading its streams for this long.
    Stalled(usize, Duration),
}

impl Fault {
    fn random(random: &mut StdRng) -> Self {
        let seconds = |random: &mut StdRng, max: u64| {
            Duration::from_millis(random.random_range(100..max * 1_000))
        };
        match random.random_range(0..6) {
            0 => Self::Moved,
            1 => Self::Rebound,
            2 => Self::MtuBlackHole(random.random_range(1_280..1_500)),
            3 => Self::Blackout(seconds(random, 30)),
            4 => Self::UdpBlocked(seconds(random, 20)),
            _ => Self::Stalled(random.random_range(0..2), seconds(random, 10)),
        }
    }

    fn inject(self, harness: &mut Harness) {
        let now = harness.now;
        let network = harness.network.get_mut();
        match self {
            Self::Moved => {
                let [a, b, c, d] = match network.dialler.ip() {
                    IpAddr::V4(ip) => ip.octets(),
                    other => panic!("{other}"),
                };
                network.dialler.set_ip([a, b, c + 1, d].into());
            }
            Self::Rebound => network.dialler.set_port(network.dialler.port() + 1),
            Self::MtuBlackHole(bytes) => {
                network.configure(now, |config| config.mtu_bytes = config.mtu_bytes.min(bytes));
            }
            Self::Blackout(length) => network.black_out(now, length),
            Self::UdpBlocked(_) => network.is_udp_blocked = true,
            Self::Stalled(end, length) => harness.ends[end].reads_from = now + length,
        }
    }

    fn length(self) -> Duration {
        match self {
            Self::Moved | Self::Rebound | Self::MtuBlackHole(_) => Duration::ZERO,
            Self::Blackout(length) | Self::UdpBlocked(length) | Self::Stalled(_, length) => length,
        }
    }
}

fn path(random: &mut StdRng) -> LinkConfig {
    let rate = Rate::Constant(random.random_range(500_000..8_000_000));
    let rtt = Duration::from_millis(random.random_range(2..300));
    let loss = match random.random_range(0..4) {
        0 => Loss::None,
        1 => Loss::burst(random.random_range(0.001..0.05), random.random_range(2.0..20.0)),
        _ => Loss::percent(random.random_range(0.1..5.0)),
    };
    let mut path = LinkConfig::path(rate, rtt, loss, random.random_range(0.5..4.0));
    if random.random_bool(0.3) {
        path.reorder = Reorder { probability: 0.01, by: rtt / 4 };
        path.duplicate = 0.01;
    }
    path
}

/// Prints a trace line when a single seed is replayed.
fn trace(value: &impl Debug) {
    if env::var_os("NOVACRON_SEED").is_some() {
        eprintln!("{value:?}");
    }
}

fn run(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let path = path(&mut random);
    trace(&path);
    let mut harness = Harness::new(&path, random.next_u64());
    const CLASSES: [TrafficClass; 5] = [
        TrafficClass::Command,
        TrafficClass::Event,
        TrafficClass::Telemetry,
        TrafficClass::Migration,
        TrafficClass::Bulk,
    ];
    for end in [CLIENT, SERVER] {
        for _ in 0..random.random_range(1..4) {
            harness.write(end, CLASSES[random.random_range(0..CLASSES.len())]);
        }
    }
    for _ in 0..random.random_range(1..4) {
        harness.run(Duration::from_millis(random.random_range(100..4_000)));
        let fault = Fault::random(&mut random);
        trace(&(harness.age(), fault));
        fault.inject(&mut harness);
        harness.run(fault.length());
        harness.network.get_mut().is_udp_blocked = false;
        let read = harness.ends.each_ref().map(SimPeer::read_bytes);
        harness.run_until(RESUMPTION_MAX, |harness| {
            harness.ends.iter().zip(read).all(|(end, read)| end.read_bytes() > read)
        });
        assert!(harness.held_bytes() < HELD_BYTES_MAX, "{} bytes are held", harness.held_bytes());
    }
    if random.random_bool(0.2) {
        return check_crash_is_detected(harness, random.random_range(0..2));
    }
    for writer in harness.ends.iter_mut().flat_map(|end| &mut end.writers) {
        writer.mode = WriterMode::Finish;
    }
    let left =
        ByteCount(harness.held_bytes()) / Bitrate(path.rate.mean().expect("the link has a rate"));
    harness.run_until(RECOVERY_MAX + left * 2, |harness| {
        let written = harness.ends.iter().map(|end| end.writers.len()).sum::<usize>();
        let readers = harness.ends.iter().flat_map(|end| end.readers.values());
        readers.filter(|reader| reader.has_ended).count() == written
    });
    assert_eq!(harness.held_bytes(), 0);
}

/// Kills one peer and checks that the other times out. The connection first runs for 10 s so that
/// its RTT estimate recovers from earlier outages, because QUIC's idle timeout is at least three
/// probe timeouts.
fn check_crash_is_detected(mut harness: Harness, killed: usize) {
    harness.run(Duration::from_secs(10));
    harness.ends[killed].kill();
    harness.run_until(IDLE * 2, |harness| harness.ends[1 - killed].error().is_some());
}

#[test]
fn random_faults_lose_no_data() {
    run_seeds(4);
}

/// Runs the fault test with `count` random seeds, unless `NOVACRON_SEED` or `NOVACRON_SEEDS`
/// overrides the selection.
fn run_seeds(count: u64) {
    let number = |name| env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let seeds = match number("NOVACRON_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("NOVACRON_SEEDS").unwrap_or(count),
    };
    let fails = |seed: &u64| catch_unwind(AssertUnwindSafe(|| run(*seed))).is_err();
    let failed: Vec<u64> = seeds.filter(fails).collect();
    assert!(failed.is_empty(), "NOVACRON_SEED={failed:?}");
}

#[test]
fn transfer_resumes_within_a_second_after_outage() {
    let second = Duration::from_secs(1);
    for outage in [2, 9, 30].map(|seconds| second * seconds) {
        let rate = Rate::mbps(5.0);
        let path = LinkConfig::path(rate, Duration::from_millis(80), Loss::None, 1.0);
        let mut harness = Harness::new(&path, 1);
        // Let only the server send data. The client then has no data to retransmit, so the server
        // must detect the end of the outage by itself.
        harness.write(SERVER, TrafficClass::Bulk);
        harness.run(second * 3);
        let now = harness.now;
        harness.network.get_mut().black_out(now, outage);
        harness.run(outage);
        let [read, _] = harness.read_in(second);
        assert!(read > 100_000, "{read} bytes in the second after {outage:?}");
    }
}

/// Checks that switching to TCP resets QUIC's retransmission backoff, which grew while UDP was
/// blocked and would delay the transfer by seconds.
#[test]
fn losses_over_udp_do_not_delay_the_tunnel() {
    let second = Duration::from_secs(1);
    let path = LinkConfig::path(Rate::mbps(5.0), Duration::from_millis(20), Loss::None, 1.0);
    let mut harness = Harness::new(&path, 1);
    [CLIENT, SERVER].into_iter().for_each(|end| harness.write(end, TrafficClass::Event));
    harness.run(second);
    harness.network.get_mut().is_udp_blocked = true;
    harness.run_until(second * 10, |harness| {
        harness.ends[CLIENT].connection.as_ref().is_some_and(|(_, state)| state.tunnel.is_some())
    });
    let read = harness.read_in(second);
    assert!(read.iter().all(|bytes| *bytes > 20_000), "{read:?}");
}

mod long {
    #[test]
    fn random_faults_lose_no_data() {
        super::run_seeds(40);
    }
}
