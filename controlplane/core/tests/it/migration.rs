//! Tests of VM migration under random faults. They run the real decision logic of the control plane
//! and of the source and destination agents.
//!
//! The guest must never run on both hosts at once. Whenever it starts on a host, that host must
//! have all of the guest's earlier disk writes. Once the faults end, the VM must exist on exactly
//! one host.

use std::time::Duration;

use novacron_agent_core::migration::source::{
    MigrationEnd, MigrationMode, MigrationStep, SourceMigration, SourceStatus,
};
use novacron_agent_core::{
    DestinationReadiness, DomainInfo, DomainState, HostAction, HostReconciler, JournalState,
    JournalUpdate, TaskOutcome, VmTask,
};
use novacron_controlplane_core::command::{HostCommand, OperationCommand, VmAction, VmCommand};
use novacron_controlplane_core::outcome::RejectionCode;
use novacron_controlplane_core::resources::operation::OperationStatus;
use novacron_controlplane_core::resources::vm::migration::Phase;
use novacron_controlplane_core::{Command, State};
use novacron_protocol::migration::{MigrationOutcome, MigrationRole};
use novacron_protocol::vm::lease::{FENCE_MARGIN, TTL};
use novacron_protocol::vm::{DesiredVm, HaPolicy, ObservedVm, StopMode, TargetState, VmState};
use proptest::prelude::*;

use crate::fixture::{self, Fixture, host, operation, vm};

/// The simulated libvirt domain and disk of the test VM on one host.
#[derive(Debug, Clone, Copy, Default)]
struct GuestCopy {
    domain: Option<DomainState>,
    /// Sequence number of the last guest write on this host's copy of the disk. `None` if the host
    /// has no copy.
    disk: Option<u64>,
    /// Whether the migration has delivered all of the guest's memory and disk to this host.
    complete: bool,
    /// Whether the hypervisor has recorded the guest as migrated away.
    sent: bool,
    /// Whether the domain was started only for an offline migration. To migrate a stopped VM, the
    /// agent starts it with its vCPUs paused.
    frozen: bool,
}

/// A simulated host: the agent's state machine, its on-disk state and its unfinished tasks.
struct Machine {
    agent: HostReconciler,
    journal: JournalState,
    writing: Option<JournalUpdate>,
    polling: bool,
    task: Option<(VmTask, Option<SourceMigration>)>,
    copy: GuestCopy,
    /// Start time of the latest HA lease granted since the simulated host booted.
    leased: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Migrate,
    Cancel,
    Act(u8),
    /// Delivers the control plane's current desired state to the given host's agent.
    SendDesired(usize),
    Report(usize),
    Persist(usize),
    Poll(usize),
    /// `Work(host, random)` runs one step of the agent's current task on `host`, such as a
    /// migration. A failure is injected if `random % 8 == 1`.
    Work(usize, u8),
    /// Restarts the given host's agent. Guests keep running, but a migration in progress is
    /// interrupted.
    KillAgent(usize),
    /// Power-cycles the given host, which stops its guest and discards its HA lease.
    PowerCut(usize),
    Pass(u16),
    Write,
    /// Renews the given host's lease to run HA VMs.
    Lease(usize),
}

fn event() -> impl Strategy<Value = Event> {
    let at = || 0..2_usize;
    prop_oneof![
        3 => Just(Event::Migrate),
        1 => Just(Event::Cancel),
        1 => (0..4_u8).prop_map(Event::Act),
        8 => at().prop_map(Event::SendDesired),
        8 => at().prop_map(Event::Report),
        8 => at().prop_map(Event::Persist),
        8 => at().prop_map(Event::Poll),
        20 => (at(), any::<u8>()).prop_map(|(at, how)| Event::Work(at, how)),
        1 => at().prop_map(Event::KillAgent),
        1 => at().prop_map(Event::PowerCut),
        4 => (0..5_000_u16).prop_map(Event::Pass),
        3 => at().prop_map(Event::Lease),
        2 => Just(Event::Write),
    ]
}

