//! A network in virtual time: flows over one bottleneck, each with a sender, a receiver that
//! acknowledges as quinn does, and the schedulers of both.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use novacron_link::{Link, LinkConfig};

use crate::acp::cubic::Cubic;
use crate::acp::flow::{Brain, Flow};
use crate::acp::random::Random;

/// Of an IP packet, as the link counts.
pub(crate) const PACKET_BYTES: u64 = 1500;
/// Of its UDP payload, as the controller counts.
pub(crate) const PAYLOAD_BYTES: u64 = 1472;
/// An IP packet with an acknowledgement and a clock.
pub(crate) const ACK_BYTES: u64 = 72;
/// Linux's `cpu.max` has this period.
const STALL_EVERY: Duration = Duration::from_millis(100);
/// Linux's scheduler lets a thread run about so long while others wait.
const SLICE: Duration = Duration::from_millis(3);

/// What the two hosts of a flow add to the path.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hosts {
    /// A wake-up is late by up to this much, uniformly.
    pub(crate) noise: Duration,
    /// After up to a [`SLICE`] others have the processor for up to this long, both uniformly.
    pub(crate) preemption: Duration,
    /// Timers fire at multiples of this.
    pub(crate) granularity: Duration,
    /// Packets per acknowledgement while they keep coming.
    pub(crate) ack_every: u32,
    pub(crate) max_ack_delay: Duration,
}

impl Hosts {
    pub(crate) const QUIET: Self = Self {
        noise: Duration::from_micros(50),
        preemption: Duration::ZERO,
        granularity: Duration::from_millis(1),
        ack_every: 2,
        max_ack_delay: Duration::from_millis(5),
    };
    pub(crate) const BUSY: Self = Self { noise: Duration::from_millis(2), ..Self::QUIET };
    /// A machine at its limit.
    pub(crate) const LATE: Self = Self { noise: Duration::from_millis(6), ..Self::QUIET };
    /// More wants to run than there are processors, as on a hypervisor whose guests are busy.
    pub(crate) const CROWDED: Self = Self { preemption: Duration::from_millis(10), ..Self::BUSY };
    pub(crate) const LUMPY: Self = Self { ack_every: 10, ..Self::BUSY };
}

/// A packet on the bottleneck.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Packet {
    pub(crate) flow: usize,
    pub(crate) number: u64,
}

/// An acknowledgement on the way back: the packets received lately, and now and then the receiver's
/// clock.
#[derive(Debug, Clone)]
pub(crate) struct Ack {
    pub(crate) flow: usize,
    pub(crate) numbers: Vec<u64>,
    pub(crate) clock: Option<Duration>,
}

/// What a link carries.
#[derive(Debug, Clone)]
enum Cargo {
    Packet(Packet),
    Ack(Ack),
}

/// Which of the two links a flow's data take; its acknowledgements take the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Way {
    There,
    Back,
}

/// Flows between two places.
pub(crate) struct Network {
    pub(crate) now: Duration,
    pub(crate) flows: Vec<Flow>,
    /// For how long all stand still in each [`STALL_EVERY`], as on a machine that is throttled.
    pub(crate) stall: Duration,
    links: [Link<Cargo>; 2],
    /// When what wakes up next: a flow's sender or receiver.
    wakes: BTreeSet<(Duration, usize, Side)>,
    due: BTreeMap<(usize, Side), Duration>,
    /// When each has a processor next, or still has it.
    slices: BTreeMap<(usize, Side), Range<Duration>>,
    random: Random,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Side {
    Sender,
    Receiver,
}

impl Network {
    /// One bottleneck. The way back has the same delay and loses nothing.
    pub(crate) fn new(config: LinkConfig, seed: u64) -> Self {
        let back = LinkConfig {
            delay: config.delay,
            blackouts: config.blackouts.clone(),
            ..LinkConfig::default()
        };
        Self::between(config, back, seed)
    }

