//! The control plane of the data scenario: the state machine and the work of its leader.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_controlplane_core::command::{
    BackupCommand, HostCommand, ScheduleCommand, TrashCommand,
};
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::controllers::schedule;
use novacron_controlplane_core::controllers::site::ReleaseRequest;
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::event::{EventKind, EventScope};
use novacron_controlplane_core::resources::operation::OperationSubject;
use novacron_controlplane_core::scheduler::proposal;
use novacron_controlplane_core::{Command, Envelope, State};
use novacron_protocol::schedule::AttemptStatus;
use novacron_protocol::wire::agent::{FromAgent, ToAgent};
use novacron_protocol::{MemberId, Term};

use super::host::{DataHost, Session};
use super::ledger::{RETENTION, name_of};
use super::{DataWorld, repository};
use crate::case::TestCase;
use crate::checks::Violation;
use crate::env::clock::Clock;
use crate::{bootstrap, witness};

const UNREACHABLE_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct ControlPlane {
    pub(super) state: State,
    pub(super) clock: Clock,
    /// `None` during an outage.
    pub(super) leader: Option<Leader>,
    /// The backups that faults will restore, by the number of the fault.
    pub(super) backups: BTreeMap<usize, State>,
}

#[derive(Debug)]
pub(super) struct Leader {
    fleet: FleetController,
    /// Commands that wait for the next tick, so that users' requests can come between.
    proposed: Vec<Command>,
    trash_aged_at: Duration,
}

impl ControlPlane {
    pub(super) fn new(case: &TestCase) -> Self {
        let (mut state, clock) =
            (bootstrap::first_state(&TestCase { members: 1, ..case.clone() }), Clock::new());
        for command in repository::create().into_iter().chain([
            TrashCommand::SetRetention(RETENTION.into()).into(),
            super::sync::create_pool(),
        ]) {
            let envelope = Envelope::system(clock.timestamp(Duration::ZERO), command);
            state.apply(state.applied().next(), &envelope).expect("bootstrap commands are valid");
        }
        Self { state, clock, leader: None, backups: BTreeMap::new() }
    }
}

impl Leader {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            fleet: FleetController::new(now, UNREACHABLE_AFTER),
            proposed: Vec::new(),
            trash_aged_at: now,
        }
    }
}

impl DataWorld {
    /// Applies `command`, and returns whether the state machine has accepted it.
    pub(super) fn apply(&mut self, command: impl Into<Command>) -> Result<bool, Violation> {
        let ControlPlane { state, clock, .. } = &mut self.control;
        let envelope = proposal::with_hosts(
            state,
            Envelope::system(clock.timestamp(self.ledger.now), command.into()),
        );
        let before = state.applied();
        let is_accepted = state.apply(before.next(), &envelope).is_ok();
        self.ledger.summary.entries += 1;
        for event in state.events().after(EventScope::Everything, before).into_iter().flatten() {
            self.ledger.summary.failovers += u64::from(event.kind == EventKind::VmFailedOver);
            self.ledger.summary.migrations += u64::from(event.kind == EventKind::VmMigrated);
            // Only the admin can tell which copy is newer, and accepts the restore after this warning.
            if let Some(ResourceId::Vm(vm)) = event.object
                && event.message.contains("may be older than its replica")
            {
                for disk in self.hosts.iter_mut().filter_map(|host| host.files.disk(vm)) {
                    disk.current_at = self.ledger.now;
                }
            }
            let operation = match event.object {
                Some(ResourceId::Operation(id)) => state.operation(id),
                _ => None,
            };
            self.ledger.note(match operation.map(|it| it.spec.subject) {
                Some(OperationSubject::Vm(vm)) => format!("{}: {}", name_of(vm), event.message),
                Some(_) => continue,
                None => event.message.clone(),
            });
        }
        if is_accepted {
            self.observe_accepted(&envelope.command);
        }
        self.check_operations().map(|()| is_accepted)
    }