struct World {
    lab: Fixture,
    machines: [Machine; 2],
    now: Duration,
    /// Sequence number of the guest's latest disk write.
    written: u64,
    operations: u128,
    /// Whether the VM is an HA VM, which may run only while its host holds a lease.
    is_protected: bool,
}

const VM: u128 = 1;

impl World {
    /// Creates a simulation of two hosts with one VM running on the first.
    fn new() -> Self {
        Self::with(HaPolicy::None)
    }

    fn with(ha: HaPolicy) -> Self {
        let mut lab = Fixture::new();
        lab.add_host(1, 8, 8);
        lab.add_host(2, 8, 8);
        let mut web = fixture::new_vm(VM, "web");
        web.spec.ha = ha;
        lab.apply(VmCommand::Create(web)).unwrap();
        lab.apply(VmCommand::Place { vm: vm(VM), host: host(1) }).unwrap();
        let mut world = Self {
            lab,
            machines: [machine(), machine()],
            now: Duration::ZERO,
            written: 0,
            operations: 10_000,
            is_protected: ha == HaPolicy::Recreate,
        };
        world.settle();
        assert_eq!(world.running(), [true, false]);
        world
    }

    fn running(&self) -> [bool; 2] {
        [0, 1].map(|at| self.machines[at].copy.domain == Some(DomainState::On))
    }

    fn play(&mut self, event: Event) {
        self.operations += 1;
        let op = operation(self.operations);
        match event {
            Event::Migrate => {
                let (id, to, expected) = (vm(VM), None, None);
                let _ = self.lab.apply(VmCommand::Migrate {
                    vm: id,
                    to,
                    operation: op,
                    expected,
                    auto_converge: false,
                });
            }
            Event::Cancel => {
                let open = self.lab.state.open_operation_of(vm(VM)).map(|open| open.meta.id);
                if let Some(operation) = open {
                    let _ = self.lab.apply(OperationCommand::Cancel { operation });
                }
            }
            Event::Act(action) => {
                let action = match action {
                    0 => VmAction::Stop(StopMode::Force),
                    1 => VmAction::Restart(StopMode::Force),
                    _ => VmAction::Start,
                };
                let _ = self.lab.act(VM, action, self.operations);
            }
            Event::SendDesired(at) => {
                let set = self.lab.state.desired_set(host(at as u128 + 1)).unwrap();
                self.machines[at].agent.handle_desired(self.now, set).unwrap();
            }
            Event::Report(at) => self.report(at),
            Event::Persist(at) => {
                let machine = &mut self.machines[at];
                if let Some(change) = machine.writing.take() {
                    machine.journal.apply(&change);
                    machine.agent.handle_persisted(self.now);
                }
            }
            Event::Poll(at) => {
                let machine = &mut self.machines[at];
                if std::mem::take(&mut machine.polling) {
                    let seen = machine.copy.domain.map(|state| DomainInfo::new(vm(VM), state));
                    machine.agent.handle_observed(self.now, &Vec::from_iter(seen));
                }
            }
            Event::Work(at, how) => self.work(at, how % 8 != 1),
            Event::KillAgent(at) => self.restart_agent(at),
            Event::PowerCut(at) => {
                self.machines[at].leased = None;
                let copy = &mut self.machines[at].copy;
                (copy.sent, copy.frozen) = (false, false);
                copy.domain = match copy.domain {
                    // libvirt drops a domain whose incoming migration was incomplete.
                    Some(DomainState::Paused) if !copy.complete => None,
                    other => other.map(|_| DomainState::Off),
                };
                self.restart_agent(at);
            }
            Event::Pass(ms) => {
                self.now += Duration::from_millis(ms.into());
                self.machines.iter_mut().for_each(|it| it.agent.handle_timeout(self.now));
            }
            Event::Lease(at) => {
                let machine = &mut self.machines[at];
                machine.leased = Some(self.now);
                machine.agent.handle_lease(self.now, self.now);
            }
            Event::Write => {
                for copy in self.machines.iter_mut().map(|machine| &mut machine.copy) {
                    if copy.domain == Some(DomainState::On) {
                        self.written += 1;
                        copy.disk = Some(self.written);
                    }
                }
            }
        }
        self.act();
        assert!(self.running() != [true, true], "two copies run");
    }

