//! Emptying a host, told as stories: the leader's loop decides, and the hosts' agents are played here.

use std::time::Duration;

use crate::fixture::{Fixture, host, operation, vm};
use novacron_controlplane_core::command::VmAction;
use novacron_controlplane_core::drain::{self, Outlook};
use novacron_controlplane_core::fleet::Fleet;
use novacron_controlplane_core::operation::OperationStatus;
use novacron_controlplane_core::outcome::Applied;
use novacron_controlplane_core::{Command, State};
use novacron_protocol::host::Connectivity;
use novacron_protocol::migration::Verdict;
use novacron_protocol::vm::{ObservedVm, StopMode, VmState};
use novacron_protocol::{Generation, HostId, Labels, VmId};

const DRAIN: u128 = 900;

/// Three hosts, and VMs 1 to `vms` that run on the first.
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
    lab.apply(Command::Place { vm: vm(n), host: host(1) }).unwrap();
    lab.report(n, state, "").unwrap();
}

fn drain(lab: &mut Fixture, op: u128) -> Applied {
    drain_by(lab, op, 2)
}

fn drain_by(lab: &mut Fixture, op: u128, parallel: u32) -> Applied {
    let (reason, operation) = ("new disks".to_owned(), operation(op));
    lab.apply(Command::DrainHost { host: host(1), reason, parallel, operation })
}

/// Does what the leader proposes until it waits; gives which VMs it has sent, and where to.
fn send(lab: &mut Fixture) -> Vec<(VmId, HostId)> {
    let mut fleet = Fleet::new(Duration::ZERO, Duration::from_secs(10));
    let mut sent = Vec::new();
    for _ in 0..10 {
        let commands = fleet.reconcile(Duration::from_secs(1), lab.clock(), &lab.state);
        if commands.is_empty() {
            return sent;
        }
        for command in commands {
            if let Command::MigrateVm { vm, to: Some(to), .. } = command {
                sent.push((vm, to));
            }
            lab.apply(command).unwrap();
        }
    }
    panic!("the leader does not come to rest");
}

fn observe(lab: &mut Fixture, host: HostId, revision: Generation, seen: ObservedVm) {
    lab.apply(Command::Observe { host, generation: revision, vms: vec![seen] }).unwrap();
}

fn word(lab: &mut Fixture, n: u128, verdict: Verdict) {
    let known = lab.state.vm(vm(n)).unwrap();
    let (host, revision) = (known.host.unwrap(), known.revision);
    let seen = ObservedVm::new(vm(n), revision, VmState::Running);
    observe(lab, host, revision, ObservedVm { verdict: Some(verdict), ..seen });
}

/// Both agents' words until a VM is on its new host alone, in `state`.
fn arrive(lab: &mut Fixture, n: u128, state: VmState) {
    let attempt = lab.state.vm(vm(n)).unwrap().migration.as_ref().unwrap().attempt;
    word(lab, n, Verdict::Left { attempt });
    lab.report(n, state, "").unwrap();
    clear(lab, n);
}

/// What the other host had of a VM is removed.
fn clear(lab: &mut Fixture, n: u128) {
    let migration = lab.state.vm(vm(n)).unwrap().migration.clone().unwrap();
    let seen = ObservedVm::new(vm(n), migration.revision, VmState::Absent);
    observe(lab, migration.other, migration.revision, seen);
}

fn status(state: &State, op: u128) -> &OperationStatus {
    &state.operation(operation(op)).unwrap().status
}

#[test]
fn the_quicker_vms_arrive_the_more_of_them_leave_at_once() {
    for (seconds, at_once) in [(5, 4), (60, 2), (300, 1)] {
        let mut lab = lab(8);
        drain_by(&mut lab, DRAIN, drain::BY_PACE).unwrap();
        let first = send(&mut lab);
        assert_eq!(first.len(), 2, "nothing is known yet");
        lab.now += seconds;
        for (id, _) in &first {
            let n = (1..=8).find(|n| vm(*n) == *id).unwrap();
            arrive(&mut lab, n, VmState::Running);
        }
        assert_eq!(send(&mut lab).len(), at_once, "each took {seconds} s");
    }
}

