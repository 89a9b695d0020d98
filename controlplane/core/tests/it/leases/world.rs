//! A deterministic simulation of HA leases, which allow a host to run its HA VMs for a limited
//! time.
//!
//! Time advances in fixed steps. The simulation models a Raft log, changing leaders and several
//! hosts. Each host has an agent, guests, and a fencer process that kills HA guests before the
//! lease expires.

mod machine;

use std::collections::BTreeMap;
use std::time::Duration;

use machine::Machine;
use novacron_controlplane_core::command::{ClusterCommand, VmCommand};
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::controllers::lease::LeaseGrant;
use novacron_controlplane_core::{Command, Envelope, State};
use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::HaPolicy;
use novacron_protocol::wire::agent::{Heartbeat, HostReport};
use novacron_protocol::wire::desired::DesiredSet;
use novacron_protocol::{Generation, Timestamp, VmId};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{RngCore as _, SeedableRng as _};

use crate::fixture::{self, Fixture, host, operation, vm};

/// Length of one simulation step in milliseconds.
pub(crate) const STEP: u64 = 50;
const HOSTS: u128 = 3;
const VMS: u128 = 6;
const TIMEOUT: Duration = Duration::from_secs(10);

/// A seeded random number generator.
#[derive(Debug)]
pub(crate) struct SimRng {
    source: SplitMix64,
    /// Whether the simulation injects long delays and drops Raft proposals.
    pub(crate) faulty: bool,
}

impl SimRng {
    fn new(seed: u64) -> Self {
        Self { source: SplitMix64::seed_from_u64(seed), faulty: false }
    }

    /// A random number in `0..end`.
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.source.next_u64() % end
    }

    pub(crate) fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    /// Returns a random delay of up to `usual` milliseconds, or occasionally up to `longest` while
    /// faults are injected.
    pub(crate) fn span(&mut self, usual: u64, longest: u64) -> u64 {
        let end = if self.faulty && self.one_in(20) { longest } else { usual };
        self.below(end) + 1
    }
}

/// A simulated clock that runs up to 0.45 % fast or slow.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DriftingClock(u64);

impl DriftingClock {
    pub(crate) fn new(rng: &mut SimRng) -> Self {
        Self(99_550 + rng.below(901))
    }

    pub(crate) fn after(self, ms: u64) -> Duration {
        Duration::from_micros(ms * self.0 / 100)
    }
}

/// A simulated Raft leader: either the current one, or a deposed one that still believes it leads.
struct Leader {
    fleet: FleetController,
    clock: DriftingClock,
    /// The cluster state at the moment this leader was deposed. `None` while it still leads.
    frozen: Option<State>,
    /// Two simulation times in milliseconds: when this leader lost its leadership, and when it
    /// learns of the loss.
    deposed: Option<(u64, u64)>,
    /// Start and end time of the ongoing check in which a quorum confirms that this member is still
    /// the Raft leader.
    confirming: Option<(u64, u64)>,
    /// Simulation time before which the leader does not reconcile. This models the wait for a Raft
    /// commit.
    busy_until: u64,
    sent_sets: BTreeMap<usize, (u32, Generation)>,
}

/// A message in flight.
#[expect(clippy::large_enum_variant, reason = "the size does not matter in a test")]
pub(crate) enum Packet {
    Heartbeat { to: usize, from: usize, incarnation: u32, heartbeat: Heartbeat },
    Report { to: usize, from: usize, report: HostReport },
    Lease { to: usize, incarnation: u32, sent: Duration },
    Desired { to: usize, incarnation: u32, set: DesiredSet },
}