    fn report(&mut self, at: usize) {
        let Some(report) = self.machines[at].agent.report() else { return };
        let (host, generation) = (host(at as u128 + 1), report.generation);
        self.lab.apply(HostCommand::Observe { host, generation, vms: report.vms }).unwrap();
    }

    /// Restarts the agent of host `at` from its on-disk state, dropping its unfinished tasks.
    fn restart_agent(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        machine.agent = HostReconciler::new(self.now, machine.journal.clone());
        if let Some(leased) = machine.leased {
            machine.agent.handle_lease(self.now, leased);
        }
        (machine.writing, machine.polling, machine.task) = (None, false, None);
    }

    fn act(&mut self) {
        for machine in &mut self.machines {
            while let Some(action) = machine.agent.poll_action() {
                match action {
                    HostAction::WriteJournal(change) => machine.writing = Some(change),
                    HostAction::Observe => machine.polling = true,
                    HostAction::Perform { task, .. } => {
                        let is_leased =
                            machine.leased.is_some_and(|at| self.now < at + (TTL - FENCE_MARGIN));
                        let runs = matches!(task, VmTask::Start | VmTask::Resume);
                        assert!(
                            !runs || is_leased || !self.is_protected,
                            "{task:?} without a lease"
                        );
                        let migration = match &task {
                            VmTask::Migrate(desired) => {
                                Some(SourceMigration::new(MigrationMode::of(desired)))
                            }
                            _ => None,
                        };
                        assert!(machine.task.replace((task, migration)).is_none());
                    }
                    HostAction::Abandon { .. } => {
                        if let Some((_, Some(migration))) = &mut machine.task {
                            migration.handle_cancelled();
                        }
                    }
                }
            }
        }
    }

    fn work(&mut self, at: usize, succeeds: bool) {
        let Some((task, migration)) = self.machines[at].task.take() else { return };
        let outcome = match (&task, migration) {
            (VmTask::Migrate(desired), Some(mut migration)) => {
                match self.step_migration(at, desired, &mut migration, succeeds) {
                    Some(outcome) => outcome,
                    None => {
                        self.machines[at].task = Some((task, Some(migration)));
                        return;
                    }
                }
            }
            (VmTask::Confirm(desired), _) => self.confirm(at, desired, succeeds),
            _ if !succeeds => TaskOutcome::Unavailable("not now".to_owned()),
            _ => self.perform(at, &task),
        };
        self.machines[at].agent.handle_task_done(self.now, vm(VM), outcome);
    }

    fn perform(&mut self, at: usize, task: &VmTask) -> TaskOutcome {
        let written = self.written;
        let copy = &mut self.machines[at].copy;
        match (task, copy.domain) {
            (VmTask::Prepare(_), _) => copy.disk = copy.disk.or(Some(0)),
            (VmTask::Define(_), None) => copy.domain = Some(DomainState::Off),
            (VmTask::Define(_), _) => {}
            (VmTask::Remove(_), Some(DomainState::Off) | None) => *copy = GuestCopy::default(),
            (VmTask::Remove(_), _) => return TaskOutcome::Rejected("the domain is on".to_owned()),
            (_, None) => return TaskOutcome::NotFound,
            (VmTask::Start, Some(DomainState::Off))
            | (VmTask::Resume, Some(DomainState::Paused)) => {
                assert_eq!(copy.disk, Some(written), "the guest started with a stale disk");
                copy.domain = Some(DomainState::On);
                (copy.sent, copy.frozen) = (false, false);
            }
            (VmTask::Pause, Some(DomainState::On)) => copy.domain = Some(DomainState::Paused),
            (VmTask::Start | VmTask::Resume | VmTask::Pause, _) => {}
            (VmTask::Destroy | VmTask::Shutdown, _) => {
                (copy.domain, copy.frozen) = (Some(DomainState::Off), false);
            }
            (VmTask::Action(..), _) => unreachable!("this test requests no such task"),
            (VmTask::Migrate(_) | VmTask::Confirm(_) | VmTask::MoveDisk(_), _) => {
                unreachable!("migration tasks are handled in `work`")
            }
        }
        TaskOutcome::Done
    }