    /// A bottleneck each way.
    pub(crate) fn between(there: LinkConfig, back: LinkConfig, seed: u64) -> Self {
        Self {
            now: Duration::ZERO,
            flows: Vec::new(),
            stall: Duration::ZERO,
            links: [Link::new(there, seed), Link::new(back, seed ^ 1)],
            wakes: BTreeSet::new(),
            due: BTreeMap::new(),
            slices: BTreeMap::new(),
            random: Random::new(seed),
        }
    }

    /// Adds a flow that has data from `start` on.
    pub(crate) fn join(&mut self, way: Way, start: Duration, brain: Brain, hosts: Hosts) -> usize {
        let index = self.flows.len();
        self.flows.push(Flow::new(index, way, start, brain, hosts));
        self.wake(index, Side::Sender, start);
        index
    }

    pub(crate) fn join_acp(&mut self, start: Duration, hosts: Hosts) -> usize {
        self.join(Way::There, start, Brain::acp(start), hosts)
    }

    /// The same with data the other way.
    pub(crate) fn join_acp_back(&mut self, start: Duration, hosts: Hosts) -> usize {
        self.join(Way::Back, start, Brain::acp(start), hosts)
    }

    pub(crate) fn join_cubic(&mut self, start: Duration) -> usize {
        let hosts = Hosts { granularity: Duration::from_micros(10), ..Hosts::QUIET };
        self.join(Way::There, start, Brain::Cubic(Cubic::new()), hosts)
    }

    /// The earliest of two wake-ups counts.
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
        self.flows[flow].hosts.noise.mul_f64(self.random.fraction())
    }

    /// When one that has woken up gets a processor, unless that is now.
    fn preempt(&mut self, flow: usize, side: Side) -> Option<Duration> {
        let preemption = self.flows[flow].hosts.preemption;
        if preemption.is_zero() {
            return None;
        }
        let slice = self.slices.entry((flow, side)).or_default();
        if self.now >= slice.end {
            let start = self.now + preemption.mul_f64(self.random.fraction());
            *slice = start..start + SLICE.mul_f64(self.random.fraction());
        }
        (self.now < slice.start).then_some(slice.start)
    }

    /// Lets time pass until `end`.
    pub(crate) fn run_until(&mut self, end: Duration) {
        loop {
            let wake = self.wakes.first().map(|wake| wake.0);
            let deliveries = self.links.iter().filter_map(Link::poll_timeout);
            let Some(next) = deliveries.chain(wake).min() else { break };
            let since = Duration::from_nanos((next.as_nanos() % STALL_EVERY.as_nanos()) as u64);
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
            while let Some(cargo) = self.links[link].poll_delivery(self.now) {
                let (flow, side) = match cargo {
                    Cargo::Packet(packet) => {
                        self.flows[packet.flow].receiver.handle_arrival(self.now, packet);
                        (packet.flow, Side::Receiver)
                    }
                    Cargo::Ack(ack) => {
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
        let packets = flow.sender.turn(self.now);
        let link = &mut self.links[flow.way as usize];
        for packet in packets {
            link.handle_packet(self.now, PACKET_BYTES as usize, Cargo::Packet(packet));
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
        if let Some((numbers, clock)) = flow.receiver.turn(self.now) {
            let ack = Ack { flow: index, numbers, clock };
            let link = &mut self.links[1 - flow.way as usize];
            link.handle_packet(self.now, ACK_BYTES as usize, Cargo::Ack(ack));
        }
        if let Some(timeout) = self.flows[index].receiver.poll_timeout() {
            let at = timeout.max(self.now) + self.noise(index);
            self.wake(index, Side::Receiver, at);
        }
    }

    /// Every packet to the receivers takes so much longer from now on.
    pub(crate) fn lengthen(&mut self, by: Duration) {
        let config = self.links[0].config().clone();
        self.links[0].set_config(self.now, LinkConfig { delay: config.delay + by, ..config });
    }

    /// How long a packet that enters the bottleneck now would wait there.
    pub(crate) fn queue_delay(&self, rate_mbps: f64) -> Duration {
        let bytes = self.links[0].counters().queue_bytes as f64;
        Duration::from_secs_f64(bytes * 8.0 / (rate_mbps * 1e6))
    }
}
