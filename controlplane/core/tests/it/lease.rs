//! A small world in which the cores of both sides play: one replicated log, leaders that come and go,
//! machines with agents, guards and guests. Time passes in steps; everything random is drawn from a
//! seed.

mod machine;

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_controlplane_core::fleet::Fleet;
use novacron_controlplane_core::lease::Grant;
use novacron_controlplane_core::{Command, Envelope, State};
use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::{DesiredSet, HaPolicy};
use novacron_protocol::wire::agent::{Heartbeat, Report};
use novacron_protocol::{Generation, Timestamp, VmId};

use crate::fixture::{self, Fixture, host, operation, vm};
use machine::Machine;

/// Milliseconds that pass at once.
pub(crate) const STEP: u64 = 50;
const HOSTS: u128 = 3;
const VMS: u128 = 6;
const SILENCE: Duration = Duration::from_secs(10);

/// Numbers from a seed (xorshift).
#[derive(Debug)]
pub(crate) struct Dice {
    state: u64,
    /// Whether things may take very long, or get lost.
    pub(crate) rough: bool,
}

impl Dice {
    fn new(seed: u64) -> Self {
        Self { state: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1, rough: false }
    }

    /// Below `end`.
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        (self.state >> 11) % end
    }

    pub(crate) fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    /// Mostly short; now and then long, when times are rough.
    pub(crate) fn span(&mut self, usual: u64, longest: u64) -> u64 {
        let end = if self.rough && self.one_in(20) { longest } else { usual };
        self.below(end) + 1
    }
}

/// A clock that is off by up to 0.45 %.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Drift(u64);

impl Drift {
    pub(crate) fn new(dice: &mut Dice) -> Self {
        Self(99_550 + dice.below(901))
    }

    pub(crate) fn after(self, ms: u64) -> Duration {
        Duration::from_micros(ms * self.0 / 100)
    }
}

/// A member that leads, or believes so.
struct Leader {
    fleet: Fleet,
    clock: Drift,
    /// What it has applied, if that is no longer everything.
    frozen: Option<State>,
    /// When it was replaced, and when it finds out.
    deposed: Option<(u64, u64)>,
    /// When the confirmation under way began, and when its answer is there.
    confirming: Option<(u64, u64)>,
    /// It waits for its proposals until then.
    busy_until: u64,
    told: BTreeMap<usize, (u32, Generation)>,
}

/// What is on its way, to be there at a time.
pub(crate) enum Mail {
    Heartbeat { to: usize, from: usize, life: u32, heartbeat: Heartbeat },
    Report { to: usize, from: usize, report: Report },
    Lease { to: usize, life: u32, sent: Duration },
    Desired { to: usize, life: u32, set: DesiredSet },
}