    /// Performs one step of the source-side migration, as the agent would.
    fn step_migration(
        &mut self,
        at: usize,
        desired: &DesiredVm,
        migration: &mut SourceMigration,
        succeeds: bool,
    ) -> Option<TaskOutcome> {
        let attempt = match &desired.migration_role {
            MigrationRole::Source(to) => to.attempt,
            MigrationRole::Cancelling(to) => {
                migration.handle_cancelled();
                to.attempt
            }
            other => panic!("{other:?}"),
        };
        let (from, other) = (host(at as u128 + 1), 1 - at);
        let guest = MigrationMode::of(desired);
        match migration.step().clone() {
            MigrationStep::Recover => {
                let copy = &mut self.machines[at].copy;
                if copy.domain == Some(DomainState::Paused) && guest != MigrationMode::Paused {
                    let is_off = std::mem::take(&mut copy.frozen) && guest == MigrationMode::Cold;
                    copy.domain = Some(if is_off { DomainState::Off } else { DomainState::On });
                }
                migration.handle_recovered(match copy.domain {
                    Some(DomainState::On | DomainState::Paused) => SourceStatus::Alive,
                    _ if copy.sent => SourceStatus::Sent,
                    _ => SourceStatus::Off,
                });
            }
            MigrationStep::Prepare if !succeeds => {
                migration.handle_prepared(Err("out of reach".to_owned()));
            }
            MigrationStep::Prepare => {
                let agent = &mut self.machines[other].agent;
                match agent.handle_prepare_migration(self.now, vm(VM), from, attempt) {
                    DestinationReadiness::Ready => migration.handle_prepared(Ok(())),
                    DestinationReadiness::Preparing => {}
                    DestinationReadiness::Failed(why) => migration.handle_prepared(Err(why)),
                    DestinationReadiness::Unexpected => {
                        migration.handle_prepared(Err("not expected".to_owned()));
                    }
                }
            }
            MigrationStep::Send => migration.handle_sent(self.send(at, other, guest, succeeds)),
            MigrationStep::End(MigrationEnd::Completed) => return Some(TaskOutcome::Done),
            MigrationStep::End(MigrationEnd::Aborted { reason }) => {
                return Some(TaskOutcome::Rejected(reason));
            }
        }
        None
    }

    /// Tells the migration destination that the source has handed the VM over. The message is lost
    /// unless `succeeds` is set.
    fn confirm(&mut self, at: usize, desired: &DesiredVm, succeeds: bool) -> TaskOutcome {
        let (MigrationRole::Source(to)
        | MigrationRole::Cancelling(to)
        | MigrationRole::HandedOver(to)) = &desired.migration_role
        else {
            panic!()
        };
        if succeeds {
            let (from, other) = (host(at as u128 + 1), &mut self.machines[1 - at].agent);
            other.handle_handover(self.now, vm(VM), from, to.attempt);
        }
        TaskOutcome::Done
    }

    /// Simulates the hypervisors' transfer. On success the guest stops on the source and is paused
    /// on the destination.
    fn send(
        &mut self,
        at: usize,
        other: usize,
        guest: MigrationMode,
        succeeds: bool,
    ) -> Result<(), String> {
        let (mut here, there) = (self.machines[at].copy, self.machines[other].copy);
        let ready = match guest {
            MigrationMode::Live => DomainState::On,
            MigrationMode::Paused => DomainState::Paused,
            MigrationMode::Cold => DomainState::Off,
        };
        if here.domain != Some(ready) || there.domain.is_some() || there.disk.is_none() {
            return Err("the guest cannot be sent".to_owned());
        }
        if guest == MigrationMode::Cold {
            here = GuestCopy { domain: Some(DomainState::Paused), frozen: true, ..here };
            self.machines[at].copy = here;
        }
        let domain = Some(DomainState::Paused);
        let complete =
            GuestCopy { domain, disk: here.disk, complete: true, sent: false, frozen: false };
        if succeeds {
            self.machines[at].copy =
                GuestCopy { domain: Some(DomainState::Off), sent: true, frozen: false, ..here };
            self.machines[other].copy = complete;
            return Ok(());
        }
        match self.now.subsec_millis() % 4 {
            // Simulate a migration that fails halfway and leaves an incomplete disk on the
            // destination.
            0 => self.machines[other].copy.disk = Some(u64::MAX),
            1 => {
                let half = GuestCopy { disk: Some(u64::MAX), complete: false, ..complete };
                self.machines[other].copy = half;
            }
            // Simulate a migration that transfers all data, but whose acknowledgement to the source
            // is lost.
            2 => self.machines[other].copy = complete,
            _ => {
                self.machines[at].copy.domain = Some(DomainState::Paused);
                self.machines[other].copy = complete;
            }
        }
        Err("the link broke".to_owned())
    }

