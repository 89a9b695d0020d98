//! The site scenario: the hosts of one site keep their leases and fail over, on clocks that drift,
//! through partitions, pauses and power cuts, with a distant control plane as their witness.
//!
//! The state machine, the fleet controller and the agent's core are the real ones. Commands are
//! applied without Raft, which the cluster scenario covers. [`checks`] says when a VM must run.

mod checks;
mod control;
mod faults;
mod power;

use std::collections::VecDeque;
use std::time::Duration;

use novacron_agent_core::{HostReconciler, VmTask};
use novacron_protocol::wire::agent::{FromAgent, ToAgent};
use novacron_protocol::wire::site::SiteMessage;
use novacron_protocol::{Generation, HostId};

use self::checks::Availability;
use self::control::ControlPlane;
use self::power::PowerWatch;
use crate::bootstrap::host_id;
use crate::case::TestCase;
use crate::checks::{HostChecks, Violation};
use crate::env::clock::Clock;
use crate::env::faults::FaultKind;
use crate::env::faults::site::SiteFault;
use crate::env::network::{Network, Node};
use crate::env::rng::SimRng;
use crate::env::trace::TraceLog;
use crate::machine::{AgentWork, Hypervisor, Machine};
use crate::world::RunSummary;
use crate::world::machines::FENCER_INTERVAL;
use crate::world::queue::EventQueue;

/// All parts of one test case of the site scenario.
#[derive(Debug)]
pub struct SiteWorld {
    case: TestCase,
    now: Duration,
    rng: SimRng,
    queue: EventQueue<Event>,
    lan: Network,
    /// The one-way delay to the control plane.
    uplink_delay: Duration,
    hosts: Vec<SiteHost>,
    control: ControlPlane,
    active: Vec<FaultKind>,
    checks: HostChecks,
    availability: Availability,
    summary: RunSummary,
    trace_log: TraceLog,
}

#[derive(Debug)]
struct SiteHost {
    machine: Machine,
    clock: Clock,
    /// The time of the earliest [`Event::Timer`] in the queue.
    timer_at: Duration,
    session: Option<Session>,
    /// Whether the host was reinstalled, and has not joined again.
    must_rejoin: bool,
    /// When an agent that is stopping in order exits at the latest.
    exits_at: Option<Duration>,
    power: PowerWatch,
}

/// The connection between an agent and the leader. Each message has its time of arrival.
#[derive(Debug, Default)]
struct Session {
    number: u64,
    up: VecDeque<(Duration, FromAgent)>,
    down: VecDeque<(Duration, ToAgent)>,
    sent_set: Generation,
}

#[derive(Debug)]
enum Event {
    /// The fencers, the uplink and the control plane do their periodic work.
    Tick,
    Timer(usize),
    /// Work of a host completes. The number is the start count of the agent that it is for.
    Done(usize, u32, AgentWork),
    FaultBegins(usize),
    FaultEnds(usize),
}

impl SiteWorld {
    pub fn new(case: TestCase, trace_log: TraceLog) -> Self {
        let (mut rng, mut queue) = (SimRng::new(case.seed ^ 0x517E), EventQueue::default());
        let host = |node| {
            // Two clocks differ by up to the 1 % that leases tolerate.
            let mut clock = Clock::new();
            clock.set_rate(Duration::ZERO, [996, 1_000, 1_005][rng.index(3)]);
            clock.set_wall([0, 0, -86_400_000, 3_600_000][rng.index(4)]);
            let machine = Machine::new(host_id(0, node), node, false, rng.fork());
            SiteHost {
                machine,
                clock,
                timer_at: Duration::MAX,
                session: None,
                must_rejoin: false,
                exits_at: None,
                power: PowerWatch::default(),
            }
        };
        let hosts = (0..case.hosts).map(host).collect();
        queue.schedule(Duration::ZERO, Event::Tick);
        for (index, fault) in case.faults.iter().enumerate() {
            queue.schedule(fault.at, Event::FaultBegins(index));
            queue.schedule(fault.until, Event::FaultEnds(index));
        }
        Self {
            control: ControlPlane::new(&case),
            case,
            now: Duration::ZERO,
            queue,
            lan: Network::new(rng.fork()),
            uplink_delay: Duration::from_millis([1, 20, 150][rng.index(3)]),
            rng,
            hosts,
            active: Vec::new(),
            checks: HostChecks::default(),
            availability: Availability::default(),
            summary: RunSummary::default(),
            trace_log,
        }
    }