pub(crate) struct World {
    seed: u64,
    pub(crate) rng: SimRng,
    pub(crate) now: u64,
    lab: Fixture,
    /// The current and all former Raft leaders of the simulation, in term order.
    leaders: Vec<Leader>,
    /// Pending Raft proposals, each with the simulation time at which it will commit.
    log: Vec<(u64, Command)>,
    packets: Vec<(u64, Packet)>,
    machines: Vec<Machine>,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let (mut lab, mut rng) = (Fixture::new(), SimRng::new(seed));
        let mut machines = Vec::new();
        for n in 1..=HOSTS {
            lab.add_host(n, 8, 8);
            machines.push(Machine::new(&mut rng));
        }
        for n in 1..=VMS {
            let mut new = fixture::new_vm(n, &format!("vm-{n}"));
            new.operation = operation(1_000 + n);
            if n > 1 {
                new.spec.ha = HaPolicy::Recreate;
            }
            lab.apply(VmCommand::Create(new)).unwrap();
        }
        let (leaders, log, packets) = (Vec::new(), Vec::new(), Vec::new());
        let mut world = Self { seed, rng, now: 0, lab, leaders, log, packets, machines };
        world.elect();
        world
    }

    /// Simulates `ms` milliseconds without faults.
    pub(crate) fn run_without_faults(&mut self, ms: u64) {
        self.rng.faulty = false;
        self.apply(ClusterCommand::Arm.into());
        for machine in &mut self.machines {
            machine.heal();
        }
        let end = self.now + ms;
        while self.now < end {
            self.step();
        }
    }

    /// Simulates `ms` milliseconds with random faults.
    pub(crate) fn run_with_faults(&mut self, ms: u64) {
        self.rng.faulty = true;
        let end = self.now + ms;
        while self.now < end {
            if self.rng.one_in(100) {
                let at = self.rng.below(HOSTS as u64) as usize;
                let (fault, until) = (self.rng.below(7), self.now + self.rng.span(8_000, 60_000));
                match fault {
                    0 => self.elect(),
                    1 | 2 => self.machines[at].cut_until = until,
                    3 => self.machines[at].frozen_until = until,
                    4 => self.machines[at].kill_agent(until),
                    5 => {
                        let reason = "work".to_owned();
                        let disarm = Command::Cluster(ClusterCommand::Disarm { reason });
                        let command = if self.rng.one_in(2) {
                            disarm
                        } else {
                            Command::Cluster(ClusterCommand::Arm)
                        };
                        self.log.push((self.now + STEP, command));
                    }
                    _ => self.machines[at].lose_power(until),
                }
            }
            self.step();
        }
    }

    /// Powers a host off permanently, and checks that its VMs restart only after its lease expires.
    /// Returns the failover time in milliseconds and the number of moved VMs.
    pub(crate) fn lose_a_host(&mut self) -> (u64, usize) {
        let runs = |machine: &Machine| (2..=VMS).filter(|n| machine.runs(vm(*n))).count();
        let at = (0..self.machines.len()).max_by_key(|at| runs(&self.machines[*at])).unwrap();
        let moved = runs(&self.machines[at]);
        let (lost_at, lease_ends) = (self.now, self.machines[at].lease_ends());
        let before = self.running();
        self.machines[at].lose_power(u64::MAX);
        if self.rng.one_in(2) {
            // Simulate the case in which the Raft leader ran on the lost host and fails with it.
            self.elect();
        }
        while self.running() < before {
            self.step();
            let is_early = self.running() > before - moved && self.now < lease_ends;
            assert!(!is_early, "seed {}: at {}, not {lease_ends}", self.seed, self.now);
            assert!(self.now < lost_at + 120_000, "seed {}: not started elsewhere", self.seed);
        }
        (self.now - lost_at, moved)
    }

    /// Checks that every VM runs on exactly one host and that no host still has an old copy of a
    /// failed-over VM.
    pub(crate) fn check_all_run(&self) {
        for n in 1..=VMS {
            assert_eq!(self.copies(vm(n)), 1, "seed {}: VM {n} does not run", self.seed);
        }
        for host in self.lab.state.hosts() {
            assert_eq!(host.status.connectivity, Connectivity::Connected, "seed {}", self.seed);
            assert!(
                host.status.leftovers.is_empty(),
                "seed {}: {} has leftovers",
                self.seed,
                host.meta.name
            );
        }
    }

    fn running(&self) -> usize {
        (2..=VMS).map(|n| self.copies(vm(n))).sum()
    }

    fn copies(&self, vm: VmId) -> usize {
        self.machines.iter().filter(|machine| machine.runs(vm)).count()
    }

    fn step(&mut self) {
        self.now += STEP;
        self.commit();
        self.deliver();
        for at in 0..self.leaders.len() {
            self.lead(at);
        }
        for at in 0..self.machines.len() {
            let leader = self.leaders.len() - 1;
            self.machines[at].step(at, self.now, leader, &mut self.rng, &mut self.packets);
        }
        for n in 2..=VMS {
            let copies = self.copies(vm(n));
            assert!(copies <= 1, "seed {}: {copies} copies of VM {n} at {}", self.seed, self.now);
        }
    }

    /// Elects a new leader. A random prefix of the pending proposals commits; the rest is lost.
    fn elect(&mut self) {
        let seen = self.lab.state.clone();
        let mut left = std::mem::take(&mut self.log);
        let kept = self.rng.below(left.len() as u64 + 1) as usize;
        left.truncate(kept);
        for (_, command) in left {
            self.apply(command);
        }
        if let Some(last) = self.leaders.last_mut() {
            last.deposed = Some((self.now, self.now + self.rng.span(1_000, 20_000)));
            last.frozen = Some(seen);
        }
        let clock = DriftingClock::new(&mut self.rng);
        self.leaders.push(Leader {
            fleet: FleetController::new(clock.after(self.now), TIMEOUT),
            clock,
            frozen: None,
            deposed: None,
            confirming: None,
            busy_until: 0,
            sent_sets: BTreeMap::new(),
        });
    }

    fn commit(&mut self) {
        let now = self.now;
        let (due, later) =
            std::mem::take(&mut self.log).into_iter().partition(|(at, _)| *at <= now);
        self.log = later;
        let due: Vec<(u64, Command)> = due;
        for (_, command) in due {
            self.apply(command);
        }
    }

    fn apply(&mut self, command: Command) {
        let at = Timestamp(1_000_000 + self.now);
        // The state machine may reject the command if the cluster state has changed since the
        // command was proposed. That is expected, so ignore the result.
        let _ = self.lab.apply_envelope(Envelope::system(at, command));
    }

    fn deliver(&mut self) {
        let now = self.now;
        let (due, later) =
            std::mem::take(&mut self.packets).into_iter().partition(|(at, _)| *at <= now);
        self.packets = later;
        let due: Vec<(u64, Packet)> = due;
        for (_, packets) in due {
            match packets {
                Packet::Heartbeat { to, from, incarnation, heartbeat } => {
                    if let Some((leader, at)) = self.listening(to) {
                        let from = host(from as u128 + 1);
                        leader.fleet.handle_heartbeat(at, from, incarnation.into(), &heartbeat);
                    }
                }
                Packet::Report { to, from, report } => {
                    if let Some((leader, at)) = self.listening(to) {
                        leader.fleet.handle_report(at, host(from as u128 + 1), report);
                    }
                }
                Packet::Lease { to, incarnation, sent } => {
                    self.machines[to].receive_lease(incarnation, sent);
                }
                Packet::Desired { to, incarnation, set } => {
                    self.machines[to].receive_desired(incarnation, set);
                }
            }
        }
    }

    fn listening(&mut self, at: usize) -> Option<(&mut Leader, Duration)> {
        let now = self.now;
        let leader = &mut self.leaders[at];
        let listens = leader.deposed.is_none_or(|(_, until)| now < until);
        let clock = leader.clock.after(now);
        listens.then_some((leader, clock))
    }

    /// Runs one simulation step of a Raft leader: grants leases, sends desired state to the hosts
    /// and proposes commands.
    fn lead(&mut self, at: usize) {
        let now = self.now;
        let (clock, deposed) = (self.leaders[at].clock.after(now), self.leaders[at].deposed);
        if deposed.is_some_and(|(_, until)| now >= until) {
            return;
        }
        let state = self.leaders[at].frozen.clone().unwrap_or_else(|| self.lab.state.clone());
        self.confirm(at, &state);
        self.send_desired_sets(at, &state);
        if now < self.leaders[at].busy_until || self.rng.one_in(3) {
            return;
        }
        let commands = self.leaders[at].fleet.reconcile(clock, Timestamp(0), &state);
        if deposed.is_some() {
            return;
        }
        for command in commands {
            let committed_at = now + self.rng.span(200, 4_000);
            self.leaders[at].busy_until = self.leaders[at].busy_until.max(committed_at);
            if !self.rng.faulty || !self.rng.one_in(30) {
                self.log.push((committed_at, command));
            }
        }
        // Raft commits entries in log order, so delay each entry until its predecessor has
        // committed.
        let mut last = 0;
        for (at, _) in &mut self.log {
            last = last.max(*at);
            *at = last;
        }
    }

    /// Simulates the leader asking a quorum to confirm its leadership before it grants host leases.
    /// The confirmation fails if the leader was already deposed when it asked.
    fn confirm(&mut self, at: usize, state: &State) {
        let now = self.now;
        let leader = &mut self.leaders[at];
        if let Some((started, _)) = leader.confirming.filter(|(_, until)| *until <= now) {
            leader.confirming = None;
            if leader.deposed.is_some_and(|(deposed, _)| deposed <= started) {
                leader.fleet.leases().handle_unconfirmed();
            } else {
                for LeaseGrant { host, session, sent } in
                    leader.fleet.leases().handle_confirmed(state)
                {
                    let to = (1..=HOSTS).position(|n| fixture::host(n) == host).unwrap();
                    let incarnation = session.try_into().unwrap();
                    let packets = Packet::Lease { to, incarnation, sent: sent.into() };
                    self.machines[to].send(now, &mut self.rng, &mut self.packets, packets);
                }
            }
        }
        let leader = &mut self.leaders[at];
        if leader.confirming.is_none() && leader.fleet.leases().poll_confirmation() {
            leader.confirming = Some((now, now + self.rng.span(100, 1_000)));
        }
    }

    /// Sends each host its desired state if that state has changed or the agent has reconnected.
    fn send_desired_sets(&mut self, at: usize, state: &State) {
        for to in 0..self.machines.len() {
            let set = state.desired_set(host(to as u128 + 1)).unwrap();
            let sent_sets = (self.machines[to].session(), set.generation);
            if self.leaders[at].sent_sets.get(&to) != Some(&sent_sets) {
                let packets =
                    Packet::Desired { to, incarnation: self.machines[to].incarnation, set };
                if self.machines[to].send(self.now, &mut self.rng, &mut self.packets, packets) {
                    self.leaders[at].sent_sets.insert(to, sent_sets);
                }
            }
        }
    }
}