pub(crate) struct World {
    seed: u64,
    pub(crate) dice: Dice,
    pub(crate) now: u64,
    lab: Fixture,
    /// In the order of their terms.
    leaders: Vec<Leader>,
    /// Proposed by the last of them, with when it is committed.
    log: Vec<(u64, Command)>,
    mail: Vec<(u64, Mail)>,
    machines: Vec<Machine>,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let (mut lab, mut dice) = (Fixture::new(), Dice::new(seed));
        let mut machines = Vec::new();
        for n in 1..=HOSTS {
            lab.add_host(n, 8, 8);
            machines.push(Machine::new(&mut dice));
        }
        for n in 1..=VMS {
            let mut new = fixture::new_vm(n, &format!("vm-{n}"));
            new.operation = operation(1_000 + n);
            if n > 1 {
                new.spec.ha = HaPolicy::Restart;
            }
            lab.apply(Command::CreateVm(new)).unwrap();
        }
        let (leaders, log, mail) = (Vec::new(), Vec::new(), Vec::new());
        let mut world = Self { seed, dice, now: 0, lab, leaders, log, mail, machines };
        world.elect();
        world
    }

    /// Lets `ms` pass in which nothing goes wrong.
    pub(crate) fn calm(&mut self, ms: u64) {
        self.dice.rough = false;
        self.apply(Command::Arm);
        for machine in &mut self.machines {
            machine.heal();
        }
        let end = self.now + ms;
        while self.now < end {
            self.step();
        }
    }

    /// Lets `ms` pass in which everything may go wrong.
    pub(crate) fn adversity(&mut self, ms: u64) {
        self.dice.rough = true;
        let end = self.now + ms;
        while self.now < end {
            if self.dice.one_in(100) {
                let at = self.dice.below(HOSTS as u64) as usize;
                let (what, until) = (self.dice.below(7), self.now + self.dice.span(8_000, 60_000));
                match what {
                    0 => self.elect(),
                    1 | 2 => self.machines[at].cut_until = until,
                    3 => self.machines[at].frozen_until = until,
                    4 => self.machines[at].kill_agent(until),
                    5 => {
                        let reason = "work".to_owned();
                        let disarm = Command::Disarm { reason };
                        let command = if self.dice.one_in(2) { disarm } else { Command::Arm };
                        self.log.push((self.now + STEP, command));
                    }
                    _ => self.machines[at].lose_power(until),
                }
            }
            self.step();
        }
    }

    /// Takes the power of a machine for ever; how long until all that ran there and is protected runs
    /// elsewhere, and how much that was. None of it may before the machine's lease is over.
    pub(crate) fn lose_a_host(&mut self) -> (u64, usize) {
        let runs = |machine: &Machine| (2..=VMS).filter(|n| machine.runs(vm(*n))).count();
        let at = (0..self.machines.len()).max_by_key(|at| runs(&self.machines[*at])).unwrap();
        let moved = runs(&self.machines[at]);
        let (lost_at, lease_ends) = (self.now, self.machines[at].lease_ends());
        let before = self.running();
        self.machines[at].lose_power(u64::MAX);
        if self.dice.one_in(2) {
            // The leader was on it.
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

    /// Every VM runs once, and no host has anything left of another's.
    pub(crate) fn check_all_run(&self) {
        for n in 1..=VMS {
            assert_eq!(self.copies(vm(n)), 1, "seed {}: VM {n} does not run", self.seed);
        }
        for host in self.lab.state.hosts() {
            assert_eq!(host.connectivity, Connectivity::Connected, "seed {}", self.seed);
            assert!(host.leftovers.is_empty(), "seed {}: {} is not tidy", self.seed, host.name);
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
            self.machines[at].step(at, self.now, leader, &mut self.dice, &mut self.mail);
        }
        for n in 2..=VMS {
            let copies = self.copies(vm(n));
            assert!(copies <= 1, "seed {}: {copies} copies of VM {n} at {}", self.seed, self.now);
        }
    }

    /// Another member leads from now on. What the last one proposed is committed before, or never.
    fn elect(&mut self) {
        let seen = self.lab.state.clone();
        let mut left = std::mem::take(&mut self.log);
        let kept = self.dice.below(left.len() as u64 + 1) as usize;
        left.truncate(kept);
        for (_, command) in left {
            self.apply(command);
        }
        if let Some(last) = self.leaders.last_mut() {
            last.deposed = Some((self.now, self.now + self.dice.span(1_000, 20_000)));
            last.frozen = Some(seen);
        }
        let clock = Drift::new(&mut self.dice);
        self.leaders.push(Leader {
            fleet: Fleet::new(clock.after(self.now), SILENCE),
            clock,
            frozen: None,
            deposed: None,
            confirming: None,
            busy_until: 0,
            told: BTreeMap::new(),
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
        // The state may have moved on.
        let _ = self.lab.apply_envelope(Envelope::system(at, command));
    }

    fn deliver(&mut self) {
        let now = self.now;
        let (due, later) =
            std::mem::take(&mut self.mail).into_iter().partition(|(at, _)| *at <= now);
        self.mail = later;
        let due: Vec<(u64, Mail)> = due;
        for (_, mail) in due {
            match mail {
                Mail::Heartbeat { to, from, life, heartbeat } => {
                    if let Some((leader, at)) = self.listening(to) {
                        let from = host(from as u128 + 1);
                        leader.fleet.handle_heartbeat(at, from, life.into(), &heartbeat);
                    }
                }
                Mail::Report { to, from, report } => {
                    if let Some((leader, at)) = self.listening(to) {
                        leader.fleet.handle_report(at, host(from as u128 + 1), report);
                    }
                }
                Mail::Lease { to, life, sent } => self.machines[to].hear_lease(life, sent),
                Mail::Desired { to, life, set } => self.machines[to].hear_desired(life, set),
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

    /// One turn of a leader's loop.
    fn lead(&mut self, at: usize) {
        let now = self.now;
        let (clock, deposed) = (self.leaders[at].clock.after(now), self.leaders[at].deposed);
        if deposed.is_some_and(|(_, until)| now >= until) {
            return;
        }
        let state = self.leaders[at].frozen.clone().unwrap_or_else(|| self.lab.state.clone());
        self.confirm(at, &state);
        self.tell(at, &state);
        if now < self.leaders[at].busy_until || self.dice.one_in(3) {
            return;
        }
        let commands = self.leaders[at].fleet.reconcile(clock, Timestamp(0), &state);
        if deposed.is_some() {
            return;
        }
        for command in commands {
            let committed_at = now + self.dice.span(200, 4_000);
            self.leaders[at].busy_until = self.leaders[at].busy_until.max(committed_at);
            if !self.dice.rough || !self.dice.one_in(30) {
                self.log.push((committed_at, command));
            }
        }
        // A log has one order.
        let mut last = 0;
        for (at, _) in &mut self.log {
            last = last.max(*at);
            *at = last;
        }
    }

    /// A majority confirms a leader that none had replaced when it was asked.
    fn confirm(&mut self, at: usize, state: &State) {
        let now = self.now;
        let leader = &mut self.leaders[at];
        if let Some((begun, _)) = leader.confirming.filter(|(_, until)| *until <= now) {
            leader.confirming = None;
            if leader.deposed.is_some_and(|(deposed, _)| deposed <= begun) {
                leader.fleet.leases().handle_unconfirmed();
            } else {
                for Grant { host, session, sent } in leader.fleet.leases().handle_confirmed(state) {
                    let to = (1..=HOSTS).position(|n| fixture::host(n) == host).unwrap();
                    let life = session.try_into().unwrap();
                    let mail = Mail::Lease { to, life, sent: sent.into() };
                    self.machines[to].send(now, &mut self.dice, &mut self.mail, mail);
                }
            }
        }
        let leader = &mut self.leaders[at];
        if leader.confirming.is_none() && leader.fleet.leases().poll_confirmation() {
            leader.confirming = Some((now, now + self.dice.span(100, 1_000)));
        }
    }

    /// Sends hosts what they should have; again after a while, as after a new session.
    fn tell(&mut self, at: usize, state: &State) {
        for to in 0..self.machines.len() {
            let set = state.desired_set(host(to as u128 + 1)).unwrap();
            let told = (self.machines[to].session(), set.generation);
            if self.leaders[at].told.get(&to) != Some(&told) {
                let mail = Mail::Desired { to, life: self.machines[to].life, set };
                if self.machines[to].send(self.now, &mut self.dice, &mut self.mail, mail) {
                    self.leaders[at].told.insert(to, told);
                }
            }
        }
    }
}
