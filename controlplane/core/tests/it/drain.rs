//! Drain scenarios, with the real fleet controller and scripted agents.

use std::time::Duration;

use novacron_controlplane_core::command::{HostCommand, OperationCommand, VmAction, VmCommand};
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::resources::operation::OperationStatus;
use novacron_controlplane_core::scheduler::drain::{self, DrainAction};
use novacron_controlplane_core::{Command, State};
use novacron_protocol::host::Connectivity;
use novacron_protocol::migration::MigrationOutcome;
use novacron_protocol::scheduling::rules::{AffinityRule, FailureDomain};
use novacron_protocol::vm::{OnHostShutdown, StopMode, VmSpec, VmState};
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::{Generation, HostId, Labels, VmId};

use crate::fixture::{Fixture, host, new_vm, operation, vm};

const DRAIN: u128 = 900;

/// Builds a cluster of three hosts, with `vms` VMs running on host 1.
fn lab(vms: u128) -> Fixture {
    let mut lab = Fixture::new();
    for n in 1..=3 {
        lab.add_host(n, 16, 16);
    }
    for n in 1..=vms {
        put(&mut lab, n, VmState::Running);
    }
    lab
}

fn put(lab: &mut Fixture, n: u128, state: VmState) {
    if lab.state.vm(vm(n)).is_none() {
        lab.create_vm(n, &format!("vm-{n}")).unwrap();
    }
    lab.apply(VmCommand::Place { vm: vm(n), host: host(1) }).unwrap();
    lab.report(n, state, "").unwrap();
}

fn drain(lab: &mut Fixture, op: u128) -> ApplyResult {
    drain_by(lab, op, 2)
}

fn drain_by(lab: &mut Fixture, op: u128, parallel: u32) -> ApplyResult {
    let (reason, operation) = ("new disks".to_owned(), operation(op));
    lab.apply(HostCommand::Drain { host: host(1), reason, parallel, operation })
}

/// Runs the fleet controller until it has no more commands. Returns the VM and destination of each
/// migration that it started.
fn send(lab: &mut Fixture) -> Vec<(VmId, HostId)> {
    let mut fleet = FleetController::new(Duration::ZERO, Duration::from_secs(10));
    let mut sent = Vec::new();
    for _ in 0..10 {
        let commands = fleet.reconcile(Duration::from_secs(1), lab.clock(), &lab.state);
        if commands.is_empty() {
            return sent;
        }
        for command in commands {
            if let Command::Vm(VmCommand::Migrate { vm, to: Some(to), .. }) = command {
                sent.push((vm, to));
            }
            lab.apply(command).unwrap();
        }
    }
    panic!("the controller did not converge");
}

fn observe(lab: &mut Fixture, host: HostId, revision: Generation, seen: ObservedVm) {
    lab.apply(HostCommand::Observe { host, generation: revision, vms: vec![seen] }).unwrap();
}

fn report_outcome(lab: &mut Fixture, n: u128, outcome: MigrationOutcome) {
    let known = lab.state.vm(vm(n)).unwrap();
    let (host, revision) = (known.status.host.unwrap(), known.status.revision);
    let seen = ObservedVm::new(vm(n), revision, VmState::Running);
    observe(lab, host, revision, ObservedVm { migration_outcome: Some(outcome), ..seen });
}

/// Reports a successful migration from both agents, with the VM ending in `state`.
fn complete_migration(lab: &mut Fixture, n: u128, state: VmState) {
    let attempt = lab.state.vm(vm(n)).unwrap().status.migration.as_ref().unwrap().attempt;
    report_outcome(lab, n, MigrationOutcome::Completed { attempt });
    lab.report(n, state, "").unwrap();
    complete_cleanup(lab, n);
}

/// Simulates the agent report that ends the migration of VM `n`: the host that does not own the VM
/// has removed its copy.
fn complete_cleanup(lab: &mut Fixture, n: u128) {
    let migration = lab.state.vm(vm(n)).unwrap().status.migration.clone().unwrap();
    let seen = ObservedVm::new(vm(n), migration.revision, VmState::Absent);
    observe(lab, migration.peer, migration.revision, seen);
}

