//! Tests of VMs whose storage fences, and of disk moves.

use novacron_protocol::storage::disk_move::{DiskMove, DiskMovePhase};
use novacron_protocol::storage::pool::{DesiredPool, PoolBackend};
use novacron_protocol::vm::DataDisk;
use novacron_protocol::{ByteCount, Name, ObjectId};

use super::*;

const LATE: Duration = Duration::from_secs(3_600);

fn ha_vm_in_pool(fences: bool) -> DesiredSet {
    let (mut vm, name): (_, Name) = (desired_vm(1), "nfs".parse().unwrap());
    let disk =
        DataDisk { pool: Some(name.clone()), ..DataDisk::new(name.clone(), ByteCount::mib(1)) };
    (vm.spec.ha, vm.spec.disks) = (HaPolicy::Restart, vec![disk]);
    let backend = PoolBackend::SharedDirectory { path: "/nfs".to_owned() };
    let pool = DesiredPool::new(ObjectId::from_uuid(vm.id.as_uuid()), name, backend);
    DesiredSet { pools: vec![DesiredPool { fences, ..pool }], ..set(1, vec![vm]) }
}

fn moving(generation: u64, phase: DiskMovePhase) -> DesiredSet {
    let request = DiskMove { attempt: 1, disk: None, from: None, to: "nfs".parse().ok(), phase };
    set(generation, vec![DesiredVm { disk_move: Some(Box::new(request)), ..desired_vm(1) }])
}

fn boot(desired: DesiredSet, state: DomainState) -> HostReconciler {
    let mut host = reconciler(MS, JournalState { desired, ..JournalState::default() });
    observe(&mut host, MS, state);
    host
}

fn observe(host: &mut HostReconciler, now: Duration, state: DomainState) {
    host.handle_timeout(now);
    assert_eq!(actions(host), [HostAction::Observe]);
    host.handle_observed(now, &[DomainInfo::new(vm_id(1), state)]);
}

#[test]
fn guest_outlives_the_lease_only_if_its_pool_fences() {
    for fences in [true, false] {
        let mut host = boot(ha_vm_in_pool(fences), DomainState::On);
        grant(&mut host, MS, MS);
        host.handle_timeout(LATE);
        assert_eq!(tasks(&mut host).is_empty(), fences);
        assert_eq!(host.protected().next().is_none(), fences);
        assert!(host.may_have_failed_over(vm_id(1)) && !host.may_run_schedules(vm_id(1)));
    }
}

#[test]
fn start_on_a_pool_that_fences_needs_the_lease_throughout() {
    let mut host = boot(ha_vm_in_pool(true), DomainState::Off);
    assert_eq!(tasks(&mut host), []);
    grant(&mut host, MS, MS);
    for (step, ends_at) in [("prepare", MS), ("define", MS), ("start", LATE), ("destroy", LATE)] {
        assert_eq!(tasks(&mut host), [(vm_id(1), step)]);
        host.handle_task_done(ends_at, vm_id(1), TaskOutcome::Done);
    }
}

#[test]
fn paused_guest_resumes_only_once_its_current_disk_is_known() {
    let mut host = boot(moving(1, DiskMovePhase::Copying), DomainState::Paused);
    let outcomes = [TaskOutcome::Unavailable(String::new()), TaskOutcome::Done];
    for (round, outcome) in (1..).zip(outcomes) {
        assert_eq!(tasks(&mut host), [(vm_id(1), "move-disk")]);
        assert_eq!(host.report().unwrap().vms[0].disk_move, None);
        host.handle_task_done(LATE * (round - 1) + MS, vm_id(1), outcome);
        observe(&mut host, LATE * round, DomainState::Paused);
    }
    assert_eq!(tasks(&mut host), [(vm_id(1), "resume")]);
}

#[test]
fn vm_does_not_start_from_the_original_of_a_moved_disk() {
    let mut host = boot(moving(1, DiskMovePhase::Copying), DomainState::Off);
    assert_eq!(tasks(&mut host), [(vm_id(1), "move-disk")]);
    host.handle_task_done(MS, vm_id(1), TaskOutcome::Done);
    observe(&mut host, LATE, DomainState::Off);
    host.handle_desired(LATE, moving(2, DiskMovePhase::Cleanup)).unwrap();
    assert_eq!(tasks(&mut host), []);
    host.handle_persisted(LATE);
    assert_eq!(tasks(&mut host), [(vm_id(1), "move-disk")]);
    host.handle_task_done(LATE, vm_id(1), TaskOutcome::Done);
    observe(&mut host, LATE * 2, DomainState::Off);
    assert_eq!(tasks(&mut host), [(vm_id(1), "prepare")]);
}
