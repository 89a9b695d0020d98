//! Tests of VM migration under random faults. They run the real decision logic of the control plane
//! and of the source and destination agents.
//!
//! The guest must never run on both hosts at once. Whenever it starts on a host, that host must
//! have all of the guest's earlier disk writes. Once the faults end, the VM must exist on exactly
//! one host.

pub(crate) mod hosts;

use std::time::Duration;

use novacron_agent_core::{DomainState, JournalState};
use novacron_controlplane_core::command::{
    HostCommand, OperationCommand, SiteCommand, VmAction, VmCommand,
};
use novacron_controlplane_core::outcome::RejectionCode;
use novacron_controlplane_core::resources::operation::OperationStatus;
use novacron_controlplane_core::resources::vm::migration::Phase;
use novacron_controlplane_core::{Command, State};
use novacron_protocol::migration::MigrationOutcome;
use novacron_protocol::version::Version;
use novacron_protocol::vm::{HaPolicy, StopMode, TargetState, VmState};
use novacron_protocol::wire::desired::ObservedVm;
use proptest::prelude::*;

use self::hosts::{Hosts, VM};
use crate::fixture::{self, Fixture, host, operation, vm};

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
    /// Delivers the given host's messages about leases.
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
    hosts: Hosts,
    operations: u128,
}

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
        if ha.fails_over() {
            let (site, voters) = ("default".to_owned(), vec![host(1), host(2)]);
            lab.apply(Command::Site(SiteCommand::SetVoters { site, voters })).unwrap();
        }
        let hosts = Hosts::new(ha == HaPolicy::Recreate);
        let mut world = Self { lab, hosts, operations: 10_000 };
        world.settle();
        assert_eq!(world.hosts.running(), [true, false]);
        world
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
                self.hosts.machines[at].agent.handle_desired(self.hosts.now, set).unwrap();
            }
            Event::Report(at) => self.report(at),
            Event::Persist(at) => self.hosts.persist(at),
            Event::Poll(at) => self.hosts.poll(at),
            Event::Work(at, how) => self.hosts.work(at, how % 8 != 1),
            Event::KillAgent(at) => self.hosts.restart_agent(at),
            Event::PowerCut(at) => self.hosts.cut_power(at),
            Event::Pass(ms) => self.hosts.pass(Duration::from_millis(ms.into())),
            Event::Lease(at) => self.hosts.lease(at),
            Event::Write => self.hosts.write(),
        }
        self.hosts.act();
    }

    fn report(&mut self, at: usize) {
        let Some(report) = self.hosts.machines[at].agent.report() else { return };
        let (host, generation) = (host(at as u128 + 1), report.generation);
        self.lab.apply(HostCommand::Observe { host, generation, vms: report.vms }).unwrap();
    }

    /// Runs the simulation without faults, so that the agents finish their pending work.
    fn settle(&mut self) {
        self.hosts.act();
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

    /// Waits for the stop timeout if the guest has ignored a shutdown request.
    fn outlast_shutdown(&mut self) {
        let known = self.lab.state.vm(vm(VM)).unwrap();
        if known.status.seen.as_ref().is_some_and(|seen| seen.state == VmState::Stopping) {
            self.hosts.pass(known.spec.stop_timeout.0.into());
            self.settle();
        }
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
    assert!(world.hosts.machines[1].copy.disk.is_none(), "a copy was left behind");
}

/// A shutdown request cannot be withdrawn, so until the timeout the guest may still power off.
#[test]
fn start_after_an_ignored_shutdown_ends_with_the_stop_timeout() {
    let mut world = World::new();
    world.lab.act(VM, VmAction::Stop(StopMode::Graceful), 80).unwrap();
    for event in [Event::SendDesired(0), Event::Persist(0), Event::Work(0, 1)] {
        world.play(event);
    }
    world.lab.act(VM, VmAction::Start, 81).unwrap();
    let status = |it: &World| it.lab.state.operation(operation(81)).unwrap().status.state.clone();
    world.settle();
    assert_ne!(status(&world), OperationStatus::Done);
    world.outlast_shutdown();
    assert_eq!((status(&world), world.hosts.running()), (OperationStatus::Done, [true, false]));
}

#[test]
fn a_vm_migrates_to_the_best_host_and_back() {
    let mut world = World::new();
    for running in [[false, true], [true, false]] {
        world.play(Event::Migrate);
        let open = world.lab.state.open_operation_of(vm(VM)).unwrap().meta.id;
        world.settle();
        assert_eq!(world.hosts.running(), running);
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
            assert_eq!(world.hosts.running(), [false, true]);
            world.hosts.machines[0].journal = JournalState::default();
            world.play(Event::PowerCut(0));
        }
    }
    assert_eq!(world.hosts.running(), [false, true]);
    world.settle();
    assert_eq!(world.hosts.running(), [false, true]);
    assert!(world.hosts.machines[0].copy.disk.is_none(), "its old copy was left behind");
}

#[test]
fn stopped_vm_migrates_without_running() {
    use Event::{Act, Migrate, Write};
    let mut world = World::new();
    world.play(Write);
    world.play(Act(0));
    world.settle();
    assert_eq!(world.hosts.running(), [false, false]);
    world.play(Migrate);
    let open = world.lab.state.open_operation_of(vm(VM)).unwrap().meta.id;
    world.settle();
    assert_eq!(world.lab.state.operation(open).unwrap().status.state, OperationStatus::Done);
    let copies = [0, 1].map(|at| world.hosts.machines[at].copy);
    assert_eq!((copies[0].domain, copies[1].domain), (None, Some(DomainState::Off)));
    assert_eq!(copies[1].disk, Some(world.hosts.written));
    world.play(Act(3));
    world.settle();
    assert_eq!(world.hosts.running(), [false, true]);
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
        "VM web is busy: host h2 is still removing its old copy; retry in a few seconds"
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
        assert_eq!([0, 1].map(|at| world.hosts.machines[at].copy.domain), domains);
        assert!(world.lab.state.open_operation_of(vm(VM)).is_none());
    }
}

#[test]
fn migration_ends_if_a_paused_guest_stops_on_the_destination_but_not_in_cluster_version_1() {
    for (version, phase) in
        [(Version::FIRST, Phase::Switchover), (Version::FEDERATION, Phase::Cleanup)]
    {
        let mut lab = World::new().lab;
        if version == Version::FEDERATION {
            crate::federation::add_peer(&mut lab, "west", &[]);
        }
        assert_eq!(lab.state.version(), version);
        lab.act(VM, VmAction::Pause, 70).unwrap();
        lab.report(VM, VmState::Paused, "").unwrap();
        migrate(&mut lab, 71).unwrap();
        report_outcome(&mut lab, MigrationOutcome::Completed { attempt: 1 });
        lab.report(VM, VmState::Stopped, "").unwrap();
        let migration = lab.state.vm(vm(VM)).unwrap().status.migration.as_ref();
        assert_eq!(migration.unwrap().phase, phase);
        assert_eq!(lab.state.open_operation_of(vm(VM)).is_none(), phase == Phase::Cleanup);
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
        world.outlast_shutdown();
        let known = world.lab.state.vm(vm(VM)).unwrap();
        prop_assert!(known.status.migration.is_none(), "{:?}", known.status.migration);
        let target = known.status.target;
        let at = usize::from(known.status.host == Some(host(2)));
        prop_assert_eq!(world.hosts.running()[at], target == TargetState::Running);
        prop_assert!(!world.hosts.running()[1 - at]);
        prop_assert!(world.hosts.machines[1 - at].copy.disk.is_none(), "a copy was left behind");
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
