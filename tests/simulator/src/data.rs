//! The data scenario: follows every write of a guest through replicas, snapshots, migrations, backups
//! and the trash, while hosts are reinstalled, clocks step and the control plane is restored.
//!
//! The state machine, the controllers, retention and the agent's core are the real ones. Commands
//! are applied without Raft, which the cluster scenario covers. [`files`], [`host`] and [`backups`]
//! stand for the agent's I/O, and [`ledger`] and [`claims`] hold the checks.

mod backups;
mod claims;
mod control;
mod faults;
mod files;
mod host;
mod ledger;
mod operator;
mod repository;
mod sync;

use std::time::Duration;

use novacron_protocol::{HostId, VmId};

use self::claims::Claims;
use self::control::ControlPlane;
use self::host::DataHost;
use self::ledger::{Content, Ledger};
use self::operator::Operator;
use self::repository::Repository;
use crate::case::TestCase;
use crate::checks::Violation;
use crate::env::rng::SimRng;
use crate::machine::{AgentWork, MigrationWork};
use crate::world::RunSummary;
use crate::world::queue::EventQueue;

/// The interval at which guests write, messages arrive and background work advances.
const TICK: Duration = Duration::from_millis(500);
const LAN_DELAY: Duration = Duration::from_millis(1);
/// The longest time after the last fault until all VMs must run and be protected again.
const SETTLING: Duration = Duration::from_secs(1_200);

/// All parts of one test case of the data scenario.
#[derive(Debug)]
pub struct DataWorld {
    case: TestCase,
    rng: SimRng,
    control: ControlPlane,
    hosts: Vec<DataHost>,
    /// The agents' work in flight, each with its host and the agent's start count.
    work: EventQueue<(usize, u32, AgentWork)>,
    repository: Repository,
    operator: Operator,
    ledger: Ledger,
    claims: Claims,
}

impl DataWorld {
    pub fn new(case: TestCase) -> Self {
        let mut rng = SimRng::new(case.seed ^ 0xDA7A);
        Self {
            control: ControlPlane::new(&case),
            hosts: (0..case.hosts).map(|node| DataHost::new(node, rng.fork())).collect(),
            work: EventQueue::default(),
            repository: Repository::default(),
            operator: Operator::new(rng.fork()),
            ledger: Ledger::default(),
            claims: Claims::default(),
            case,
            rng,
        }
    }

    /// Runs the test case until the fleet has settled after its end.
    ///
    /// # Errors
    /// The first invariant violation.
    pub fn run(&mut self) -> Result<RunSummary, Violation> {
        loop {
            self.tick()?;
            if self.now() < self.case.length || !self.now().as_millis().is_multiple_of(10_000) {
                continue;
            }
            match self.check_settled() {
                Ok(()) => return Ok(self.ledger.summary),
                Err(violation) if self.now() >= self.case.length + SETTLING => {
                    return Err(violation);
                }
                Err(_) => {}
            }
        }
    }

    pub fn now(&self) -> Duration {
        self.ledger.now
    }

    /// Returns the events of the cluster, and of the VM that `violation` names.
    pub fn events_behind(&self, violation: &Violation) -> Vec<String> {
        self.ledger.events_like(&violation.detail)
    }

    fn tick(&mut self) -> Result<(), Violation> {
        let next = self.now() + TICK;
        while self.work.next_at() <= next
            && let Some((at, (node, incarnation, work))) = self.work.pop()
        {
            self.ledger.now = at;
            self.finish(node, incarnation, work);
            self.check_takeovers(node)?;
            self.check_erased()?;
        }
        self.ledger.now = next;
        self.ledger.summary.events += 1;
        self.step_faults();
        self.step_control()?;
        self.write_off_migration_sources();
        for node in 0..self.hosts.len() {
            self.step_host(node)?;
        }
        self.check_erased()
    }

    fn finish(&mut self, node: usize, incarnation: u32, work: AgentWork) {
        let (now, DataHost { machine, files, .. }) = (self.ledger.now, &mut self.hosts[node]);
        let follows = match work {
            AgentWork::Migrate(work) if machine.incarnation == incarnation => {
                self.migrate(node, work)
            }
            work => machine.finish(now, incarnation, work, |hypervisor, vm, task| {
                files.execute(hypervisor, vm, task, &mut self.ledger)
            }),
        };
        if let Some((takes, work)) = follows {
            self.work.schedule(now + takes, (node, incarnation, work));
        }
        self.turn_agent(node);
    }

    fn migrate(&mut self, from: usize, work: MigrationWork) -> Option<(Duration, AgentWork)> {
        let (vm, to) = (work.vm, self.node_of(work.target.to));
        let [source, destination] =
            self.hosts.get_disjoint_mut([from, to]).expect("a migration has two hosts");
        let had_migrated = source.machine.hypervisor.has_migrated(vm);
        let has_disk = work.is_asking() || destination.files.content(vm).is_some();
        let is_open = !source.is_cut_off && !destination.is_cut_off && has_disk;
        let follows = source.machine.migrate(
            self.ledger.now,
            work,
            is_open.then_some((&mut destination.machine, self.ledger.now)),
        );
        if source.machine.hypervisor.has_migrated(vm) && !had_migrated {
            source.files.migrate(vm, &mut destination.files, &mut self.ledger);
        }
        self.turn_agent(to);
        follows
    }

    fn turn_agent(&mut self, node: usize) {
        self.report_intact(node);
        let (now, host) = (self.ledger.now, &mut self.hosts[node]);
        let (turn, from, is_cut_off) = (host.turn(now), host.machine.id, host.is_cut_off);
        for (takes, work) in turn.started {
            self.work.schedule(now + takes, (node, host.machine.incarnation, work));
        }
        for (peer, message) in turn.to_peers {
            let to = self.node_of(peer);
            if !is_cut_off && !self.hosts[to].is_cut_off {
                let work =
                    (to, self.hosts[to].machine.incarnation, AgentWork::Receive(from, message));
                self.work.schedule(now + LAN_DELAY, work);
            }
        }
    }

    fn node_of(&self, host: HostId) -> usize {
        self.hosts.iter().position(|it| it.machine.id == host).expect("the host exists")
    }

    /// Returns the content of the disk on the host to which the cluster assigns `vm`.
    fn current_content(&self, vm: VmId) -> Option<Content> {
        self.hosts[self.node_of(self.control.state.vm(vm)?.status.host?)].files.content(vm)
    }

    /// Whether any disk, replica, snapshot, backup or trash entry holds the writes of `content`.
    fn has_copy_of(&self, content: Content) -> bool {
        let mut copies =
            self.hosts.iter().flat_map(|host| host.files.copies()).chain(self.repository.copies());
        copies.any(|copy| self.ledger.includes(copy, content))
    }
}
