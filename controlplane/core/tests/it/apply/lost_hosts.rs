//! Tests of hosts that are lost or unreachable during a migration or clone.

use novacron_controlplane_core::command::{
    FailoverScope, HostCommand, NewClone, OperationCommand, StartPolicy, VmAction, VmCommand,
};
use novacron_controlplane_core::constraints;
use novacron_controlplane_core::scheduler::failover;
use novacron_protocol::HostId;
use novacron_protocol::host::Connectivity;
use novacron_protocol::migration::{MigrationOutcome, MigrationRole};
use novacron_protocol::vm::{DiskRetention, TargetState, VmState};
use novacron_protocol::wire::desired::ObservedVm;

use crate::fixture::{self, Fixture, host, operation, vm};

fn set(lab: &mut Fixture, host: HostId, connectivity: Connectivity) {
    lab.apply(HostCommand::SetConnectivity { hosts: vec![(host, connectivity)] }).unwrap();
}

/// A cluster with one running VM that is migrating from host 1 to host 2.
fn moving() -> Fixture {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    lab.run_vm(1, "web", 1);
    let to = Some(host(2));
    lab.apply(VmCommand::Migrate {
        vm: vm(1),
        to,
        operation: operation(50),
        expected: None,
        auto_converge: false,
    })
    .unwrap();
    lab
}

/// Reports that `host` has removed its copy of the VM.
fn report_absent(lab: &mut Fixture, host: HostId) {
    let desired = lab.state.desired_set(host).unwrap();
    let entry = desired.vms.iter().find(|it| it.id == vm(1)).unwrap();
    assert_eq!(entry.target, TargetState::Absent);
    let vms = vec![ObservedVm::new(vm(1), entry.revision, VmState::Absent)];
    lab.apply(HostCommand::Observe { host, generation: desired.generation, vms }).unwrap();
}

#[test]
fn lost_migration_source_can_be_removed() {
    let mut lab = moving();
    set(&mut lab, host(1), Connectivity::Disconnected);
    lab.now += 60;
    set(&mut lab, host(2), Connectivity::Disconnected);
    let rejection = lab.apply(HostCommand::RemoveLost { host: host(1) }).unwrap_err();
    assert!(rejection.message.contains("reconnect one of the two hosts first"), "{rejection:?}");
    set(&mut lab, host(2), Connectivity::Connected);
    lab.apply(HostCommand::RemoveLost { host: host(1) }).unwrap();

    let known = lab.state.vm(vm(1)).unwrap();
    assert_eq!(
        (known.status.host, known.status.target, known.status.migration.clone()),
        (None, TargetState::Stopped, None)
    );
    assert_eq!(lab.state.host(host(2)).unwrap().status.allocated.vms, 0);
    let reasons = constraints::reasons_against(&lab.state, known, lab.state.host(host(2)).unwrap());
    assert_eq!(reasons, [constraints::FilterReason::Leftover]);
    assert_eq!(
        lab.state.desired_set(host(2)).unwrap().vms[0].retention,
        DiskRetention::All,
        "the transferred disks may be complete"
    );
    report_absent(&mut lab, host(2));
    lab.apply(VmCommand::Place { vm: vm(1), host: host(2) }).unwrap();
}

#[test]
fn vm_returns_to_the_source_when_the_destination_is_lost_during_switchover() {
    let mut lab = moving();
    set(&mut lab, host(2), Connectivity::Disconnected);
    let desired = lab.state.desired_set(host(1)).unwrap();
    let ran = ObservedVm::new(vm(1), desired.vms[0].revision, VmState::Running);
    let vms = vec![ObservedVm {
        migration_outcome: Some(MigrationOutcome::Completed { attempt: 1 }),
        ..ran
    }];
    lab.apply(HostCommand::Observe { host: host(1), generation: desired.generation, vms }).unwrap();
    assert_eq!(lab.state.vm(vm(1)).unwrap().status.host, Some(host(2)));
    lab.now += 60;
    lab.apply(HostCommand::RemoveLost { host: host(2) }).unwrap();

    let entry = lab.state.desired_set(host(1)).unwrap().vms.remove(0);
    assert_eq!(
        (entry.migration_role, entry.target),
        (MigrationRole::Resident, TargetState::Stopped)
    );
    assert!(entry.epoch > desired.vms[0].epoch, "the source must fence the lost host");
    assert_eq!(lab.state.host(host(1)).unwrap().status.allocated.vms, 1);
    assert!(!lab.state.operation(operation(50)).unwrap().is_open());
    lab.act(1, VmAction::Start, 51).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    assert!(!lab.state.operation(operation(51)).unwrap().is_open());
}

