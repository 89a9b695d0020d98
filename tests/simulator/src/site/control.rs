//! The control plane of the site scenario: the state machine, its leader, and an admin.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use novacron_controlplane_core::command::{
    ClusterCommand, HostCommand, NewVm, StartPolicy, VmAction, VmCommand,
};
use novacron_controlplane_core::constraints::missing_disks;
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::controllers::site::ReleaseRequest;
use novacron_controlplane_core::resources::event::{EventKind, EventScope};
use novacron_controlplane_core::scheduler::proposal;
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Command, Envelope, State};
use novacron_protocol::site::{FailoverTimers, SiteSpec};
use novacron_protocol::version::SUPPORTED;
use novacron_protocol::vm::{HaPolicy, StopMode, TargetState, VmSpec};
use novacron_protocol::wire::agent::{FromAgent, ToAgent};
use novacron_protocol::wire::signed::SignedDesiredSet;
use novacron_protocol::{
    ByteCount, MemberId, Millis, ObjectId, OperationId, Term, VcpuCount, VmId,
};
use uuid::Uuid;

use super::{Session, SiteWorld, power};
use crate::case::TestCase;
use crate::checks::Violation;
use crate::env::clock::Clock;
use crate::env::faults::FaultKind;
use crate::env::faults::site::{SiteFault, VMS};
use crate::{bootstrap, witness};

const UNREACHABLE_AFTER: Duration = Duration::from_secs(10);
/// The time by which all hosts have reported, and the VMs are created.
const CREATE_AT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct ControlPlane {
    pub(super) state: State,
    /// `None` during an outage.
    leader: Option<Leader>,
    /// The backups that faults will restore, by the index of the fault.
    pub(super) backups: BTreeMap<usize, State>,
}

#[derive(Debug)]
struct Leader {
    fleet: FleetController,
    /// The commands that wait for their commit.
    proposed: VecDeque<Command>,
}

pub(super) fn vm_id(index: usize) -> VmId {
    VmId::from_uuid(Uuid::from_u128(index as u128 + 1))
}

impl ControlPlane {
    pub(super) fn new(case: &TestCase) -> Self {
        let mut state = bootstrap::first_state(&TestCase { members: 1, ..case.clone() });
        // A shorter wait for booting hosts fits more failovers into a run.
        let failover =
            FailoverTimers { startup_grace: Millis(10_000), ..FailoverTimers::default() };
        let (id, name) =
            (ObjectId::from_uuid(Uuid::from_u128(1)), "a".parse().expect("the name is valid"));
        let ups = case.has_bmcs_and_ups().then(power::ups);
        let site = Manifest::new(id, name, SiteSpec { failover, ups, ..SiteSpec::default() });
        let mut commands: Vec<Command> =
            vec![ClusterCommand::Upgrade { to: SUPPORTED.newest }.into(), Command::create(site)];
        if case.has_bmcs_and_ups() {
            commands.extend((0..case.hosts).map(power::set_bmc));
        }
        for command in commands {
            let envelope = Envelope::system(Clock::new().timestamp(Duration::ZERO), command);
            state.apply(state.applied().next(), &envelope).expect("bootstrap commands are valid");
        }
        Self { state, leader: None, backups: BTreeMap::new() }
    }
}

impl SiteWorld {
    /// Applies `command`, and returns whether the state machine has accepted it.
    pub(super) fn apply(&mut self, command: impl Into<Command>) -> bool {
        let (state, at) = (&mut self.control.state, Clock::new().timestamp(self.now));
        let (envelope, before) =
            (proposal::with_hosts(state, Envelope::system(at, command.into())), state.applied());
        let is_accepted = state.apply(before.next(), &envelope).is_ok();
        self.summary.entries += 1;
        for event in state.events().after(EventScope::Everything, before).into_iter().flatten() {
            self.summary.failovers += u64::from(event.kind == EventKind::VmFailedOver);
            self.summary.migrations += u64::from(event.kind == EventKind::VmMigrated);
            self.trace_log.record(self.now, || event.message.clone());
        }
        is_accepted
    }