    /// Runs the simulation without faults, so that the agents finish their pending work.
    fn settle(&mut self) {
        self.act();
        for _ in 0..80 {
            for at in 0..2 {
                for event in [
                    Event::Lease(at),
                    Event::SendDesired(at),
                    Event::Persist(at),
                    Event::Poll(at),
                    Event::Work(at, 0),
                    Event::Report(at),
                ] {
                    self.play(event);
                }
            }
            self.play(Event::Pass(500));
        }
    }
}

fn machine() -> Machine {
    Machine {
        agent: HostReconciler::new(Duration::ZERO, JournalState::default()),
        journal: JournalState::default(),
        writing: None,
        polling: false,
        task: None,
        copy: GuestCopy::default(),
        leased: None,
    }
}

/// Replays an event sequence in which the migration destination's first attempt to delete the VM's
/// files fails.
#[test]
fn a_copy_is_not_reported_as_gone_before_its_files_are() {
    use Event::{Act, Migrate, Pass, Persist, Poll, Report, SendDesired, Work};
    let mut world = World::new();
    let before = [
        Migrate,
        SendDesired(0),
        Persist(0),
        SendDesired(1),
        Work(0, 0),
        Pass(10),
        Work(0, 0),
        Poll(1),
    ];
    let copied = [Work(0, 0), Persist(1), Poll(1), Work(1, 2), Persist(0), Act(1), Work(1, 10)];
    let cleared = [Report(0), SendDesired(1), Pass(10), Persist(1), Poll(1), Report(1), Persist(1)];
    let failed = [Work(1, 9)];
    let events = before.into_iter().chain(copied).chain(cleared).chain(failed);
    events.for_each(|event| world.play(event));
    world.settle();
    assert!(world.machines[1].copy.disk.is_none(), "a copy was left behind");
}

#[test]
fn a_vm_migrates_to_the_best_host_and_back() {
    let mut world = World::new();
    for running in [[false, true], [true, false]] {
        world.play(Event::Migrate);
        let open = world.lab.state.open_operation_of(vm(VM)).unwrap().meta.id;
        world.settle();
        assert_eq!(world.running(), running);
        let ended = world.lab.state.operation(open).unwrap();
        assert_eq!(ended.status.state, OperationStatus::Done);
    }
}

/// The migration destination cannot reach the control plane, so it never confirms that it has the
/// VM. The source therefore keeps its outdated copy of the VM, but must never start it.
#[test]
fn source_never_restarts_a_migrated_vm_even_without_its_journal() {
    let mut world = World::new();
    world.play(Event::Migrate);
    for round in 0..200 {
        for at in 0..2 {
            for event in [Event::Persist(at), Event::Poll(at), Event::Work(at, 0)] {
                world.play(event);
            }
        }
        world.play(Event::SendDesired(0));
        world.play(Event::Report(0));
        world.play(Event::Pass(500));
        if round == 0 {
            world.play(Event::SendDesired(1));
        }
        if round == 100 {
            assert_eq!(world.running(), [false, true]);
            world.machines[0].journal = JournalState::default();
            world.play(Event::PowerCut(0));
        }
    }
    assert_eq!(world.running(), [false, true]);
    world.settle();
    assert_eq!(world.running(), [false, true]);
    assert!(world.machines[0].copy.disk.is_none(), "its old copy was left behind");
}

