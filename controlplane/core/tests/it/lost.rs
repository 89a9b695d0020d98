//! Hosts that are lost for good, or not heard, while something was under way with their VMs.

use crate::fixture::{Fixture, host, operation, vm};
use novacron_controlplane_core::command::{GivenUp, NewClone, StartPolicy, VmAction};
use novacron_controlplane_core::{Command, failover, placement};
use novacron_protocol::HostId;
use novacron_protocol::host::Connectivity;
use novacron_protocol::migration::{Motion, Verdict};
use novacron_protocol::vm::{Keeps, ObservedVm, Target, VmState};

fn set(lab: &mut Fixture, host: HostId, connectivity: Connectivity) {
    lab.apply(Command::SetConnectivity { hosts: vec![(host, connectivity)] }).unwrap();
}

/// The first of two hosts has a VM that runs, and is on its way to the second.
fn moving() -> Fixture {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    lab.run_vm(1, "web", 1);
    let to = Some(host(2));
    lab.apply(Command::MigrateVm { vm: vm(1), to, operation: operation(50), expected: None })
        .unwrap();
    lab
}

/// A host says that nothing is left of the VM that it was to get or to keep.
fn report_absent(lab: &mut Fixture, host: HostId) {
    let told = lab.state.desired_set(host).unwrap();
    let entry = told.vms.iter().find(|it| it.id == vm(1)).unwrap();
    assert_eq!(entry.target, Target::Absent);
    let vms = vec![ObservedVm::new(vm(1), entry.revision, VmState::Absent)];
    lab.apply(Command::Observe { host, generation: told.generation, vms }).unwrap();
}

#[test]
fn a_host_that_dies_while_a_vm_leaves_it_can_be_removed() {
    let mut lab = moving();
    set(&mut lab, host(1), Connectivity::Disconnected);
    lab.now += 60;
    set(&mut lab, host(2), Connectivity::Disconnected);
    let refusal = lab.apply(Command::RemoveLostHost { host: host(1) }).unwrap_err();
    assert!(refusal.message.contains("bring one of them back first"), "{refusal:?}");
    set(&mut lab, host(2), Connectivity::Connected);
    lab.apply(Command::RemoveLostHost { host: host(1) }).unwrap();

    let known = lab.state.vm(vm(1)).unwrap();
    assert_eq!((known.host, known.target, known.migration.clone()), (None, Target::Stopped, None));
    assert_eq!(lab.state.host(host(2)).unwrap().allocated.vms, 0);
    let reasons = placement::reasons_against(&lab.state, known, lab.state.host(host(2)).unwrap());
    assert_eq!(reasons, [placement::Against::Leftover]);
    assert_eq!(lab.state.desired_set(host(2)).unwrap().vms[0].keeps, Keeps::All, "it may be whole");
    report_absent(&mut lab, host(2));
    lab.apply(Command::Place { vm: vm(1), host: host(2) }).unwrap();
}

#[test]
fn a_vm_returns_to_its_old_disks_when_the_host_that_it_was_given_to_is_lost() {
    let mut lab = moving();
    set(&mut lab, host(2), Connectivity::Disconnected);
    let told = lab.state.desired_set(host(1)).unwrap();
    let ran = ObservedVm::new(vm(1), told.vms[0].revision, VmState::Running);
    let vms = vec![ObservedVm { verdict: Some(Verdict::Left { attempt: 1 }), ..ran }];
    lab.apply(Command::Observe { host: host(1), generation: told.generation, vms }).unwrap();
    assert_eq!(lab.state.vm(vm(1)).unwrap().host, Some(host(2)));
    lab.now += 60;
    lab.apply(Command::RemoveLostHost { host: host(2) }).unwrap();

    let entry = lab.state.desired_set(host(1)).unwrap().vms.remove(0);
    assert_eq!((entry.motion, entry.target), (Motion::Here, Target::Stopped));
    assert_eq!(lab.state.host(host(1)).unwrap().allocated.vms, 1);
    assert!(!lab.state.operation(operation(50)).unwrap().is_open());
    lab.act(1, VmAction::Start, 51).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    assert!(!lab.state.operation(operation(51)).unwrap().is_open());
}

#[test]
fn a_vm_that_stayed_because_its_next_host_died_outlives_its_own_host_too() {
    let mut lab = moving();
    lab.add_host(3, 8, 8);
    set(&mut lab, host(2), Connectivity::Disconnected);
    let told = lab.state.desired_set(host(1)).unwrap();
    let verdict = Some(Verdict::Stayed { attempt: 1, reason: "no answer".to_owned() });
    let runs = ObservedVm::new(vm(1), told.vms[0].revision, VmState::Running);
    let vms = vec![ObservedVm { verdict, ..runs }];
    lab.apply(Command::Observe { host: host(1), generation: told.generation, vms }).unwrap();
    set(&mut lab, host(1), Connectivity::Disconnected);
    lab.apply(Command::ConfirmDown { host: host(1), vms: GivenUp::All }).unwrap();

    let lost = lab.state.host(host(1)).unwrap();
    let moves = failover::moves(&mut lab.state.clone(), &[lost]).remove(&host(1)).unwrap();
    lab.apply(Command::FailOver { host: host(1), generation: lost.generation, moves }).unwrap();
    let known = lab.state.vm(vm(1)).unwrap();
    assert_eq!((known.host, &known.migration), (Some(host(3)), &None));
    report_absent(&mut lab, host(2));
}

#[test]
fn a_deleted_vm_is_forgotten_when_the_host_that_it_was_to_go_to_is_lost() {
    let mut lab = moving();
    set(&mut lab, host(2), Connectivity::Disconnected);
    lab.act(1, VmAction::Delete, 51).unwrap();
    lab.report(1, VmState::Absent, "").unwrap();
    assert!(lab.state.vm(vm(1)).is_some(), "the other host may have something of it");
    lab.now += 60;
    lab.apply(Command::RemoveLostHost { host: host(2) }).unwrap();
    assert_eq!(lab.state.vm(vm(1)), None);
    assert_eq!(lab.state.host(host(1)).unwrap().allocated.vms, 0);
}

#[test]
fn a_clone_on_a_host_that_is_not_heard_is_not_removed_for_being_late() {
    for (connectivity, target) in
        [(Connectivity::Connected, Target::Absent), (Connectivity::Disconnected, Target::Running)]
    {
        let mut lab = Fixture::new();
        lab.add_host(1, 8, 8);
        lab.run_vm(1, "web", 1);
        let name = crate::fixture::name("copy");
        let new = NewClone { id: vm(2), name, start: StartPolicy::Start, operation: operation(60) };
        lab.apply(Command::CloneVm { source: vm(1), new, expected: None }).unwrap();
        set(&mut lab, host(1), connectivity);
        lab.now += 40 * 24 * 3_600;
        lab.apply(Command::ExpireOperations { operations: vec![operation(60)] }).unwrap();
        assert!(!lab.state.operation(operation(60)).unwrap().is_open());
        assert_eq!(lab.state.vm(vm(2)).unwrap().target, target, "its host is {connectivity}");
    }
}