    /// Runs the test case until the site has settled after its end.
    ///
    /// # Errors
    /// The first invariant violation.
    pub fn run(&mut self) -> Result<RunSummary, Violation> {
        /// Time after the end of the case for the operations that the last faults have delayed.
        const SETTLING: Duration = Duration::from_secs(60);
        while let Some((at, event)) = self.queue.pop() {
            self.now = at;
            self.summary.events += 1;
            self.summary.trace = self.summary.trace.rotate_left(1) ^ at.as_nanos() as u64;
            match event {
                Event::Tick if at >= self.case.length => match self.check_settled() {
                    Ok(()) => break,
                    Err(violation) if at >= self.case.length + SETTLING => return Err(violation),
                    Err(_) => self.tick()?,
                },
                Event::Tick => self.tick()?,
                Event::Timer(node) if self.hosts[node].timer_at == at => {
                    self.hosts[node].timer_at = Duration::MAX;
                    self.turn(node)?;
                }
                Event::Timer(_) => {}
                Event::Done(node, incarnation, work) => self.finish(node, incarnation, work)?,
                Event::FaultBegins(index) => self.begin_fault(index)?,
                Event::FaultEnds(index) => self.end_fault(index)?,
            }
        }
        Ok(self.summary)
    }

    pub fn now(&self) -> Duration {
        self.now
    }

    /// Returns the last events, and what each agent now has of each VM.
    pub fn into_trace_log(self) -> Vec<String> {
        let mut lines = self.trace_log.into_lines();
        for (node, core) in
            (1..).zip(&self.hosts).filter_map(|(node, it)| Some((node, it.machine.core()?)))
        {
            lines.push(format!("h{node} has set {}, {:?}", core.generation(), core.lease()));
            lines.extend(core.vms().map(|(vm, phase)| {
                format!(
                    "  {}@{} is {phase:?}, and should be {}; {:?}",
                    vm.name, vm.epoch, vm.target, vm.migration_role
                )
            }));
        }
        lines
    }

    fn tick(&mut self) -> Result<(), Violation> {
        self.queue.schedule(self.now + FENCER_INTERVAL, Event::Tick);
        for node in 0..self.hosts.len() {
            let SiteHost { machine, clock, .. } = &mut self.hosts[node];
            if machine.fence(clock.read(self.now)) {
                self.trace_log.record(self.now, || format!("h{}: the fencer kills VMs", node + 1));
                self.turn(node)?;
            }
            self.start_or_stop_agent(node)?;
            self.step_power(node)?;
        }
        self.step_control()?;
        self.check_availability()
    }

