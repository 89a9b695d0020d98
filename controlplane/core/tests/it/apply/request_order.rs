//! A request does not overtake an earlier snapshot, revert or backup of its VM.

use novacron_controlplane_core::State;
use novacron_controlplane_core::command::{OperationCommand, VmAction};
use novacron_protocol::ByteCount;
use novacron_protocol::vm::{DataDisk, DiskRetention, OneShotKind, StopMode, TargetState, VmState};
use novacron_protocol::wire::desired::DesiredVm;

use super::backups::{cluster, jobs, report, start};
use super::restores::{backed_up, in_place};
use crate::fixture::{Fixture, field, host, name, new_vm, operation};

const DELETE: VmAction = VmAction::Delete { keep_disks: false, purge: false };

fn desired(lab: &Fixture) -> DesiredVm {
    lab.state.desired_set(host(1)).unwrap().vms.remove(0)
}

/// The phase of an open operation, or its result.
fn phase(lab: &Fixture, n: u128) -> String {
    let found = lab.state.operation(operation(n)).unwrap();
    match found.is_open() {
        true => lab.state.operation_step(found).phase,
        false => found.status.state.to_string(),
    }
}

/// A snapshot, a revert and a stop, none of which the host has reported.
fn three_requests() -> Fixture {
    let mut lab = cluster();
    let mut spec = *new_vm(1, "db").spec;
    let size = ByteCount::gib(1);
    spec.disks = vec![DataDisk::new(name("data"), size)];
    lab.edit(1, spec, 9).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    // The ids descend, as they do if a clock steps back.
    lab.act(1, VmAction::TakeSnapshot(name("two")), 3).unwrap();
    lab.act(1, VmAction::Revert(name("one")), 2).unwrap();
    lab.act(1, VmAction::Stop(StopMode::Graceful), 1).unwrap();
    lab
}

fn phases(lab: &Fixture) -> [String; 3] {
    [3, 2, 1].map(|n| phase(lab, n))
}

#[test]
fn snapshot_revert_and_stop_run_in_the_order_of_their_acceptance() {
    let mut lab = three_requests();
    assert_eq!(phases(&lab), ["applying", "queued", "queued"]);
    lab.state = State::from_snapshot(&lab.state.to_snapshot().unwrap()).unwrap();
    for action in [OneShotKind::TakeSnapshot(name("two")), OneShotKind::Revert(name("one"))] {
        let sent = desired(&lab);
        assert_eq!((sent.action.unwrap().kind, sent.target), (action, TargetState::Running));
        lab.report(1, VmState::Running, "").unwrap();
    }
    lab.report(1, VmState::Stopped, "").unwrap();
    assert_eq!(phases(&lab), ["done"; 3]);
}

#[test]
fn only_a_stop_runs_after_a_failed_snapshot() {
    let mut lab = three_requests();
    lab.now += 20 * 60;
    lab.apply(OperationCommand::Expire { operations: [3, 2, 1].map(operation).into() }).unwrap();
    assert_eq!(phases(&lab), ["failed", "failed", "applying"]);
    assert_eq!((desired(&lab).action, desired(&lab).target), (None, TargetState::Stopped));
}

#[test]
fn forced_stop_never_waits() {
    let mut lab = three_requests();
    lab.act(1, VmAction::Stop(StopMode::Force), 4).unwrap();
    assert_eq!(phases(&lab), ["cancelled"; 3]);
    assert_eq!((desired(&lab).action, desired(&lab).stop_mode), (None, StopMode::Force));
}

#[test]
fn cancelling_a_queued_request_leaves_the_running_one_alone() {
    let mut lab = three_requests();
    let before = desired(&lab);
    lab.apply(OperationCommand::Cancel { operation: operation(2) }).unwrap();
    assert_eq!(phases(&lab), ["applying", "cancelled", "queued"]);
    assert_eq!(desired(&lab), before);
}

#[test]
fn backup_and_edit_do_not_overtake_a_revert() {
    let mut lab = cluster();
    lab.act(1, VmAction::Revert(name("one")), 2).unwrap();
    assert!(field(start(&mut lab, 1)).1.contains("revert-vm"));
    assert!(field(lab.edit(1, *new_vm(1, "db").spec, 3)).1.contains("revert-vm"));
}

#[test]
fn restore_and_deletion_run_only_after_an_earlier_backup_has_succeeded() {
    for (deletes, is_ok) in [(true, false), (true, true), (false, false), (false, true)] {
        let mut lab = backed_up(cluster());
        lab.act(1, VmAction::Stop(StopMode::Force), 3).unwrap();
        lab.report(1, VmState::Stopped, "").unwrap();
        start(&mut lab, 2).unwrap();
        let (before, job) = (desired(&lab), jobs(&lab, 1).remove(0));
        if deletes { lab.act(1, DELETE, 50) } else { lab.apply(in_place(&[])) }.unwrap();
        assert_eq!((phase(&lab, 50).as_str(), &desired(&lab)), ("queued", &before));
        report(&mut lab, 1, &job, is_ok).unwrap();
        assert_eq!([desired(&lab) != before, phase(&lab, 50) != "failed"], [is_ok; 2]);
    }
}

#[test]
fn queued_deletion_keeps_the_disks_if_a_later_one_asks_for_that() {
    let mut lab = cluster();
    start(&mut lab, 3).unwrap();
    lab.act(1, DELETE, 2).unwrap();
    lab.act(1, VmAction::Delete { keep_disks: true, purge: false }, 1).unwrap();
    let job = jobs(&lab, 1).remove(0);
    report(&mut lab, 1, &job, true).unwrap();
    assert_eq!(desired(&lab).retention, DiskRetention::All);
    lab.report(1, VmState::Absent, "").unwrap();
    assert_eq!(phases(&lab), ["done"; 3]);
}
