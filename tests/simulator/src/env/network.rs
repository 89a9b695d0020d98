//! The simulated network, which delays, drops and duplicates messages according to the active
//! faults.

use std::ops::Range;
use std::time::Duration;

use crate::env::rng::SimRng;

/// A network endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Node {
    Member(usize),
    Machine(usize),
    Client(usize),
}

#[derive(Debug)]
pub struct Network {
    rng: SimRng,
    /// One-way latency without faults.
    latency: Range<Duration>,
    conditions: NetworkConditions,
}

/// The combined effect of the active faults on the network.
#[derive(Debug, Clone, Default)]
pub struct NetworkConditions {
    /// Members whose messages to other members are dropped.
    pub outbound_blocked: Vec<usize>,
    pub inbound_blocked: Vec<usize>,
    /// Active partitions as (host index, member index). A member index of `None` partitions the
    /// host from all members and all other hosts.
    pub partitioned_hosts: Vec<(usize, Option<usize>)>,
    pub lost_permille: u64,
    pub doubled_permille: u64,
    pub late: Duration,
    /// Extra delay of messages from a member to hosts.
    pub late_to_hosts: Vec<(usize, Duration)>,
}

impl Network {
    pub fn new(mut rng: SimRng) -> Self {
        // Pick the maximum one-way latency in microseconds, from typical values within a rack to
        // values between cities.
        let reach = [300, 2_000, 2_000, 15_000][rng.index(4)];
        let latency = Duration::from_micros(reach / 3)..Duration::from_micros(reach);
        Self { rng, latency, conditions: NetworkConditions::default() }
    }

    pub fn set_conditions(&mut self, conditions: NetworkConditions) {
        self.conditions = conditions;
    }

    /// Returns the RTT estimate given to members: twice the maximum latency plus the delay added by
    /// faults.
    pub fn round_trip(&self) -> Duration {
        self.latency.end * 2 + self.conditions.late
    }

    pub fn is_open(&self, from: Node, to: Node) -> bool {
        match (from, to) {
            (Node::Member(from), Node::Member(to)) => {
                !self.conditions.outbound_blocked.contains(&from)
                    && !self.conditions.inbound_blocked.contains(&to)
            }
            (Node::Machine(machine), Node::Member(member))
            | (Node::Member(member), Node::Machine(machine)) => {
                let is_cut = |(other, from): &(usize, Option<usize>)| {
                    *other == machine && from.is_none_or(|from| from == member)
                };
                !self.conditions.partitioned_hosts.iter().any(is_cut)
            }
            (Node::Machine(from), Node::Machine(to)) => {
                let cut = &self.conditions.partitioned_hosts;
                !cut.contains(&(from, None)) && !cut.contains(&(to, None))
            }
            _ => true,
        }
    }

    /// Returns the delivery delays of a message: none if it is dropped, one normally, and two if it
    /// is duplicated.
    pub fn send(&mut self, from: Node, to: Node) -> [Option<Duration>; 2] {
        if !self.is_open(from, to) || self.rng.chance(self.conditions.lost_permille) {
            return [None, None];
        }
        let doubled = self.rng.chance(self.conditions.doubled_permille);
        [Some(self.delay()), doubled.then(|| self.delay())]
    }

    /// The delay of a message from `member` to a host.
    pub fn delay_to_host(&mut self, member: usize) -> Duration {
        let late = self.conditions.late_to_hosts.iter().filter(|(from, _)| *from == member);
        let late = late.map(|(_, late)| *late).max().unwrap_or_default();
        self.delay() + late
    }

    pub fn delay(&mut self) -> Duration {
        let late = match self.conditions.late {
            Duration::ZERO => Duration::ZERO,
            late => self.rng.duration(Duration::ZERO..late),
        };
        self.rng.duration(self.latency.clone()) + late
    }
}
