//! A simulated host: the agent's real reconciler, its journal and an in-memory hypervisor.
//!
//! An agent restart preserves the journal, the domains and unfinished hypervisor calls. It also
//! preserves the fencer, the watchdog that kills VMs when the host's lease runs out.

mod fencer;
mod hypervisor;
mod migration;
mod reporter;

use std::collections::BTreeSet;
use std::time::Duration;

use novacron_agent_core::site::{HeldLease, SiteOptions};
use novacron_agent_core::{
    HostAction, HostReconciler, JournalState, JournalUpdate, TaskOutcome, VmTask,
};
use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::HostCommand;
use novacron_protocol::host::{HostCapacity, HostInventory};
use novacron_protocol::migration::MigrationRole;
use novacron_protocol::site::register::VoterId;
use novacron_protocol::storage::trash::TrashListing;
use novacron_protocol::vm::TargetState;
use novacron_protocol::wire::agent::{FromAgent, ToAgent};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::wire::site::{FailoverDisks, SiteMessage};
use novacron_protocol::{ByteCount, Generation, HostId, MemberId, Timestamp, VcpuCount, VmId};

use self::fencer::Fencer;
pub use self::hypervisor::Hypervisor;
pub use self::migration::MigrationWork;
use self::reporter::Reporter;
use crate::bootstrap;
use crate::env::rng::SimRng;

#[derive(Debug)]
pub struct Machine {
    pub id: HostId,
    inventory: HostInventory,
    journal: JournalState,
    pub hypervisor: Hypervisor,
    /// The VMs of which this host has a complete replica.
    pub replicas: BTreeSet<VmId>,
    fencer: Fencer,
    /// VMs whose start ended after the deadline of the lease.
    late_starts: BTreeSet<VmId>,
    rng: SimRng,
    /// Number of times that the agent has started.
    pub incarnation: u32,
    pub turns: u64,
    /// The agent's start count (`incarnation`) when the host last lost power. Used to discard
    /// asynchronous work that began before the power cut.
    power_cut_in: u32,
    /// Whether the simulated host has lost power permanently.
    is_lost: bool,
    agent: Option<Agent>,
}

#[derive(Debug)]
struct Agent {
    core: HostReconciler,
    reporter: Reporter,
    /// The state update that the agent is currently writing to its on-disk journal.
    writing: Option<JournalUpdate>,
}

/// Asynchronous work started by an agent.
#[derive(Debug)]
pub enum AgentWork {
    Persist,
    Poll,
    Task {
        vm: VmId,
        task: VmTask,
    },
    Migrate(MigrationWork),
    /// A message from another host of the site is on its way.
    Receive(HostId, SiteMessage),
    /// A guest powers off in response to an ACPI shutdown request.
    PowerOff {
        vm: VmId,
        boot: u64,
    },
}

/// The output of one iteration of an agent's event loop.
#[derive(Debug, Default)]
pub struct AgentTurn {
    /// Asynchronous tasks that the agent started in this iteration, as (simulated duration, task).
    pub started: Vec<(Duration, AgentWork)>,
    /// Outgoing messages, each with the index of the receiving member.
    pub messages: Vec<(usize, FromAgent)>,
    /// Messages to other hosts of the site.
    pub to_peers: Vec<(HostId, SiteMessage)>,
    /// Time of the agent's next timer.
    pub next: Duration,
}

impl Machine {
    pub fn new(id: HostId, node: usize, has_shared_pool: bool, mut rng: SimRng) -> Self {
        // Give the simulated hosts few CPUs and little memory, so that a VM sometimes fits on no
        // host.
        let capacity = HostCapacity {
            cpus: VcpuCount(4 + 2 * rng.below(6) as u32),
            memory: ByteCount::gib(4 + rng.below(12)),
            disk: ByteCount::tib(1),
        };
        let mut inventory = HostInventory::new(bootstrap::host_name(node), capacity);
        // CPUs are overcommitted, so that a host can be overloaded.
        inventory.cpu.threads = capacity.cpus.0 / 2;
        inventory.pool_reports.extend(has_shared_pool.then(bootstrap::pool_report));
        inventory.address = Some(([10, 0, 1, node as u8], 1).into());
        Self {
            id,
            inventory,
            journal: JournalState::default(),
            hypervisor: Hypervisor::default(),
            replicas: BTreeSet::new(),
            fencer: Fencer::default(),
            late_starts: BTreeSet::new(),
            rng,
            incarnation: 0,
            turns: 0,
            power_cut_in: 0,
            is_lost: false,
            agent: None,
        }
    }