    /// Ends the leader's term and its sessions. Some of its proposals still commit.
    pub(super) fn stop_leader(&mut self) {
        let proposed = self.control.leader.take().map(|it| it.proposed).unwrap_or_default();
        let kept = self.rng.index(proposed.len() + 1);
        proposed.into_iter().take(kept).for_each(|command| _ = self.apply(command));
        self.hosts.iter_mut().for_each(|host| host.session = None);
    }

    pub(super) fn step_control(&mut self) -> Result<(), Violation> {
        if self.active.iter().any(|it| matches!(it, FaultKind::Blackout(_))) {
            return Ok(());
        }
        let elect = || Leader {
            fleet: FleetController::new(self.now, UNREACHABLE_AFTER),
            proposed: VecDeque::new(),
        };
        let mut leader = self.control.leader.take().unwrap_or_else(elect);
        for node in 0..self.hosts.len() {
            self.serve(node, &mut leader.fleet)?;
        }
        if self.rng.chance(100) {
            self.administer();
        }
        // Votes and an admin's requests come between a decision and its commit.
        if self.rng.chance(500) {
            leader.proposed.drain(..).for_each(|command| _ = self.apply(command));
            let at = Clock::new().timestamp(self.now);
            leader.proposed.extend(leader.fleet.reconcile(self.now, at, &self.control.state));
            for ReleaseRequest { voter, host, generation } in leader.fleet.take_release_requests() {
                self.send_down(self.node_of(voter), Some(ToAgent::Release { host, generation }));
            }
        }
        self.control.leader = Some(leader);
        Ok(())
    }

    fn send_down(&mut self, node: usize, message: Option<ToAgent>) {
        let arrival = self.uplink_arrival();
        if let Some((session, message)) = self.hosts[node].session.as_mut().zip(message) {
            session.down.push_back((arrival, message));
        }
    }

    /// Exchanges messages with one host.
    fn serve(&mut self, node: usize, fleet: &mut FleetController) -> Result<(), Violation> {
        let (now, host) = (self.now, self.hosts[node].machine.id);
        if !self.has_uplink(node) || !self.hosts[node].machine.runs() {
            // A session outlasts a short outage, and then delivers its old messages.
            self.hosts[node].session.take_if(|_| self.rng.chance(20));
            return Ok(());
        }
        if self.hosts[node].session.is_none() {
            return self.connect(node);
        }
        while let Some(message) =
            self.hosts[node].session.as_mut().and_then(|it| arrived(&mut it.up, now))
        {
            match message {
                FromAgent::Heartbeat(beat) => {
                    fleet.handle_heartbeat(now, host);
                    self.send_down(
                        node,
                        witness::acknowledgement(&self.control.state, host, &beat),
                    );
                }
                FromAgent::Inventory(inventory) => fleet.handle_inventory(now, host, *inventory),
                FromAgent::Report(report) => fleet.handle_report(now, host, report),
                FromAgent::Propose(proposal) => {
                    let holder = proposal.record.host;
                    if self.apply(witness::vote(host, proposal)) {
                        self.send_down(node, witness::answer(&self.control.state, holder));
                    }
                }
                _ => {}
            }
        }
        let status = &self.control.state.host(host).expect("no host is removed").status;
        let (generation, needs_resync) = (status.generation, status.needs_resync);
        if let Some(session) =
            self.hosts[node].session.as_mut().filter(|it| it.sent_set != generation)
            && let Some(set) = self.control.state.desired_set(host)
        {
            session.sent_set = generation;
            self.send_down(node, Some(ToAgent::Desired(SignedDesiredSet::unsigned(&set))));
        }
        if self.is_hanging(node) {
            return Ok(());
        }
        if needs_resync {
            self.hosts[node]
                .machine
                .resync_commands()
                .into_iter()
                .for_each(|command| _ = self.apply(command));
        }
        while let Some(message) =
            self.hosts[node].session.as_mut().and_then(|it| arrived(&mut it.down, now))
        {
            let now = self.hosts[node].clock.read(now);
            self.hosts[node].machine.receive(now, message);
            self.turn(node)?;
        }
        Ok(())
    }