fn status(state: &State, op: u128) -> &OperationStatus {
    &state.operation(operation(op)).unwrap().status.state
}

#[test]
fn shorter_migrations_raise_drain_concurrency() {
    for (seconds, at_once) in [(5, 4), (60, 2), (300, 1)] {
        let mut lab = lab(8);
        drain_by(&mut lab, DRAIN, drain::ADAPTIVE_PARALLELISM).unwrap();
        let first = send(&mut lab);
        assert_eq!(first.len(), 2, "the default applies before any migration ends");
        lab.now += seconds;
        for (id, _) in &first {
            let n = (1..=8).find(|n| vm(*n) == *id).unwrap();
            complete_migration(&mut lab, n, VmState::Running);
        }
        assert_eq!(send(&mut lab).len(), at_once, "each took {seconds} s");
    }
}

#[test]
fn drain_follows_its_plan_with_running_vms_first() {
    let mut lab = lab(4);
    lab.act(1, VmAction::Stop(StopMode::Force), 800).unwrap();
    lab.report(1, VmState::Stopped, "").unwrap();
    let first = lab.state.host(host(1)).unwrap();
    let planned: Vec<(VmId, HostId)> = drain::plan(&lab.state, first)
        .map(|(vm, action)| match action {
            DrainAction::Migrate(to) => (vm.meta.id, to),
            other => panic!("{}: {other:?}", vm.meta.name),
        })
        .collect();
    assert_eq!(planned.iter().map(|(id, _)| *id).collect::<Vec<_>>(), [2, 3, 4, 1].map(vm));
    drain(&mut lab, DRAIN).unwrap();
    assert_eq!(send(&mut lab), planned[..2]);
    assert!(lab.state.auto_converges(vm(2)), "a drain always allows CPU throttling");
    assert_eq!(send(&mut lab), [], "the concurrency limit is reached");
    let open = lab.state.operation(operation(DRAIN)).unwrap();
    assert_eq!(lab.state.operation_step(open).detail, "4 VM(s) left, 2 of them migrating");
    complete_migration(&mut lab, 2, VmState::Running);
    assert_eq!(send(&mut lab), planned[2..3]);
    complete_migration(&mut lab, 3, VmState::Running);
    complete_migration(&mut lab, 4, VmState::Running);
    assert_eq!(send(&mut lab), planned[3..]);
    assert_eq!(status(&lab.state, DRAIN), &OperationStatus::Running);
    complete_migration(&mut lab, 1, VmState::Stopped);
    assert_eq!(send(&mut lab), []);
    assert_eq!(status(&lab.state, DRAIN), &OperationStatus::Done);
    let drained = lab.state.host(host(1)).unwrap();
    assert_eq!(
        (drained.status.allocated.vms, drained.spec.cordon.as_deref()),
        (0, Some("new disks"))
    );
}

#[test]
fn failed_migration_stops_the_drain_and_a_new_drain_resumes() {
    let mut lab = lab(4);
    drain(&mut lab, DRAIN).unwrap();
    assert_eq!(send(&mut lab).len(), 2);
    report_outcome(
        &mut lab,
        1,
        MigrationOutcome::Aborted { attempt: 1, reason: "no route".to_owned() },
    );
    complete_cleanup(&mut lab, 1);
    assert_eq!(send(&mut lab), [], "no migration starts after a failure");
    let open = lab.state.operation(operation(DRAIN)).unwrap();
    let waits =
        "VM vm-1 failed to migrate: no route; stopping after the 1 migration(s) in progress";
    assert_eq!(lab.state.operation_step(open).detail, waits);
    complete_migration(&mut lab, 2, VmState::Running);
    assert_eq!(send(&mut lab), []);
    assert_eq!(status(&lab.state, DRAIN).reason(), Some("VM vm-1 failed to migrate: no route"));
    drain(&mut lab, DRAIN + 1).unwrap();
    assert_eq!(send(&mut lab).iter().map(|(id, _)| *id).collect::<Vec<_>>(), [1, 3].map(vm));
}

