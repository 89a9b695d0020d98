//! Virtual-time network simulator: flows over one bottleneck, with quinn-like ACKs and OS
//! scheduling delays.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use novacron_link::{Link, LinkConfig};

use crate::acp::cubic::Cubic;
use crate::acp::flow::{Controller, Flow};
use crate::rng::TestRng;

/// IP packet size, as counted by the link.
pub(crate) const PACKET_BYTES: u64 = 1500;
/// UDP payload size, as counted by the congestion controller.
pub(crate) const PAYLOAD_BYTES: u64 = 1472;
/// IP packet size of an ACK with a timestamp.
pub(crate) const ACK_BYTES: u64 = 72;
/// Period of Linux's `cpu.max` throttling.
const STALL_PERIOD: Duration = Duration::from_millis(100);
/// Approximate time slice of the Linux scheduler under contention.
const SLICE: Duration = Duration::from_millis(3);

/// Timing and ACK behaviour of the two hosts of a flow.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HostModel {
    /// Upper bound of the uniformly random delay with which a host reacts to a packet or timer.
    pub(crate) noise: Duration,
    /// Simulates CPU contention. After each time slice, the sender or receiver pauses for a
    /// uniformly random time of up to this length.
    pub(crate) preemption: Duration,
    /// Resolution of the simulated host's timers.
    pub(crate) granularity: Duration,
    /// Packets per ACK during continuous traffic.
    pub(crate) ack_every: u32,
    pub(crate) max_ack_delay: Duration,
    /// Minimum time and number of packets between two ACKs with a timestamp.
    pub(crate) timestamp_every: (Duration, u64),
}

impl HostModel {
    pub(crate) const QUIET: Self = Self {
        noise: Duration::from_micros(50),
        preemption: Duration::ZERO,
        granularity: Duration::from_millis(1),
        ack_every: 2,
        max_ack_delay: Duration::from_millis(5),
        timestamp_every: (Duration::from_millis(1), 0),
    };
    /// Hosts whose connection carries data in one direction, so the driver sends fewer timestamps.
    pub(crate) const ONE_WAY: Self = Self {
        noise: Duration::from_micros(500),
        timestamp_every: (Duration::from_millis(5), 8),
        ..Self::QUIET
    };
    pub(crate) const BUSY: Self = Self { noise: Duration::from_millis(2), ..Self::QUIET };
    /// Simulated hosts that react to packets and timers up to 6 ms late.
    pub(crate) const OVERLOADED: Self = Self { noise: Duration::from_millis(6), ..Self::QUIET };
    /// Hosts with more runnable threads than CPUs, like a hypervisor with busy guests.
    pub(crate) const CPU_CONTENDED: Self =
        Self { preemption: Duration::from_millis(10), ..Self::BUSY };
    pub(crate) const SPARSE_ACKS: Self = Self { ack_every: 10, ..Self::BUSY };
}

/// A simulated data packet, identified by its flow and packet number.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Packet {
    pub(crate) flow: usize,
    pub(crate) number: u64,
}

/// An ACK with the recently received packet numbers and an optional receiver timestamp.
#[derive(Debug, Clone)]
pub(crate) struct Ack {
    pub(crate) flow: usize,
    pub(crate) numbers: Vec<u64>,
    pub(crate) clock: Option<Duration>,
}

#[derive(Debug, Clone)]
enum Payload {
    Packet(Packet),
    Ack(Ack),
}

/// Direction of a flow's data. Its ACKs travel the opposite way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Forward,
    Reverse,
}

/// Flows between two sites over a pair of simulated links.
pub(crate) struct Network {
    pub(crate) now: Duration,
    pub(crate) flows: Vec<Flow>,
    /// Time for which all hosts pause in each [`STALL_PERIOD`], to simulate CPU throttling.
    pub(crate) stall: Duration,
    links: [Link<Payload>; 2],
    /// Scheduled wakeups of senders and receivers, in time order.
    wakes: BTreeSet<(Duration, usize, Side)>,
    due: BTreeMap<(usize, Side), Duration>,
    /// The current or next CPU time slice of each simulated sender and receiver. They can run only
    /// during their time slices.
    slices: BTreeMap<(usize, Side), Range<Duration>>,
    rng: TestRng,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Side {
    Sender,
    Receiver,
}

impl Network {
    /// Creates a network with a forward bottleneck and a lossless reverse link of equal delay.
    pub(crate) fn new(config: LinkConfig, seed: u64) -> Self {
        let back = LinkConfig {
            delay: config.delay,
            blackouts: config.blackouts.clone(),
            ..LinkConfig::default()
        };
        Self::between(config, back, seed)
    }

    /// Creates a network with a bottleneck in each direction.
    pub(crate) fn between(forward: LinkConfig, back: LinkConfig, seed: u64) -> Self {
        Self {
            now: Duration::ZERO,
            flows: Vec::new(),
            stall: Duration::ZERO,
            links: [Link::new(forward, seed), Link::new(back, seed ^ 1)],
            wakes: BTreeSet::new(),
            due: BTreeMap::new(),
            slices: BTreeMap::new(),
            rng: TestRng::new(seed),
        }
    }

    /// Adds a flow that starts sending at `start`, and returns its index.
    pub(crate) fn join(
        &mut self,
        direction: Direction,
        start: Duration,
        controller: Controller,
        hosts: HostModel,
    ) -> usize {
        let index = self.flows.len();
        self.flows.push(Flow::new(index, direction, start, controller, hosts));
        self.wake(index, Side::Sender, start);
        index
    }