#[test]
fn stopped_vm_migrates_without_running() {
    use Event::{Act, Migrate, Write};
    let mut world = World::new();
    world.play(Write);
    world.play(Act(0));
    world.settle();
    assert_eq!(world.running(), [false, false]);
    world.play(Migrate);
    let open = world.lab.state.open_operation_of(vm(VM)).unwrap().meta.id;
    world.settle();
    assert_eq!(world.lab.state.operation(open).unwrap().status.state, OperationStatus::Done);
    let copies = [0, 1].map(|at| world.machines[at].copy);
    assert_eq!((copies[0].domain, copies[1].domain), (None, Some(DomainState::Off)));
    assert_eq!(copies[1].disk, Some(world.written));
    world.play(Act(3));
    world.settle();
    assert_eq!(world.running(), [false, true]);
}

/// Reports a migration outcome from host 1.
fn report_outcome(lab: &mut Fixture, outcome: MigrationOutcome) {
    let revision = lab.state.vm(vm(VM)).unwrap().status.revision;
    let outcome = Some(outcome);
    let seen = ObservedVm {
        migration_outcome: outcome,
        ..ObservedVm::new(vm(VM), revision, VmState::Running)
    };
    lab.apply(HostCommand::Observe { host: host(1), generation: revision, vms: vec![seen] })
        .unwrap();
}

fn migrate(lab: &mut Fixture, op: u128) -> novacron_controlplane_core::outcome::ApplyResult {
    let (vm, operation) = (vm(VM), operation(op));
    lab.apply(VmCommand::Migrate {
        vm,
        to: Some(host(2)),
        operation,
        expected: None,
        auto_converge: false,
    })
}

#[test]
fn both_hosts_reserve_a_migrating_vm_and_failures_have_a_reason() {
    let mut lab = World::new().lab;
    migrate(&mut lab, 50).unwrap();
    for n in [1, 2] {
        assert_eq!(lab.state.host(host(n)).unwrap().status.allocated.vms, 1, "host {n}");
    }
    assert_eq!(migrate(&mut lab, 51).unwrap_err().code, RejectionCode::Conflict);
    report_outcome(
        &mut lab,
        MigrationOutcome::Aborted { attempt: 7, reason: "of another try".to_owned() },
    );
    assert!(lab.state.operation(operation(50)).unwrap().is_open());
    report_outcome(
        &mut lab,
        MigrationOutcome::Aborted { attempt: 1, reason: "no route".to_owned() },
    );
    let ended = lab.state.operation(operation(50)).unwrap();
    assert_eq!(ended.status.state.reason(), Some("migration aborted: no route"));
    let known = lab.state.vm(vm(VM)).unwrap();
    assert_eq!(known.status.host, Some(host(1)));
    assert_eq!(known.status.migration.as_ref().map(|it| it.phase), Some(Phase::Cleanup));
    let rejection = migrate(&mut lab, 52).unwrap_err();
    assert_eq!(
        rejection.message,
        "host h2 is still removing its old copy of VM web; retry in a few seconds"
    );
}

#[test]
fn switchover_pause_is_not_reported_as_paused() {
    let mut lab = World::new().lab;
    migrate(&mut lab, 55).unwrap();
    report_outcome(&mut lab, MigrationOutcome::Completed { attempt: 1 });
    let state =
        |lab: &Fixture| lab.state.vm(vm(VM)).unwrap().status.seen.as_ref().map(|seen| seen.state);
    lab.report(VM, VmState::Paused, "").unwrap();
    assert_eq!(state(&lab), Some(VmState::Running));
    lab.report(VM, VmState::Paused, "its disk is full").unwrap();
    assert_eq!(state(&lab), Some(VmState::Paused));
}

#[test]
fn a_vm_that_does_not_run_or_has_nowhere_to_go_is_refused_with_reasons() {
    let mut lab = World::new().lab;
    lab.apply(HostCommand::Cordon { host: host(2), reason: "new disks".to_owned() }).unwrap();
    let (id, op, expected) = (vm(VM), operation(60), None);
    let anywhere = Command::Vm(VmCommand::Migrate {
        vm: id,
        to: None,
        operation: op,
        expected,
        auto_converge: false,
    });
    let rejection = lab.apply(anywhere).unwrap_err();
    assert_eq!(rejection.message, "no host can take VM web: host h2: it is cordoned: new disks");
    assert_eq!(migrate(&mut lab, 61).unwrap_err().code, RejectionCode::Infeasible);
    lab.report(VM, VmState::Paused, "").unwrap();
    let rejection = migrate(&mut lab, 62).unwrap_err();
    assert_eq!(
        rejection.message,
        "VM web cannot migrate: its hypervisor paused it; resume it or stop it first"
    );
}