#[test]
fn vm_fails_over_after_losing_both_destination_and_source() {
    let mut lab = moving();
    lab.add_host(3, 8, 8);
    set(&mut lab, host(2), Connectivity::Disconnected);
    let desired = lab.state.desired_set(host(1)).unwrap();
    let outcome = Some(MigrationOutcome::Aborted { attempt: 1, reason: "no answer".to_owned() });
    let runs = ObservedVm::new(vm(1), desired.vms[0].revision, VmState::Running);
    let vms = vec![ObservedVm { migration_outcome: outcome, ..runs }];
    lab.apply(HostCommand::Observe { host: host(1), generation: desired.generation, vms }).unwrap();
    set(&mut lab, host(1), Connectivity::Disconnected);
    lab.apply(HostCommand::ConfirmDown { host: host(1), vms: FailoverScope::All }).unwrap();

    let lost = lab.state.host(host(1)).unwrap();
    let moves = failover::moves(&mut lab.state.clone(), &[lost], &[].into(), |_| true)
        .remove(&host(1))
        .unwrap();
    lab.apply(HostCommand::FailOver { host: host(1), generation: lost.status.generation, moves })
        .unwrap();
    let known = lab.state.vm(vm(1)).unwrap();
    assert_eq!((known.status.host, &known.status.migration), (Some(host(3)), &None));
    report_absent(&mut lab, host(2));
}

#[test]
fn deleted_vm_is_purged_when_its_destination_is_lost() {
    let mut lab = moving();
    set(&mut lab, host(2), Connectivity::Disconnected);
    lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 51).unwrap();
    lab.report(1, VmState::Absent, "").unwrap();
    assert!(lab.state.vm(vm(1)).is_some(), "the destination may still have a copy");
    lab.now += 60;
    lab.apply(HostCommand::RemoveLost { host: host(2) }).unwrap();
    assert_eq!(lab.state.vm(vm(1)), None);
    assert_eq!(lab.state.host(host(1)).unwrap().status.allocated.vms, 0);
}

#[test]
fn expired_clone_on_an_unreachable_host_is_kept() {
    for (connectivity, target) in [
        (Connectivity::Connected, TargetState::Absent),
        (Connectivity::Disconnected, TargetState::Running),
    ] {
        let mut lab = Fixture::new();
        lab.add_host(1, 8, 8);
        lab.run_vm(1, "web", 1);
        let name = fixture::name("copy");
        let new = NewClone {
            network_config: None,
            id: vm(2),
            name,
            start: StartPolicy::Start,
            operation: operation(60),
        };
        lab.apply(VmCommand::Clone { source: vm(1), new, expected: None }).unwrap();
        set(&mut lab, host(1), connectivity);
        lab.now += 40 * 24 * 3_600;
        lab.apply(OperationCommand::Expire { operations: vec![operation(60)] }).unwrap();
        assert!(!lab.state.operation(operation(60)).unwrap().is_open());
        assert_eq!(
            lab.state.vm(vm(2)).unwrap().status.target,
            target,
            "its host is {connectivity}"
        );
    }
}

#[test]
fn cancelled_creation_on_an_unreachable_host_keeps_the_disks() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    let new = fixture::new_vm(1, "web");
    let operation = new.operation;
    lab.apply(VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    set(&mut lab, host(1), Connectivity::Disconnected);
    lab.apply(OperationCommand::Cancel { operation }).unwrap();
    assert_eq!(lab.state.desired_set(host(1)).unwrap().vms[0].retention, DiskRetention::All);
}

#[test]
fn failed_clone_keeps_its_disks_only_if_it_may_have_run_unobserved() {
    for (meanwhile, retention) in [
        (Connectivity::Connected, DiskRetention::Volumes),
        (Connectivity::Disconnected, DiskRetention::All),
    ] {
        let mut lab = Fixture::new();
        lab.add_host(1, 8, 8);
        lab.run_vm(1, "web", 1);
        let new = NewClone {
            network_config: None,
            id: vm(2),
            name: fixture::name("copy"),
            start: StartPolicy::Start,
            operation: operation(60),
        };
        lab.apply(VmCommand::Clone { source: vm(1), new, expected: None }).unwrap();
        set(&mut lab, host(1), meanwhile);
        lab.now += 600;
        set(&mut lab, host(1), Connectivity::Connected);
        lab.report(2, VmState::Failed, "the guest crashed").unwrap();
        let clone = lab.state.desired_set(host(1)).unwrap().vms.remove(1);
        assert_eq!((clone.target, clone.retention), (TargetState::Absent, retention));
    }
}
