//! Tests of restores that a person on site requests, and of other replacements of disks.

use novacron_protocol::OperationId;
use novacron_protocol::migration::MigrationRole;

use super::*;
use crate::vm::RestoreRejection;

fn host_with(vm: DesiredVm, state: DomainState) -> HostReconciler {
    let journal = JournalState { desired: set(1, vec![vm]), ..JournalState::default() };
    let mut host = reconciler(Duration::ZERO, journal);
    grant(&mut host, Duration::ZERO, Duration::ZERO);
    actions(&mut host);
    host.handle_observed(MS, &[DomainInfo::new(vm_id(1), state)]);
    host
}

fn stopped() -> DesiredVm {
    DesiredVm { target: TargetState::Stopped, ..desired_vm(1) }
}

fn id() -> OperationId {
    OperationId::from_uuid(vm_id(9).as_uuid())
}

#[test]
fn local_restore_needs_a_stopped_vm_of_this_host() {
    let from = HostId::from_uuid(vm_id(2).as_uuid());
    let migration_role = MigrationRole::Destination { attempt: 1, from };
    for (vm, state, rejection) in [
        (desired_vm(1), DomainState::Off, RestoreRejection::NotStopped),
        (stopped(), DomainState::On, RestoreRejection::Stopping),
        (DesiredVm { migration_role, ..stopped() }, DomainState::Off, RestoreRejection::NotOwned),
    ] {
        assert_eq!(host_with(vm, state).begin_local_restore(vm_id(1), id()), Err(rejection));
    }
}

#[test]
fn local_restore_says_that_the_guest_is_still_shutting_down() {
    let mut host = host_with(stopped(), DomainState::On);
    assert_eq!(tasks(&mut host).len(), 1);
    assert_eq!(host.begin_local_restore(vm_id(1), id()), Err(RestoreRejection::Stopping));
}

#[test]
fn new_desired_set_waits_for_a_local_restore() {
    for (target, step) in [(TargetState::Running, "prepare"), (TargetState::Absent, "remove")] {
        let mut host = host_with(stopped(), DomainState::Off);
        host.begin_local_restore(vm_id(1), id()).unwrap();
        assert_eq!(host.begin_local_restore(vm_id(1), id()), Err(RestoreRejection::Busy));
        assert!(!host.may_replicate(vm_id(1)) && !host.may_back_up(vm_id(1)));

        let next = DesiredVm { target, revision: Generation(2), ..desired_vm(1) };
        host.handle_desired(MS, set(2, vec![next])).unwrap();
        while host.generation() != Generation(2) {
            assert_eq!(tasks(&mut host), []);
            host.handle_persisted(MS);
        }
        assert_eq!(tasks(&mut host), []);

        let ended = ObservedRestore { id: id(), percent: 90, has_ended: true, error: None };
        host.handle_local_restore(MS * 100, vm_id(1), ended);
        assert_eq!(tasks(&mut host), []);
        host.handle_observed(MS * 100, &[DomainInfo::new(vm_id(1), DomainState::Off)]);
        assert_eq!(tasks(&mut host), [(vm_id(1), step)]);
    }
}

#[test]
fn replication_waits_for_an_action_that_changes_the_disks() {
    for (kind, waits) in [
        (OneShotKind::Revert("before".parse().unwrap()), true),
        (OneShotKind::LiveUpdate { complete: true }, true),
        (OneShotKind::Reset, false),
    ] {
        let mut host = host_with(desired_vm(1), DomainState::On);
        let action = Some(OneShotAction { number: 1, kind });
        let next = DesiredVm { action, revision: Generation(2), ..desired_vm(1) };
        host.handle_desired(MS, set(2, vec![next])).unwrap();
        while host.generation() != Generation(2) {
            actions(&mut host);
            host.handle_persisted(MS);
        }
        assert_eq!(host.awaits_disk_change(vm_id(1)), waits);
    }
}