#[test]
fn paused_vm_stays_paused_whether_its_migration_is_cancelled_or_completes() {
    let (mut world, paused) = (World::new(), Some(DomainState::Paused));
    world.lab.act(VM, VmAction::Pause, 70).unwrap();
    world.settle();
    for (next, domains) in [(Event::Cancel, [paused, None]), (Event::Write, [None, paused])] {
        world.play(Event::Migrate);
        world.play(next);
        world.settle();
        assert_eq!([0, 1].map(|at| world.machines[at].copy.domain), domains);
        assert!(world.lab.state.open_operation_of(vm(VM)).is_none());
    }
}

#[test]
fn auto_converge_follows_the_request() {
    let (vm, to, operation, expected) = (vm(VM), Some(host(2)), operation(75), None);
    for auto_converge in [false, true] {
        let mut lab = World::new().lab;
        lab.apply(VmCommand::Migrate { vm, to, auto_converge, operation, expected }).unwrap();
        assert_eq!(lab.state.auto_converges(vm), auto_converge);
        lab.apply(OperationCommand::Cancel { operation }).unwrap();
    }
}

fn check_random_histories(cases: u32) {
    proptest!(ProptestConfig::with_cases(cases), |(
        is_protected in any::<bool>(),
        events in prop::collection::vec(event(), 1..200)
    )| {
        let mut world = World::with(if is_protected { HaPolicy::Recreate } else { HaPolicy::None });
        for event in events {
            world.play(event);
        }
        let state = &world.lab.state;
        let restored = State::from_snapshot(&state.to_snapshot().unwrap()).unwrap();
        prop_assert_eq!(&restored, state, "the indexes match a rebuild");
        world.settle();
        let known = world.lab.state.vm(vm(VM)).unwrap();
        prop_assert!(known.status.migration.is_none(), "{:?}", known.status.migration);
        let target = known.status.target;
        let at = usize::from(known.status.host == Some(host(2)));
        prop_assert_eq!(world.running()[at], target == TargetState::Running);
        prop_assert!(!world.running()[1 - at]);
        prop_assert!(world.machines[1 - at].copy.disk.is_none(), "a copy was left behind");
        prop_assert_eq!(world.lab.state.open_operations().count(), 0);
        let allocated = [1, 2].map(|n| world.lab.state.host(host(n)).unwrap().status.allocated.vms);
        prop_assert_eq!(allocated.iter().sum::<u32>(), 1);
    });
}

#[test]
fn at_most_one_copy_runs_and_no_write_is_lost() {
    check_random_histories(48);
}

mod long {
    #[test]
    fn at_most_one_copy_runs_and_no_write_is_lost() {
        super::check_random_histories(2000);
    }
}

#[test]
fn finished_revert_is_not_sent_to_the_destination() {
    let mut lab = World::new().lab;
    lab.act(VM, VmAction::Revert(fixture::name("old")), 900).unwrap();
    lab.report(VM, VmState::Running, "").unwrap();
    let (to, operation, expected) = (None, operation(901), None);
    lab.apply(VmCommand::Migrate { vm: vm(VM), to, operation, expected, auto_converge: false })
        .unwrap();
    assert_eq!(lab.state.vm(vm(VM)).unwrap().desired_on(host(2)).action, None);
}

#[test]
fn both_hosts_may_report_metrics_of_a_migrated_vm() {
    let mut world = World::new();
    let allowed = |world: &World| {
        [1, 2].map(|n| world.lab.state.vm(vm(VM)).unwrap().status.has_been_on(host(n)))
    };
    assert_eq!(allowed(&world), [true, false]);
    world.play(Event::Migrate);
    world.settle();
    assert_eq!(allowed(&world), [true, true]);
}