    pub(crate) fn join_acp(&mut self, start: Duration, hosts: HostModel) -> usize {
        self.join(Direction::Forward, start, Controller::acp(start), hosts)
    }

    /// Adds a flow that uses our congestion controller (ACP) and sends in [`Direction::Reverse`].
    pub(crate) fn join_acp_reverse(&mut self, start: Duration, hosts: HostModel) -> usize {
        self.join(Direction::Reverse, start, Controller::acp(start), hosts)
    }

    pub(crate) fn join_cubic(&mut self, start: Duration) -> usize {
        let hosts = HostModel { granularity: Duration::from_micros(10), ..HostModel::QUIET };
        self.join(Direction::Forward, start, Controller::Cubic(Cubic::new()), hosts)
    }

    /// Schedules a flow's sender or receiver to run at `at`, unless it is already due earlier.
    fn wake(&mut self, flow: usize, side: Side, at: Duration) {
        if let Some(known) = self.due.get(&(flow, side)) {
            if *known <= at {
                return;
            }
            self.wakes.remove(&(*known, flow, side));
        }
        self.due.insert((flow, side), at);
        self.wakes.insert((at, flow, side));
    }

    fn noise(&mut self, flow: usize) -> Duration {
        self.flows[flow].hosts.noise.mul_f64(self.rng.fraction())
    }

    /// Simulates CPU contention for a flow's sender or receiver. Returns the start of its next time
    /// slice, or `None` if it can run now.
    fn preempt(&mut self, flow: usize, side: Side) -> Option<Duration> {
        let preemption = self.flows[flow].hosts.preemption;
        if preemption.is_zero() {
            return None;
        }
        let slice = self.slices.entry((flow, side)).or_default();
        if self.now >= slice.end {
            let start = self.now + preemption.mul_f64(self.rng.fraction());
            *slice = start..start + SLICE.mul_f64(self.rng.fraction());
        }
        (self.now < slice.start).then_some(slice.start)
    }

    /// Runs the simulation until `end`.
    pub(crate) fn run_until(&mut self, end: Duration) {
        loop {
            let wake = self.wakes.first().map(|wake| wake.0);
            let deliveries = self.links.iter().filter_map(Link::poll_timeout);
            let Some(next) = deliveries.chain(wake).min() else { break };
            let since = Duration::from_nanos((next.as_nanos() % STALL_PERIOD.as_nanos()) as u64);
            let next = next + self.stall.saturating_sub(since);
            if next > end {
                break;
            }
            self.now = self.now.max(next);
            self.step();
        }
        self.now = end;
    }

    fn step(&mut self) {
        for link in 0..self.links.len() {
            while let Some(payload) = self.links[link].poll_delivery(self.now) {
                let (flow, side) = match payload {
                    Payload::Packet(packet) => {
                        self.flows[packet.flow].receiver.handle_arrival(self.now, packet);
                        (packet.flow, Side::Receiver)
                    }
                    Payload::Ack(ack) => {
                        let flow = ack.flow;
                        self.flows[flow].sender.handle_arrival(ack);
                        (flow, Side::Sender)
                    }
                };
                let at = self.now + self.noise(flow);
                self.wake(flow, side, at);
            }
        }
        while let Some((at, flow, side)) = self.wakes.first().copied()
            && at <= self.now
        {
            self.wakes.pop_first();
            self.due.remove(&(flow, side));
            if let Some(back) = self.preempt(flow, side) {
                self.wake(flow, side, back);
                continue;
            }
            match side {
                Side::Sender => self.run_sender(flow),
                Side::Receiver => self.run_receiver(flow),
            }
        }
    }

    fn run_sender(&mut self, index: usize) {
        let flow = &mut self.flows[index];
        let packets = flow.sender.poll(self.now);
        let link = &mut self.links[flow.direction as usize];
        for packet in packets {
            link.handle_packet(self.now, PACKET_BYTES as usize, Payload::Packet(packet));
        }
        if let Some(timeout) = self.flows[index].sender.poll_timeout(self.now) {
            let grain = self.flows[index].hosts.granularity.as_nanos() as u64;
            let ticks = (timeout.max(self.now).as_nanos() as u64).div_ceil(grain);
            let at = Duration::from_nanos((ticks * grain).max(self.now.as_nanos() as u64 + 1));
            let at = at + self.noise(index);
            self.wake(index, Side::Sender, at);
        }
    }

    fn run_receiver(&mut self, index: usize) {
        let flow = &mut self.flows[index];
        if let Some((numbers, clock)) = flow.receiver.poll(self.now) {
            let ack = Ack { flow: index, numbers, clock };
            let link = &mut self.links[1 - flow.direction as usize];
            link.handle_packet(self.now, ACK_BYTES as usize, Payload::Ack(ack));
        }
        if let Some(timeout) = self.flows[index].receiver.poll_timeout() {
            let at = timeout.max(self.now) + self.noise(index);
            self.wake(index, Side::Receiver, at);
        }
    }

    /// Increases the simulated network's one-way delay in [`Direction::Forward`].
    pub(crate) fn add_delay(&mut self, by: Duration) {
        let config = self.links[0].config().clone();
        self.links[0].set_config(self.now, LinkConfig { delay: config.delay + by, ..config });
    }

    /// Returns the current queueing delay at the bottleneck.
    pub(crate) fn queue_delay(&self, rate_mbps: f64) -> Duration {
        let bytes = self.links[0].counters().queue_bytes as f64;
        Duration::from_secs_f64(bytes * 8.0 / (rate_mbps * 1e6))
    }
}