#[test]
fn a_few_at_a_time_leave_as_planned_guests_first_until_nothing_is_left() {
    let mut lab = lab(4);
    lab.act(1, VmAction::Stop(StopMode::Force), 800).unwrap();
    lab.report(1, VmState::Stopped, "").unwrap();
    let first = lab.state.host(host(1)).unwrap();
    let planned: Vec<(VmId, HostId)> = drain::plan(&lab.state, first)
        .map(|(vm, outlook)| match outlook {
            Outlook::Goes(to) => (vm.id, to),
            other => panic!("{}: {other:?}", vm.name),
        })
        .collect();
    assert_eq!(planned.iter().map(|(id, _)| *id).collect::<Vec<_>>(), [2, 3, 4, 1].map(vm));
    drain(&mut lab, DRAIN).unwrap();
    assert_eq!(send(&mut lab), planned[..2]);
    assert_eq!(send(&mut lab), [], "two are on their way, and no more may be");
    let open = lab.state.operation(operation(DRAIN)).unwrap();
    assert_eq!(lab.state.waits_for(open), "4 VM(s) left, 2 of them on their way");
    arrive(&mut lab, 2, VmState::Running);
    assert_eq!(send(&mut lab), planned[2..3]);
    arrive(&mut lab, 3, VmState::Running);
    arrive(&mut lab, 4, VmState::Running);
    assert_eq!(send(&mut lab), planned[3..]);
    assert_eq!(status(&lab.state, DRAIN), &OperationStatus::Running);
    arrive(&mut lab, 1, VmState::Stopped);
    assert_eq!(send(&mut lab), []);
    assert_eq!(status(&lab.state, DRAIN), &OperationStatus::Done);
    let drained = lab.state.host(host(1)).unwrap();
    assert_eq!((drained.allocated.vms, drained.cordon.as_deref()), (0, Some("new disks")));
}

#[test]
fn one_that_stays_ends_the_drain_after_those_on_their_way_and_a_new_one_goes_on() {
    let mut lab = lab(4);
    drain(&mut lab, DRAIN).unwrap();
    assert_eq!(send(&mut lab).len(), 2);
    word(&mut lab, 1, Verdict::Stayed { attempt: 1, reason: "no route".to_owned() });
    clear(&mut lab, 1);
    assert_eq!(send(&mut lab), [], "whatever broke one will break the next");
    let open = lab.state.operation(operation(DRAIN)).unwrap();
    let waits = "VM vm-1 stayed: no route; 1 VM(s) still arrive, and no more follow";
    assert_eq!(lab.state.waits_for(open), waits);
    arrive(&mut lab, 2, VmState::Running);
    assert_eq!(send(&mut lab), []);
    assert_eq!(status(&lab.state, DRAIN).reason(), Some("VM vm-1 stayed: no route"));
    drain(&mut lab, DRAIN + 1).unwrap();
    assert_eq!(send(&mut lab).iter().map(|(id, _)| *id).collect::<Vec<_>>(), [1, 3].map(vm));
}

