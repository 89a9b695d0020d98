//! Moves of disks between pools, and failover on shared pools.

use novacron_controlplane_core::command::{HostCommand, OperationCommand, VmCommand};
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::scheduler::failover;
use novacron_protocol::ByteCount;
use novacron_protocol::storage::disk_move::{DiskMoveOutcome, MoveDisks};
use novacron_protocol::vm::{DataDisk, HaPolicy, VmSpec, VmState};
use novacron_protocol::wire::desired::ObservedVm;

use crate::fixture::{Fixture, field, host, name, operation, vm};

/// Two hosts, the shared pools `a` and `b`, and an HA VM with two disks of 1 GiB in `a`.
fn lab() -> Fixture {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    lab.add_shared_pool("a");
    lab.add_shared_pool("b");
    lab.run_vm(1, "db", 1);
    let disk =
        |it| DataDisk { pool: Some(name("a")), ..DataDisk::new(name(it), ByteCount::gib(1)) };
    let disks = ["data", "log"].map(disk).into();
    lab.edit(1, VmSpec { disks, ha: HaPolicy::Restart, ..db(&lab).spec.clone() }, 1).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    lab
}

fn db(lab: &Fixture) -> &Vm {
    lab.state.vm(vm(1)).unwrap()
}

fn move_to(lab: &mut Fixture, pool: Option<&str>) -> ApplyResult {
    let request = MoveDisks { pool: pool.map(name), disk: None };
    lab.apply(VmCommand::MoveDisks { vm: vm(1), request, operation: operation(2), expected: None })
}

/// Reports the end of the current phase, twice. Returns the GiB then allocated in the two pools.
fn finish_phase(lab: &mut Fixture, error: Option<&str>) -> [u64; 2] {
    let desired = db(lab).desired_on(host(1));
    let (request, error) = (desired.disk_move.unwrap(), error.map(str::to_owned));
    let outcome = DiskMoveOutcome { attempt: request.attempt, phase: request.phase, error };
    let running = ObservedVm::new(vm(1), desired.revision, VmState::Running);
    let vms = vec![ObservedVm { disk_move: Some(Box::new(outcome)), ..running }; 2];
    lab.apply(HostCommand::Observe { host: host(1), generation: desired.revision, vms }).unwrap();
    assert_eq!(lab.state.usage_of(host(1)), lab.state.host(host(1)).unwrap().status.allocated);
    ["a", "b"].map(|it| lab.state.pool_allocated(lab.state.pool(&name(it)).unwrap()).0 >> 30)
}

fn status(lab: &Fixture) -> String {
    lab.state.operation(operation(2)).unwrap().status.state.to_string()
}

pub(super) fn can_fail_over(lab: &Fixture) -> bool {
    let lost = [lab.state.host(host(1)).unwrap()];
    let moves = failover::moves(&mut lab.state.clone(), &lost, &[host(1)].into(), |_| true);
    moves.values().any(|moves| !moves.is_empty())
}

#[test]
fn disks_move_in_turn_and_the_vm_stays_put_meanwhile() {
    let mut lab = lab();
    move_to(&mut lab, Some("b")).unwrap();
    for allocated in [[2, 2], [1, 2], [1, 2], [0, 2]] {
        lab.report(1, VmState::Running, "").unwrap();
        assert_eq!((status(&lab).as_str(), can_fail_over(&lab)), ("running", false));
        assert!(field(lab.edit(1, db(&lab).spec.clone(), 3)).1.contains("is moving disk"));
        assert_eq!(finish_phase(&mut lab, None), allocated);
    }
    assert_eq!((status(&lab).as_str(), can_fail_over(&lab)), ("done", true));
}

#[test]
fn failed_move_leaves_the_spec_and_frees_the_destination() {
    let mut lab = lab();
    move_to(&mut lab, Some("b")).unwrap();
    assert_eq!(finish_phase(&mut lab, Some("no space")), [2, 0]);
    assert_eq!(status(&lab), "failed");
}

#[test]
fn switch_that_beats_a_cancellation_is_recorded() {
    let mut lab = lab();
    move_to(&mut lab, Some("b")).unwrap();
    lab.apply(OperationCommand::Cancel { operation: operation(2) }).unwrap();
    assert_eq!([finish_phase(&mut lab, None), finish_phase(&mut lab, None)], [[2, 1], [1, 1]]);
    assert_eq!(db(&lab).status.disk_move, None);
}

#[test]
fn ha_policy_must_match_the_pools() {
    let mut lab = lab();
    assert_eq!(field(move_to(&mut lab, None)).0, "ha");
    for ha in [HaPolicy::Recreate, HaPolicy::Restore] {
        assert_eq!(field(lab.edit(1, VmSpec { ha, ..db(&lab).spec.clone() }, 3)).0, "ha");
    }
}