    /// Gives the host a local pool with plenty of space.
    pub fn add_pool(&mut self, name: novacron_protocol::Name) {
        let capacity =
            novacron_protocol::host::PoolCapacity { file_system: 1, disk: ByteCount::tib(1) };
        self.inventory.pools.insert(name, capacity);
    }

    pub fn runs(&self) -> bool {
        self.agent.is_some()
    }

    /// Whether the agent can be started: it is not running, and its host has not failed
    /// permanently.
    pub fn can_start(&self) -> bool {
        self.agent.is_none() && !self.is_lost
    }

    /// Starts the agent when the host's wall clock reads `at`.
    pub fn start(&mut self, now: Duration, at: Timestamp) {
        self.incarnation += 1;
        let options = SiteOptions {
            inherited: self.fencer.held,
            ..SiteOptions::new(self.id, self.rng.next_u64(), at)
        };
        let mut core = HostReconciler::new(now, self.journal.clone(), options);
        core.await_desired_set(now);
        self.fencer.update(&core);
        self.agent = Some(Agent { core, reporter: Reporter::default(), writing: None });
    }

    /// Kills the agent and leaves its VMs running. A journal write in progress may or may not
    /// persist.
    pub fn stop(&mut self) {
        let writing = self.agent.take().and_then(|agent| agent.writing);
        if let Some(change) = writing.filter(|_| self.rng.chance(500)) {
            self.journal.apply(&change);
        }
    }

    /// Cuts the power, which stops the agent and all VMs.
    pub fn cut_power(&mut self) {
        self.stop();
        self.power_cut_in = self.incarnation;
        self.hypervisor.power_off_all();
        self.fencer.held = HeldLease::default();
    }

    /// Cuts the power, and erases the journal and all domains.
    pub fn erase(&mut self) {
        self.cut_power();
        (self.journal, self.hypervisor, self.fencer) = Default::default();
    }

    /// The reconciler, while the agent runs.
    pub fn core(&self) -> Option<&HostReconciler> {
        self.agent.as_ref().map(|agent| &agent.core)
    }

    /// The reconciler and the hypervisor, while the agent runs.
    pub fn parts(&mut self) -> Option<(&mut HostReconciler, &Hypervisor)> {
        Some((&mut self.agent.as_mut()?.core, &self.hypervisor))
    }

    /// Returns the commands with which a restored control plane learns what this host has.
    pub fn resync_commands(&self) -> Vec<Command> {
        let Some((set, states)) = self.core().and_then(|core| core.resync_state()) else {
            return Vec::new();
        };
        let (host, generation, vms) =
            (self.id, set.generation, set.vms.iter().map(|vm| vm.id).collect());
        vec![
            HostCommand::ResyncVms { host, held: set.vms.iter().cloned().zip(states).collect() }
                .into(),
            HostCommand::resync_replicas(host, &set.replicas).into(),
            HostCommand::FinishResync { host, generation, vms }.into(),
        ]
    }

    /// Updates the inventory, which the agent then sends again.
    pub fn set_trash(&mut self, listing: TrashListing) {
        self.inventory.trash = vec![listing];
        self.agent.iter_mut().for_each(|agent| agent.reporter.send_again());
    }

    /// Whether the host's voters could revoke its lease if it were lost now.
    pub fn is_revocable(&self) -> bool {
        let own = self.journal.site.registers.get(&self.id);
        own.is_some_and(|own| {
            own.pending().into_iter().chain([&own.record]).all(|it| it.voters.len() > 1)
        })
    }

    /// Cuts the power permanently.
    pub fn lose(&mut self) {
        self.cut_power();
        self.is_lost = true;
    }

    /// Kills the running VMs whose lease has expired or is about to. Returns whether any VM was
    /// killed.
    pub fn fence(&mut self, now: Duration) -> bool {
        let overdue = self.fencer.overdue(now).filter(|vm| self.hypervisor.is_on(*vm));
        let overdue: Vec<VmId> = overdue.collect();
        for vm in &overdue {
            self.power_off(now, *vm, self.hypervisor.boot(*vm));
        }
        !overdue.is_empty()
    }

