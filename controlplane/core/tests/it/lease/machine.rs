//! A hypervisor machine: the real core of an agent, its journal and lease file, a slow libvirt, and a
//! guard that kills when the lease ends.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_agent_core::{Action, Domain, DomainState, Host, Journal, Outcome, Persist, Task};
use novacron_protocol::host::{HostSummary, HypervisorHealth};
use novacron_protocol::lease::{KILL_LEAD, LIFE};
use novacron_protocol::vm::DesiredSet;
use novacron_protocol::wire::agent::Heartbeat;
use novacron_protocol::{Millis, VmId};

use super::{Dice, Drift, Mail, STEP};

pub(crate) struct Machine {
    clock: Drift,
    now: u64,
    booted_at: u64,
    /// Until when it has no power, no network, no agent, an agent that hangs.
    off_until: u64,
    pub(crate) cut_until: u64,
    dead_until: u64,
    pub(crate) frozen_until: u64,
    /// Number of the agent's process: what was sent to an earlier one is lost.
    pub(crate) life: u32,
    cuts: u32,
    host: Option<Host>,
    disk: Journal,
    /// What the lease file says.
    answered: Option<Duration>,
    guarded: BTreeMap<VmId, Option<Duration>>,
    domains: BTreeMap<VmId, DomainState>,
    /// Calls to libvirt, which end whatever becomes of the agent.
    calls: Vec<(u64, u32, VmId, Task)>,
    ended: Vec<(VmId, Outcome)>,
    writing: Option<(u64, Persist)>,
    looking: Option<u64>,
    heard: Vec<Heard>,
    /// The leader that the agent believes in.
    leader: usize,
    next_beat: u64,
    reported: Option<(usize, u32, u64)>,
}

enum Heard {
    Lease(Duration),
    Desired(DesiredSet),
}

impl Machine {
    pub(crate) fn new(dice: &mut Dice) -> Self {
        Self {
            clock: Drift::new(dice),
            now: 0,
            booted_at: 0,
            off_until: 0,
            cut_until: 0,
            dead_until: 0,
            frozen_until: 0,
            life: 0,
            cuts: 0,
            host: None,
            disk: Journal::default(),
            answered: None,
            guarded: BTreeMap::new(),
            domains: BTreeMap::new(),
            calls: Vec::new(),
            ended: Vec::new(),
            writing: None,
            looking: None,
            heard: Vec::new(),
            leader: 0,
            next_beat: 0,
            reported: None,
        }
    }

    pub(crate) fn heal(&mut self) {
        for until in
            [&mut self.off_until, &mut self.cut_until, &mut self.dead_until, &mut self.frozen_until]
        {
            *until = (*until).min(self.now);
        }
    }

    pub(crate) fn runs(&self, vm: VmId) -> bool {
        self.domains.get(&vm) == Some(&DomainState::On)
    }

    /// When the lease that it holds is over, in true time.
    pub(crate) fn lease_ends(&self) -> u64 {
        let ends = self.answered.map_or(Duration::ZERO, |sent| sent + LIFE);
        let left = ends.saturating_sub(self.clock()).as_millis() as u64;
        // By the slowest clock there is.
        self.now + left * 99_550 / 100_000
    }

    pub(crate) fn kill_agent(&mut self, until: u64) {
        self.dead_until = until;
        self.host = None;
        self.life += 1;
        (self.writing, self.looking) = (None, None);
        self.ended.clear();
        self.heard.clear();
    }

    /// Guests die; disks stay.
    pub(crate) fn lose_power(&mut self, until: u64) {
        self.kill_agent(until);
        self.off_until = until;
        self.calls.clear();
        for state in self.domains.values_mut() {
            *state = DomainState::Off;
        }
    }

    /// A new one for each process and each cut of the cable.
    pub(crate) fn session(&self) -> u32 {
        self.life * 10_000 + self.cuts
    }

    /// Sends something to or from here, unless the cable is cut.
    pub(crate) fn send(
        &self,
        now: u64,
        dice: &mut Dice,
        mail: &mut Vec<(u64, Mail)>,
        what: Mail,
    ) -> bool {
        let is_up = now >= self.cut_until && now >= self.off_until && self.host.is_some();
        if is_up {
            mail.push((now + dice.span(100, 5_000), what));
        }
        is_up
    }

    pub(crate) fn hear_lease(&mut self, life: u32, sent: Duration) {
        if life == self.life && self.now >= self.cut_until {
            self.heard.push(Heard::Lease(sent));
        }
    }

    pub(crate) fn hear_desired(&mut self, life: u32, set: DesiredSet) {
        if life == self.life && self.now >= self.cut_until {
            self.heard.push(Heard::Desired(set));
        }
    }