#[test]
fn blocked_vms_are_listed_after_all_others_have_migrated() {
    let mut lab = lab(2);
    put(&mut lab, 3, VmState::Paused);
    let mut picky = crate::fixture::new_vm(4, "picky");
    picky.spec.host_labels = Labels::from_pairs(["rack=a"]).unwrap();
    lab.label(1, ["rack=a"]);
    lab.apply(VmCommand::Create(picky)).unwrap();
    put(&mut lab, 4, VmState::Running);
    // The operation that created the paused VM is still unfinished, and the host drain would wait
    // for it. Advance the clock so that the operation times out.
    lab.now += 3600;
    drain(&mut lab, DRAIN).unwrap();
    send(&mut lab);
    for n in [1, 2] {
        complete_migration(&mut lab, n, VmState::Running);
    }
    send(&mut lab);
    assert_eq!(
        status(&lab.state, DRAIN).reason(),
        Some(
            "2 VM(s) cannot migrate: picky: no host can take it: host h2: it lacks the label rack=a / \
             host h3: it lacks the label rack=a; vm-3: its hypervisor paused it; resume it or stop it first"
        )
    );
}

#[test]
fn drain_waits_for_a_disconnected_host_and_can_be_cancelled() {
    let mut lab = lab(3);
    let set_connectivity =
        |to| Command::Host(HostCommand::SetConnectivity { hosts: vec![(host(1), to)] });
    lab.apply(set_connectivity(Connectivity::Disconnected)).unwrap();
    let rejection = drain(&mut lab, DRAIN).unwrap_err();
    assert_eq!(rejection.message, "cannot drain host h1: it is disconnected");
    lab.apply(set_connectivity(Connectivity::Connected)).unwrap();
    drain(&mut lab, DRAIN).unwrap();
    assert!(drain(&mut lab, DRAIN + 1).unwrap_err().message.contains("already being drained"));
    lab.apply(set_connectivity(Connectivity::Disconnected)).unwrap();
    assert_eq!(drain_commands(&lab), []);
    lab.apply(set_connectivity(Connectivity::Connected)).unwrap();
    assert_eq!(drain_commands(&lab).len(), 2);
    lab.apply(OperationCommand::Cancel { operation: operation(DRAIN) }).unwrap();
    assert_eq!(status(&lab.state, DRAIN).to_string(), "cancelled");
    assert_eq!(drain_commands(&lab), []);
    assert!(lab.state.host(host(1)).unwrap().spec.cordon.is_some(), "the host stays cordoned");

    drain(&mut lab, DRAIN + 2).unwrap();
    lab.apply(HostCommand::Uncordon { host: host(1) }).unwrap();
    assert_eq!(status(&lab.state, DRAIN + 2).reason(), Some("the host was uncordoned"));
}

/// Returns the commands that a freshly started fleet controller would propose.
fn drain_commands(lab: &Fixture) -> Vec<Command> {
    let mut fleet = FleetController::new(Duration::ZERO, Duration::from_secs(10));
    fleet.reconcile(Duration::from_secs(1), lab.clock(), &lab.state)
}

#[test]
fn cancelling_a_migration_stops_the_drain_but_stopping_a_vm_does_not() {
    let mut lab = lab(3);
    drain(&mut lab, DRAIN).unwrap();
    send(&mut lab);
    lab.act(1, VmAction::Stop(StopMode::Force), 800).unwrap();
    assert_eq!(lab.state.host(host(1)).unwrap().status.drain.as_ref().unwrap().failure, None);
    let second = lab.state.open_operation_of(vm(2)).unwrap().meta.id;
    lab.apply(OperationCommand::Cancel { operation: second }).unwrap();
    let failure = lab.state.host(host(1)).unwrap().status.drain.as_ref().unwrap().failure.clone();
    assert_eq!(failure.as_deref(), Some("VM vm-2 had its migration cancelled by system"));
}

#[test]
fn plan_migrates_a_vm_with_snapshots() {
    let mut lab = lab(1);
    let revision = lab.state.vm(vm(1)).unwrap().status.revision;
    let seen = ObservedVm::new(vm(1), revision, VmState::Running);
    observe(&mut lab, host(1), revision, ObservedVm { has_snapshots: true, ..seen });
    let planned = drain::plan(&lab.state, lab.state.host(host(1)).unwrap()).next().unwrap().1;
    assert!(matches!(planned, DrainAction::Migrate(_)), "{planned:?}");
}