    pub(super) fn step_control(&mut self) -> Result<(), Violation> {
        let Some(mut leader) = self.control.leader.take() else { return Ok(()) };
        let (now, at) = (self.now(), self.control.clock.timestamp(self.now()));
        self.operate()?;
        for command in std::mem::take(&mut leader.proposed) {
            self.apply(command)?;
        }
        for node in 0..self.hosts.len() {
            if self.rng.chance(800) {
                self.serve(node, &mut leader.fleet)?;
            }
        }
        let tick = self.control.state.trash().tick();
        if self.control.state.recovery_mode().is_none()
            && now >= leader.trash_aged_at + Duration::from(tick)
        {
            leader.trash_aged_at = now;
            self.apply(TrashCommand::Age(tick))?;
            self.maintain()?;
            let state = &self.control.state;
            let steps = state.schedules().flat_map(|(it, _)| {
                schedule::reconcile(state, it, &repository::TIMES, at, AttemptStatus::Absent)
            });
            leader.proposed.extend(steps.map(|(command, _)| Command::Schedule(command)));
        }
        leader.proposed.extend(leader.fleet.reconcile(now, at, &self.control.state));
        for ReleaseRequest { voter, host, generation } in leader.fleet.take_release_requests() {
            self.send_down(self.node_of(voter), Some(ToAgent::Release { host, generation }));
        }
        self.control.leader = Some(leader);
        Ok(())
    }

    /// Exchanges messages and calls with one host.
    fn serve(&mut self, node: usize, fleet: &mut FleetController) -> Result<(), Violation> {
        let (now, host) = (self.ledger.now, self.hosts[node].machine.id);
        let DataHost { session: Some(session), backups, machine, .. } = &mut self.hosts[node]
        else {
            return self.connect(node);
        };
        let mut proposals = Vec::new();
        for message in session.up.drain(..) {
            match message {
                FromAgent::Heartbeat(beat) => {
                    fleet.handle_heartbeat(now, host);
                    session.down.extend(witness::acknowledgement(&self.control.state, host, &beat));
                }
                FromAgent::Propose(proposal) => proposals.push(proposal),
                FromAgent::Inventory(inventory) => fleet.handle_inventory(now, host, *inventory),
                FromAgent::Report(report) => fleet.handle_report(now, host, report),
                FromAgent::Replicas(replicas) => fleet.handle_replicas(now, host, replicas),
                _ => {}
            }
        }
        let status = &self.control.state.host(host).expect("no host is removed").status;
        if status.generation != session.sent_set
            && let Some(set) = self.control.state.desired_set(host)
            && let Some((core, _)) = machine.parts()
        {
            session.sent_set = set.generation;
            if let Err(rejection) = core.handle_desired(now, set) {
                self.ledger.note(format!("  h{} rejects its desired state: {rejection}", node + 1));
            }
        }
        let mut commands = Vec::from_iter(
            backups
                .outbox
                .drain(..)
                .map(|it| BackupCommand::Record { host, report: Box::new(it) }.into()),
        );
        let reports = backups.jobs.reports();
        if !reports.is_empty() {
            backups.jobs.handle_reported(&reports);
            commands.push(Command::Schedule(ScheduleCommand::Report { host, reports }));
        }
        if status.needs_resync {
            commands.extend(machine.resync_commands());
        }
        commands.into_iter().try_for_each(|command| self.apply(command).map(drop))?;
        for proposal in proposals {
            let holder = proposal.record.host;
            if self.apply(witness::vote(host, proposal))? {
                self.send_down(node, witness::answer(&self.control.state, holder));
            }
        }
        Ok(())
    }

    fn send_down(&mut self, node: usize, message: Option<ToAgent>) {
        if let Some(session) = &mut self.hosts[node].session {
            session.down.extend(message);
        }
    }

    fn connect(&mut self, node: usize) -> Result<(), Violation> {
        let host = &mut self.hosts[node];
        // Hosts return in any order.
        if host.is_cut_off || !host.machine.runs() || !self.rng.chance(300) {
            return Ok(());
        }
        let down = vec![ToAgent::Leadership { term: Term(1), leader: Some(MemberId(1)) }];
        host.session = Some(Session { number: self.rng.next_u64(), down, ..Session::default() });
        host.machine.handle_connected(self.ledger.now);
        if std::mem::take(&mut host.must_rejoin) {
            let replace =
                self.rng.chance(500).then(|| HostCommand::Replace { host: host.machine.id }.into());
            for command in replace.into_iter().chain(bootstrap::rejoin(node, self.rng.uuid())) {
                self.apply(command)?;
            }
        }
        Ok(())
    }
}