    /// Returns each VM on this host that needs a lease, with the lease's expiry time.
    pub fn leases(&self) -> impl Iterator<Item = (VmId, Duration)> {
        // An agent never creates the domain of a VM that has migrated to its host.
        let is_lost = |vm: VmId| {
            let is_received =
                |it: &DesiredVm| it.id == vm && it.migration_role == MigrationRole::Received;
            self.hypervisor.state(vm).is_none() && self.journal.desired.vms.iter().any(is_received)
        };
        self.fencer.leases().filter(move |(vm, _)| !is_lost(*vm))
    }

    /// Returns whether the host may stop `vm` without a client request. This is allowed if the
    /// host's lease to run the VM is about to expire, or if the VM has failed over to another host.
    /// The lease is no reason to stop a running VM with shared disks.
    pub fn may_halt(&self, now: Duration, vm: VmId) -> bool {
        // A cold migration ends by powering off a domain whose guest has not run.
        if self.hypervisor.is_cold_arrival(vm) {
            return true;
        }
        if self.hypervisor.epoch(vm).is_none() {
            return self.fencer.may_halt(now, vm);
        }
        let desired = self.core().and_then(|core| core.vm(vm));
        self.late_starts.contains(&vm)
            || desired.is_some_and(|(it, _)| it.target == TargetState::Absent)
    }

    /// Returns the version of the agent's desired state, or `None` if the agent is stopped.
    pub fn generation(&self) -> Option<Generation> {
        self.agent.as_ref().map(|agent| agent.core.generation())
    }

    /// Delivers a message from a member.
    pub fn receive(&mut self, now: Duration, message: ToAgent) {
        let Some(agent) = &mut self.agent else { return };
        match message {
            ToAgent::Leadership { term, leader } => agent.reporter.receive_leadership(term, leader),
            // Ignore errors: the host's desired states may arrive out of order, and the agent
            // correctly rejects the outdated ones.
            ToAgent::Desired(set) => drop(
                agent
                    .core
                    .handle_desired(now, set.decode().expect("the leader encoded a valid set")),
            ),
            ToAgent::Acknowledged { sent, stored } => {
                agent.core.handle_acknowledged(now, sent.into(), stored);
            }
            ToAgent::Vote { installation, register } => {
                agent.core.handle_site_message(
                    now,
                    VoterId::Witness,
                    SiteMessage::Vote { installation, register },
                );
            }
            ToAgent::Release { host, generation } => agent.core.handle_release(host, generation),
            ToAgent::Members(_)
            | ToAgent::Traces(_)
            | ToAgent::LinkGrant(_)
            | ToAgent::TransferOrders(_)
            | ToAgent::Reconnect(_) => {}
        }
    }

    pub fn handle_connected(&mut self, now: Duration) {
        if let Some(agent) = &mut self.agent {
            agent.core.handle_member_connected(now);
        }
    }

    /// Runs one iteration of the agent's event loop. The `session` callback maps a member to the id
    /// of the agent's session with that member.
    pub fn turn(&mut self, now: Duration, session: impl Fn(MemberId) -> Option<u64>) -> AgentTurn {
        self.turns += 1;
        let mut turn = AgentTurn { next: Duration::MAX, ..AgentTurn::default() };
        let Some(agent) = &mut self.agent else { return turn };
        if agent.core.poll_timeout().is_some_and(|at| at <= now) {
            agent.core.handle_timeout(now);
        }
        let has_disks = |vm: &&DesiredVm| {
            vm.failover.as_ref().is_some_and(|it| it.disks != FailoverDisks::Replica)
                || self.replicas.contains(&vm.id)
        };
        let stocked =
            agent.core.desired().standby.iter().filter(has_disks).map(|vm| vm.id).collect();
        agent.core.handle_stocked(stocked);
        while let Some(action) = agent.core.poll_action() {
            let (max_ms, work) = match action {
                HostAction::WriteJournal(change) => {
                    self.fencer.update(&agent.core);
                    agent.writing = Some(change);
                    (20, AgentWork::Persist)
                }
                HostAction::Observe => (50, AgentWork::Poll),
                HostAction::Perform { vm, task } => {
                    let max_ms = if matches!(task, VmTask::Prepare(_)) { 3_000 } else { 500 };
                    let migration = MigrationWork::of(&task).map(AgentWork::Migrate);
                    (max_ms, migration.unwrap_or(AgentWork::Task { vm, task }))
                }
                // Cancelling a VM task is best-effort, so the simulator may let the task run to
                // completion.
                HostAction::Abandon { .. } => continue,
            };
            let takes = self.rng.duration(Duration::from_millis(1)..Duration::from_millis(max_ms));
            turn.started.push((takes, work));
        }
        self.fencer.held = agent.core.lease();
        let leader =
            agent.reporter.poll(now, &agent.core, &self.inventory, session, &mut turn.messages);
        while let Some(outgoing) = agent.core.poll_site_message() {
            match (outgoing, leader) {
                ((VoterId::Host(peer), message), _) => turn.to_peers.push((peer, message)),
                ((_, SiteMessage::Propose(it)), Some(leader)) => {
                    turn.messages.push((leader, FromAgent::Propose(it)));
                }
                _ => {}
            }
        }
        let timeout = agent.core.poll_timeout().unwrap_or(Duration::MAX);
        turn.next = timeout.min(agent.reporter.next_heartbeat());
        turn
    }