    pub(crate) fn step(
        &mut self,
        at: usize,
        now: u64,
        newest: usize,
        dice: &mut Dice,
        mail: &mut Vec<(u64, Mail)>,
    ) {
        if self.now < self.cut_until && now >= self.cut_until {
            self.cuts += 1;
        }
        self.now = now;
        if now < self.off_until {
            self.booted_at = now;
            // The lease was of another boot.
            self.answered = None;
            self.guarded.values_mut().for_each(|since| *since = None);
            return;
        }
        self.libvirt();
        self.guard(dice);
        if now < self.dead_until || now < self.frozen_until {
            return;
        }
        let clock = self.clock();
        if self.host.is_none() {
            let mut host = Host::new(clock, self.disk.clone());
            if let Some(answered) = self.answered {
                host.handle_lease(clock, answered);
            }
            self.host = Some(host);
            self.reported = None;
        }
        // It hears of a new leader after a while, and of the end of an old one.
        if self.leader != newest && dice.one_in(20) {
            self.leader = newest;
        }
        self.agent(clock);
        self.act(dice);
        self.speak(at, clock, dice, mail);
    }

    fn clock(&self) -> Duration {
        self.clock.after(self.now - self.booted_at)
    }

    /// Ends calls whose time has come.
    fn libvirt(&mut self) {
        let now = self.now;
        let calls = std::mem::take(&mut self.calls);
        let (due, later): (Vec<_>, Vec<_>) = calls.into_iter().partition(|call| call.0 <= now);
        self.calls = later;
        for (_, life, vm, task) in due {
            match task {
                Task::Prepare(_) | Task::Shutdown => {}
                Task::Define(_) => {
                    self.domains.entry(vm).or_insert(DomainState::Off);
                }
                Task::Start => drop(self.domains.insert(vm, DomainState::On)),
                Task::Destroy => drop(self.domains.insert(vm, DomainState::Off)),
                Task::Remove(_) => drop(self.domains.remove(&vm)),
                other => unreachable!("nobody asks for {other:?}"),
            }
            if life == self.life {
                self.ended.push((vm, Outcome::Done));
            }
        }
    }

    /// Looks every 200 ms.
    fn guard(&mut self, dice: &mut Dice) {
        let (clock, answered) = (self.clock(), self.answered);
        if !dice.one_in(200 / STEP) {
            return;
        }
        let is_over = |since: &Option<Duration>| {
            answered.max(*since).is_none_or(|begin| begin + (LIFE - KILL_LEAD) <= clock)
        };
        for (vm, state) in &mut self.domains {
            if self.guarded.get(vm).is_some_and(is_over) && *state == DomainState::On {
                *state = DomainState::Off;
                if let Some(host) = &mut self.host {
                    host.handle_domain_event(Duration::ZERO, *vm);
                }
            }
        }
    }

    /// Feeds the agent's core with all that has happened.
    fn agent(&mut self, clock: Duration) {
        let Some(host) = &mut self.host else { return };
        for heard in self.heard.drain(..) {
            match heard {
                Heard::Lease(sent) => {
                    self.answered = self.answered.max(Some(sent));
                    host.handle_lease(clock, sent);
                }
                Heard::Desired(set) => drop(host.handle_desired(clock, set)),
            }
        }
        for (vm, outcome) in self.ended.drain(..) {
            host.handle_task_done(clock, vm, outcome);
        }
        if let Some((_, change)) = self.writing.take_if(|(at, _)| *at <= self.now) {
            self.disk.apply(&change);
            host.handle_persisted(clock);
            self.guarded = host.guarded().map(|(vm, since)| (vm.id, since)).collect();
        }
        if self.looking.take_if(|at| *at <= self.now).is_some() {
            let domain = |(id, state): (&VmId, &DomainState)| Domain::new(*id, *state);
            let list: Vec<Domain> = self.domains.iter().map(domain).collect();
            host.handle_observed(clock, &list);
        }
        if host.poll_timeout().is_some_and(|at| at <= clock) {
            host.handle_timeout(clock);
        }
    }

    fn act(&mut self, dice: &mut Dice) {
        let Some(host) = &mut self.host else { return };
        while let Some(action) = host.poll_action() {
            match action {
                Action::Persist(change) => {
                    self.writing = Some((self.now + dice.below(200), change));
                }
                Action::Observe => self.looking = Some(self.now + dice.below(300)),
                Action::Abandon { .. } => {}
                Action::Perform { vm, task } => {
                    // A start that takes longer than libvirt ever should could come up after the
                    // lease, for as long as the guard needs to see it.
                    let longest = if task == Task::Start { 3_500 } else { 20_000 };
                    self.calls.push((self.now + dice.span(800, longest), self.life, vm, task));
                }
            }
        }
    }

    fn speak(&mut self, at: usize, clock: Duration, dice: &mut Dice, mail: &mut Vec<(u64, Mail)>) {
        let Some(host) = &self.host else { return };
        let (to, from, life) = (self.leader, at, self.life);
        if self.now >= self.next_beat {
            self.next_beat = self.now + 1_000;
            let heartbeat = Heartbeat {
                sent: Millis::from(clock),
                generation: host.generation(),
                hypervisor: HypervisorHealth::Ready,
                summary: HostSummary::default(),
            };
            self.send(self.now, dice, mail, Mail::Heartbeat { to, from, life, heartbeat });
        }
        let news = (self.leader, self.session(), host.report_version());
        if self.reported != Some(news)
            && let Some(report) = host.report()
            && self.send(self.now, dice, mail, Mail::Report { to, from, report })
        {
            self.reported = Some(news);
        }
    }
}