#[test]
fn what_cannot_leave_is_named_with_its_reason_after_the_rest_has_left() {
    let mut lab = lab(2);
    put(&mut lab, 3, VmState::Paused);
    let mut picky = crate::fixture::new_vm(4, "picky");
    picky.spec.host_labels = Labels::from_pairs(["rack=a"]).unwrap();
    let mut first = lab.state.host(host(1)).unwrap().inventory.clone().unwrap();
    first.labels = picky.spec.host_labels.clone();
    lab.apply(Command::SetInventory { host: host(1), inventory: first }).unwrap();
    lab.apply(Command::CreateVm(picky)).unwrap();
    put(&mut lab, 4, VmState::Running);
    // Its creation has not ended: nobody knows yet that it is paused for good.
    lab.now += 3600;
    drain(&mut lab, DRAIN).unwrap();
    send(&mut lab);
    for n in [1, 2] {
        arrive(&mut lab, n, VmState::Running);
    }
    send(&mut lab);
    assert_eq!(
        status(&lab.state, DRAIN).reason(),
        Some(
            "2 VM(s) cannot leave: picky: no host can take it: host h2: it lacks the label rack=a / \
             host h3: it lacks the label rack=a; vm-3: it is paused; resume it or stop it first"
        )
    );
}

#[test]
fn a_drain_waits_for_a_link_and_ends_when_it_is_called_off() {
    let mut lab = lab(3);
    let silent = |to| Command::SetConnectivity { hosts: vec![(host(1), to)] };
    lab.apply(silent(Connectivity::Disconnected)).unwrap();
    let refusal = drain(&mut lab, DRAIN).unwrap_err();
    assert_eq!(refusal.message, "host h1 is disconnected: nobody can send its VMs away");
    lab.apply(silent(Connectivity::Connected)).unwrap();
    drain(&mut lab, DRAIN).unwrap();
    assert!(drain(&mut lab, DRAIN + 1).unwrap_err().message.contains("already, by operation"));
    lab.apply(silent(Connectivity::Disconnected)).unwrap();
    assert_eq!(drain_commands(&lab), []);
    lab.apply(silent(Connectivity::Connected)).unwrap();
    assert_eq!(drain_commands(&lab).len(), 2);
    lab.apply(Command::CancelOperation { operation: operation(DRAIN) }).unwrap();
    assert_eq!(status(&lab.state, DRAIN).as_str(), "cancelled");
    assert_eq!(drain_commands(&lab), []);
    assert!(lab.state.host(host(1)).unwrap().cordon.is_some(), "it still takes no VMs");

    drain(&mut lab, DRAIN + 2).unwrap();
    lab.apply(Command::Uncordon { host: host(1) }).unwrap();
    assert_eq!(status(&lab.state, DRAIN + 2).reason(), Some("the host takes VMs again"));
}

/// What a drain would have done now, whoever is heard.
fn drain_commands(lab: &Fixture) -> Vec<Command> {
    let mut fleet = Fleet::new(Duration::ZERO, Duration::from_secs(10));
    fleet.reconcile(Duration::from_secs(1), lab.clock(), &lab.state)
}

#[test]
fn calling_one_vm_back_ends_its_drain_and_stopping_one_does_not() {
    let mut lab = lab(3);
    drain(&mut lab, DRAIN).unwrap();
    send(&mut lab);
    lab.act(1, VmAction::Stop(StopMode::Force), 800).unwrap();
    assert_eq!(lab.state.host(host(1)).unwrap().drain.as_ref().unwrap().trouble, None);
    let second = lab.state.open_operation_of(vm(2)).unwrap().id;
    lab.apply(Command::CancelOperation { operation: second }).unwrap();
    let trouble = lab.state.host(host(1)).unwrap().drain.as_ref().unwrap().trouble.clone();
    assert_eq!(trouble.as_deref(), Some("VM vm-2 was called back by system"));
}

#[test]
fn a_plan_names_a_vm_that_its_snapshots_keep_where_it_is() {
    let mut lab = lab(1);
    let revision = lab.state.vm(vm(1)).unwrap().revision;
    let seen = ObservedVm::new(vm(1), revision, VmState::Running);
    observe(&mut lab, host(1), revision, ObservedVm { has_snapshots: true, ..seen });
    let planned = drain::plan(&lab.state, lab.state.host(host(1)).unwrap()).next().unwrap().1;
    let why = "it has snapshots, which cannot go along; delete them first";
    assert_eq!(planned, Outlook::Stays(why.to_owned()));
}