    /// Completes an asynchronous task of the agent. `started_in` is the agent's start count when
    /// the task began. If the agent has stopped since then, the task may still take effect, but the
    /// agent gets no result.
    pub fn finish(
        &mut self,
        now: Duration,
        started_in: u32,
        work: AgentWork,
        execute: impl FnOnce(&mut Hypervisor, VmId, &VmTask) -> TaskOutcome,
    ) -> Option<(Duration, AgentWork)> {
        if started_in <= self.power_cut_in {
            return None;
        }
        let is_same_process = self.agent.is_some() && self.incarnation == started_in;
        if !is_same_process && matches!(work, AgentWork::Task { .. }) && self.rng.chance(500) {
            return None;
        }
        let mut follows = None;
        let agent = self.agent.as_mut().filter(|_| is_same_process);
        match work {
            AgentWork::Persist => {
                if let Some(agent) = agent
                    && let Some(change) = agent.writing.take()
                {
                    self.journal.apply(&change);
                    agent.core.handle_persisted(now);
                    self.fencer.update(&agent.core);
                }
            }
            AgentWork::Poll => {
                if let Some(agent) = agent {
                    match self.hypervisor.domains() {
                        Some(domains) => agent.core.handle_observed(now, &domains),
                        None => agent.core.handle_observe_failed(now),
                    }
                }
            }
            AgentWork::Task { vm, task } => {
                let outcome = execute(&mut self.hypervisor, vm, &task);
                if task == VmTask::Start && now >= self.fencer.held.lease.stop_at() {
                    self.late_starts.insert(vm);
                }
                // QEMU takes longer to start a guest than the fencer to find its process.
                if task == VmTask::Start && self.fencer.overdue(now).any(|it| it == vm) {
                    self.hypervisor.power_off(vm, self.hypervisor.boot(vm));
                }
                if matches!(task, VmTask::Shutdown) && outcome == TaskOutcome::Done {
                    // Some guests ignore the ACPI shutdown request.
                    let reacts = self.rng.chance(850);
                    let after = self.rng.duration(Duration::from_millis(300)..POWER_OFF_MAX);
                    let boot = self.hypervisor.boot(vm);
                    follows = reacts.then_some((after, AgentWork::PowerOff { vm, boot }));
                }
                if let Some(agent) = agent {
                    agent.core.handle_task_done(now, vm, outcome);
                }
            }
            AgentWork::Receive(from, message) => {
                if let Some(agent) = agent {
                    agent.core.handle_site_message(now, VoterId::Host(from), message);
                }
            }
            // The agent that started the migration has stopped, which aborts the transfer.
            AgentWork::Migrate(_) => {}
            AgentWork::PowerOff { vm, boot } => self.power_off(now, vm, boot),
        }
        follows
    }

    /// Powers a guest off. One time in ten the agent is not notified, to simulate a lost libvirt
    /// event.
    fn power_off(&mut self, now: Duration, vm: VmId, boot: u64) {
        self.hypervisor.power_off(vm, boot);
        if self.rng.chance(900)
            && let Some(agent) = &mut self.agent
        {
            agent.core.handle_domain_event(now, vm);
        }
    }
}

/// Maximum time that a simulated guest takes to shut down. It exceeds the agent's grace period, so
/// some guests are forced off.
const POWER_OFF_MAX: Duration = Duration::from_secs(14);