#[test]
fn host_may_evacuate_only_its_own_vms_whose_policy_is_to_migrate() {
    let mut lab = lab(2);
    let spec = VmSpec { on_host_shutdown: OnHostShutdown::Migrate, ..*new_vm(1, "vm-1").spec };
    lab.edit(1, spec, 800).unwrap();
    let may = |(from, n)| drain::evacuation(&lab.state, host(from), vm(n)).is_ok();
    assert_eq!([(1, 1), (2, 1), (1, 2)].map(may), [true, false, false]);
}

#[test]
fn evacuation_avoids_hosts_that_are_shutting_down_too() {
    let mut lab = lab(1);
    let spec = VmSpec { on_host_shutdown: OnHostShutdown::Migrate, ..*new_vm(1, "vm-1").spec };
    lab.edit(1, spec, 800).unwrap();
    let mut destination_after = |n, is_shutting_down| {
        let mut inventory = lab.state.host(host(n)).unwrap().status.inventory.clone().unwrap();
        inventory.is_shutting_down = is_shutting_down;
        lab.apply(Command::Host(HostCommand::SetInventory { host: host(n), inventory })).unwrap();
        drain::evacuation(&lab.state, host(1), vm(1)).map(|(_, destination)| destination)
    };
    assert_eq!(destination_after(2, true), Ok(host(3)));
    assert!(destination_after(3, true).unwrap_err().contains("it is shutting down"));
    assert_eq!(destination_after(2, false), Ok(host(2)));
}

/// Three VMs that must share host 1. Host 2 has the most memory, but CPUs for only two of them.
fn tied_vms() -> Fixture {
    let mut lab = Fixture::new();
    lab.add_host(1, 16, 16);
    lab.add_host(2, 4, 64);
    for n in 1..=3 {
        let (mut new, selector) =
            (new_vm(n, &format!("vm-{n}")), Labels::from_pairs(["app=shop"]).unwrap());
        new.spec.labels = selector.clone();
        new.spec.placement.affinity =
            vec![AffinityRule { selector, topology: FailureDomain::Host, weight: None }];
        lab.apply(VmCommand::Create(new)).unwrap();
        put(&mut lab, n, VmState::Running);
    }
    lab
}

fn destinations(lab: &Fixture) -> Vec<HostId> {
    lab.state.vms().filter_map(|vm| Some(vm.status.migration.as_ref()?.peer)).collect()
}

#[test]
fn vms_with_hard_affinity_leave_together_or_not_at_all() {
    let mut lab = tied_vms();
    drain_by(&mut lab, DRAIN, 1).unwrap();
    assert_eq!(send(&mut lab), []);
    assert!(status(&lab.state, DRAIN).reason().unwrap().contains("no host can take all 3 VMs"));
    lab.add_host(3, 6, 4);
    drain_by(&mut lab, DRAIN + 1, 1).unwrap();
    send(&mut lab);
    assert_eq!(destinations(&lab), [host(3); 3]);
    (1..=3).for_each(|n| complete_migration(&mut lab, n, VmState::Running));
    send(&mut lab);
    assert_eq!(status(&lab.state, DRAIN + 1), &OperationStatus::Done);
}

#[test]
fn next_drain_reunites_vms_that_failed_migrations_have_separated() {
    let mut lab = tied_vms();
    lab.add_host(3, 6, 4);
    drain(&mut lab, DRAIN).unwrap();
    send(&mut lab);
    complete_migration(&mut lab, 1, VmState::Running);
    for n in 2..=3 {
        report_outcome(&mut lab, n, MigrationOutcome::Aborted { attempt: 1, reason: "cut".into() });
        complete_cleanup(&mut lab, n);
    }
    assert_eq!(send(&mut lab), []);
    assert!(lab.conditions().iter().any(|it| it.starts_with("vm-rule-broken")));
    drain(&mut lab, DRAIN + 1).unwrap();
    send(&mut lab);
    assert_eq!(destinations(&lab), [host(3); 2]);
}