    fn connect(&mut self, node: usize) -> Result<(), Violation> {
        if self.is_hanging(node) || !self.rng.chance(100) {
            return Ok(());
        }
        let host = &mut self.hosts[node];
        host.session = Some(Session { number: self.rng.next_u64(), ..Session::default() });
        host.machine.handle_connected(host.clock.read(self.now));
        if std::mem::take(&mut host.must_rejoin) {
            bootstrap::rejoin(node, self.rng.uuid())
                .into_iter()
                .for_each(|command| _ = self.apply(command));
        }
        self.send_down(
            node,
            Some(ToAgent::Leadership { term: Term(1), leader: Some(MemberId(1)) }),
        );
        Ok(())
    }

    /// Makes the requests that bring the state in line with the active faults.
    fn administer(&mut self) {
        let (state, active) = (self.control.state.clone(), self.active.clone());
        let wants = |fault| active.contains(&FaultKind::Site(fault));
        if state.recovery_mode().is_some() {
            self.apply(ClusterCommand::AcceptRestore { force: self.case.forces_restores() });
            return;
        }
        match (wants(SiteFault::Disarmed), state.disarmed()) {
            (true, None) => _ = self.apply(ClusterCommand::Disarm { reason: "work".to_owned() }),
            (false, Some(_)) => _ = self.apply(ClusterCommand::Arm),
            _ => {}
        }
        for known in state.hosts() {
            let host = known.meta.id;
            match (wants(SiteFault::Cordoned { host: self.node_of(host) }), &known.spec.cordon) {
                (true, None) => {
                    _ = self.apply(HostCommand::Cordon { host, reason: "work".to_owned() });
                }
                (false, Some(_)) => _ = self.apply(HostCommand::Uncordon { host }),
                _ => {}
            }
        }
        for index in (0..VMS).filter(|_| self.now >= CREATE_AT).collect::<Vec<_>>() {
            let (vm, operation, expected) =
                (vm_id(index), OperationId::from_uuid(self.rng.uuid()), None);
            let set = |action| VmCommand::SetTarget { vm, action, operation, expected };
            let Some(known) = state.vm(vm) else {
                // A host that has yet to report may have the VM, and an id is never used twice.
                let mut cores = self.hosts.iter().filter_map(|host| host.machine.core());
                let is_taken_over =
                    cores.any(|core| core.unconfirmed_takeovers().any(|it| it == vm));
                if !is_taken_over && !state.hosts().any(|host| host.status.needs_resync) {
                    self.apply(VmCommand::Create(new_vm(index, operation)));
                }
                continue;
            };
            let recovery =
                missing_disks::survey(&state, known).and_then(|it| Some(it.options.first()?.from));
            let command =
                match (wants(SiteFault::VmStopped { vm: index }), known.status.target, recovery) {
                    (.., Some(from)) => {
                        VmCommand::Recover { vm, from, operation: Some(operation), expected }
                    }
                    (true, TargetState::Running, _) => set(VmAction::Stop(StopMode::Force)),
                    (false, TargetState::Stopped, _) => set(VmAction::Start),
                    _ if wants(SiteFault::VmMigrates { vm: index }) => VmCommand::Migrate {
                        vm,
                        to: None,
                        auto_converge: false,
                        operation,
                        expected,
                    },
                    _ => continue,
                };
            if self.apply(command) {
                self.checks.allow_halt(vm);
                self.summary.requests += 1;
            }
        }
    }
}

fn arrived<T>(messages: &mut VecDeque<(Duration, T)>, now: Duration) -> Option<T> {
    messages.front().filter(|(at, _)| *at <= now)?;
    messages.pop_front().map(|(_, message)| message)
}

fn new_vm(index: usize, operation: OperationId) -> NewVm {
    let mut spec = Box::new(VmSpec::new(VcpuCount(1), ByteCount::mib(256), bootstrap::image_id()));
    spec.ha = if index == 0 { HaPolicy::None } else { HaPolicy::Recreate };
    let name = format!("vm-{}", index + 1).parse().expect("the name is valid");
    NewVm { id: vm_id(index), name, spec, start: StartPolicy::Start, operation }
}