    fn finish(&mut self, node: usize, incarnation: u32, work: AgentWork) -> Result<(), Violation> {
        let machine = &self.hosts[node].machine;
        let waits_for_agent = match work {
            AgentWork::PowerOff { .. } => false,
            // The task of a process that has exited is lost, or in the hands of the hypervisor.
            AgentWork::Task { .. } => machine.runs() && machine.incarnation == incarnation,
            _ => true,
        };
        if self.is_hanging(node) && waits_for_agent {
            // The socket's buffer keeps a few messages.
            if !matches!(work, AgentWork::Receive(..)) || self.rng.chance(950) {
                self.queue
                    .schedule(self.now + FENCER_INTERVAL, Event::Done(node, incarnation, work));
            }
            return Ok(());
        }
        match &work {
            AgentWork::Task { vm, task } => {
                self.trace_log
                    .record(self.now, || format!("h{}: {} {vm}", node + 1, task.as_str()));
            }
            AgentWork::Receive(from, SiteMessage::Decided(record))
                if self.node_of(*from) == (node + 1) % self.hosts.len() =>
            {
                self.trace_log.record(self.now, || {
                    format!("h{}: learns {}", node + 1, checks::describe(record))
                });
            }
            _ => {}
        }
        let now = self.hosts[node].clock.read(self.now);
        let follows = match work {
            AgentWork::Migrate(work) if self.hosts[node].machine.incarnation == incarnation => {
                let to = self.node_of(work.target.to);
                let is_open =
                    self.is_open(node, to) && self.is_open(to, node) && !self.is_hanging(to);
                let [source, destination] =
                    self.hosts.get_disjoint_mut([node, to]).expect("a migration has two hosts");
                let destination =
                    is_open.then(|| (&mut destination.machine, destination.clock.read(self.now)));
                let follows = source.machine.migrate(now, work, destination);
                self.observe(node)?;
                self.turn(to)?;
                follows
            }
            work => self.hosts[node].machine.finish(now, incarnation, work, Hypervisor::execute),
        };
        if let Some((takes, work)) = follows {
            self.queue.schedule(self.now + takes, Event::Done(node, incarnation, work));
        }
        self.turn(node)
    }

    /// Runs the event loop of an agent once.
    fn turn(&mut self, node: usize) -> Result<(), Violation> {
        if self.is_hanging(node) {
            return self.observe(node);
        }
        let slowness = self.active.iter().filter_map(|fault| match *fault {
            FaultKind::Site(SiteFault::SlowHost { host, ms }) if host == node => Some(ms),
            _ => None,
        });
        let (slowness, arrival) = (slowness.max().unwrap_or(0), self.uplink_arrival());
        let SiteHost { machine, clock, timer_at, session, .. } = &mut self.hosts[node];
        let (now, from, incarnation) = (clock.read(self.now), machine.id, machine.incarnation);
        let turn = machine.turn(now, |_| Some(session.as_ref()?.number));
        let due = (turn.next < Duration::MAX).then(|| clock.when(turn.next).max(self.now));
        if let Some(due) = due.filter(|due| due < timer_at) {
            *timer_at = due;
            self.queue.schedule(due, Event::Timer(node));
        }
        if let Some(session) = session {
            session.up.extend(turn.messages.into_iter().map(|(_, message)| (arrival, message)));
        }
        for (takes, work) in turn.started {
            if let AgentWork::Task { vm, task: VmTask::Shutdown | VmTask::Destroy } = &work
                && !machine.may_halt(now, *vm)
                && !machine.core().is_some_and(HostReconciler::is_shutting_down)
            {
                self.checks.observe_halt(node, *vm)?;
            }
            let takes = takes + Duration::from_millis(self.rng.below(slowness + 1));
            self.queue.schedule(self.now + takes, Event::Done(node, incarnation, work));
        }
        for (peer, message) in turn.to_peers {
            let to = self.node_of(peer);
            let delays = self.lan.send(Node::Machine(node), Node::Machine(to));
            for delay in delays.into_iter().flatten() {
                if self.is_open(node, to) {
                    let work = AgentWork::Receive(from, message.clone());
                    self.queue.schedule(
                        self.now + delay,
                        Event::Done(to, self.hosts[to].machine.incarnation, work),
                    );
                }
            }
        }
        self.observe(node)
    }

    /// Checks that no other host runs a VM of this one, or holds a lease for it.
    fn observe(&mut self, node: usize) -> Result<(), Violation> {
        let SiteHost { machine, clock, .. } = &self.hosts[node];
        self.checks.observe_running(node, machine.hypervisor.running())?;
        let in_true_time =
            |(vm, end)| (vm, if end == Duration::MAX { end } else { clock.when(end) });
        self.checks.observe_leases(node, self.now, machine.leases().map(in_true_time))
    }

    fn uplink_arrival(&mut self) -> Duration {
        self.now + self.uplink_delay + self.lan.delay()
    }

    fn node_of(&self, host: HostId) -> usize {
        self.hosts.iter().position(|it| it.machine.id == host).expect("the host exists")
    }
}
