//! Reservations hold capacity and quota, and give them back however they end.

use std::time::Duration;

use novacron_controlplane_core::command::{FederationCommand, HostCommand, VmCommand};
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::resources::federation::reservation::{
    ReservationCommand, ReservationSpec,
};
use novacron_controlplane_core::resources::host::{HostSpec, ResourceUsage};
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Command, RejectionCode, State};
use novacron_protocol::identity::project::QuotaUsage;
use novacron_protocol::vm::{DataDisk, VmSpec};
use novacron_protocol::{ByteCount, Millis, ObjectId};
use proptest::prelude::{ProptestConfig, any, prop, proptest};

use crate::fixture::{Fixture, code, event_lines, host, id, name, new_vm, vm};

const TTL_S: u64 = 60;

fn reserve_spec(lab: &mut Fixture, vm_name: &str, spec: Box<VmSpec>) -> ApplyResult {
    let (id, ttl) = (ObjectId::from_uuid(id(5_000 + u128::from(lab.index))), Millis(TTL_S * 1000));
    let command = ReservationCommand::Reserve { id, name: name(vm_name), spec, ttl };
    lab.apply(FederationCommand::Reservation(command))
}

/// Reserves 2 CPUs and 1 GiB of memory.
fn reserve(lab: &mut Fixture, vm_name: &str) -> ApplyResult {
    reserve_spec(lab, vm_name, new_vm(0, vm_name).spec)
}

/// A cluster with room for one VM.
fn small_lab() -> Fixture {
    let mut lab = Fixture::new();
    lab.add_host(1, 64, 1);
    lab
}

fn limit_vms(lab: &mut Fixture, vms: u32) {
    let mut project = Manifest::from(lab.state.project("default").unwrap());
    project.spec.quota.vms = Some(vms);
    lab.apply(Command::update(project, None)).unwrap();
}

fn quota_usage(lab: &Fixture) -> QuotaUsage {
    lab.state.quota_usage(lab.state.project("default").unwrap())
}

fn held(lab: &Fixture) -> usize {
    lab.state.store::<ReservationSpec>().len()
}

/// Runs one pass of a new leader, which knows nothing but the state.
fn run_new_leader(lab: &mut Fixture) {
    let mut leader = FleetController::new(Duration::ZERO, Duration::from_secs(10));
    for command in leader.reconcile(Duration::ZERO, lab.clock(), &lab.state) {
        lab.apply(command).unwrap();
    }
}

#[test]
fn reserved_capacity_goes_only_to_the_vm_of_that_name() {
    let mut lab = small_lab();
    reserve(&mut lab, "web").unwrap();
    assert_eq!(code(reserve(&mut lab, "db")), RejectionCode::Infeasible);
    lab.create_vm(1, "db").unwrap();
    let placed = lab.apply(VmCommand::Place { vm: vm(1), host: host(1) });
    assert_eq!(code(placed), RejectionCode::Infeasible);

    lab.create_vm(2, "web").unwrap();
    let web = lab.state.vm(vm(2)).unwrap();
    assert_eq!((web.status.host, held(&lab)), (Some(host(1)), 0));
    assert_eq!(lab.state.host(host(1)).unwrap().status.allocated, web.usage());
    assert_eq!(code(reserve(&mut lab, "web")), RejectionCode::NameTaken);
}

#[test]
fn a_reservation_counts_towards_the_quota_once() {
    let mut lab = Fixture::new();
    lab.add_host(1, 64, 64);
    limit_vms(&mut lab, 1);
    reserve(&mut lab, "web").unwrap();
    reserve(&mut lab, "web").unwrap();
    let reserved = quota_usage(&lab);
    assert_eq!((reserved.vms, reserved.vcpus, held(&lab)), (1, 2, 1));
    assert_eq!(code(reserve(&mut lab, "db")), RejectionCode::QuotaExceeded);
    assert_eq!(code(lab.create_vm(1, "db")), RejectionCode::QuotaExceeded);
    lab.create_vm(2, "web").unwrap();
    assert_eq!(quota_usage(&lab), reserved);
}

#[test]
fn a_reservation_holds_space_in_a_shared_pool() {
    let mut lab = Fixture::new();
    lab.add_host(1, 64, 64);
    lab.add_shared_pool("nfs");
    let size = lab.state.pool(&name("nfs")).unwrap().allocatable().unwrap();
    let mut new = new_vm(1, "db");
    new.spec.disks = vec![DataDisk {
        pool: Some(name("nfs")),
        ..DataDisk::new(name("data"), ByteCount::gib(1))
    }];
    let mut large = new.spec.clone();
    large.disks[0].size = size;
    reserve_spec(&mut lab, "web", large).unwrap();
    assert_eq!(code(lab.apply(VmCommand::Create(new))), RejectionCode::Infeasible);
}

#[test]
fn a_rejected_command_leaves_the_reservation_in_place() {
    let mut lab = small_lab();
    reserve(&mut lab, "web").unwrap();
    let observe = |lab: &Fixture| {
        let reservations = lab.state.store::<ReservationSpec>().clone();
        (reservations, lab.state.host(host(1)).cloned(), event_lines(&lab.state))
    };
    let before = observe(&lab);
    let mut new = new_vm(1, "web");
    new.spec.memory = ByteCount::gib(2);
    assert_eq!(code(reserve_spec(&mut lab, "web", new.spec.clone())), RejectionCode::Infeasible);
    new.spec.image = None;
    assert_eq!(code(lab.apply(VmCommand::Create(new))), RejectionCode::Invalid);
    assert_eq!(observe(&lab), before);
}

#[test]
fn a_vm_whose_reserved_host_was_cordoned_is_placed_elsewhere() {
    let mut lab = small_lab();
    reserve(&mut lab, "web").unwrap();
    lab.add_host(2, 64, 1);
    lab.apply(HostCommand::Cordon { host: host(1), reason: "repair".to_owned() }).unwrap();
    lab.create_vm(1, "web").unwrap();
    run_new_leader(&mut lab);
    assert_eq!(lab.state.vm(vm(1)).unwrap().status.host, Some(host(2)));
    assert_eq!(lab.state.host(host(1)).unwrap().status.allocated, ResourceUsage::default());
}

#[test]
fn a_new_leader_expires_an_unused_reservation_from_a_snapshot() {
    let mut lab = small_lab();
    reserve(&mut lab, "web").unwrap();
    lab.create_vm(1, "db").unwrap();
    lab.state = State::from_snapshot(&lab.state.to_snapshot().unwrap()).unwrap();
    lab.now += TTL_S - 1;
    lab.apply(FederationCommand::Reservation(ReservationCommand::Expire)).unwrap();
    run_new_leader(&mut lab);
    assert_eq!((held(&lab), lab.state.unplaced().count()), (1, 1));

    lab.now += 1;
    run_new_leader(&mut lab);
    run_new_leader(&mut lab);
    assert_eq!((held(&lab), lab.state.unplaced().count(), quota_usage(&lab).vms), (0, 0, 1));
    assert!(event_lines(&lab.state).contains("reservation web expired"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn no_sequence_of_commands_leaks_or_overcommits(
        steps in prop::collection::vec((0..7u8, any::<u8>()), 1..40),
    ) {
        let mut lab = small_lab();
        lab.add_host(2, 64, 2);
        limit_vms(&mut lab, 4);
        for (n, (step, pick)) in (10..).zip(steps) {
            let vm_name = format!("vm-{}", pick % 6);
            let reservation = lab.state.store::<ReservationSpec>().iter().next().map(|it| it.meta.id);
            match (step, reservation) {
                (0 | 1, _) => _ = reserve(&mut lab, &vm_name),
                (2, _) => _ = lab.create_vm(n, &vm_name),
                (3, Some(id)) => _ = lab.apply(Command::delete::<ReservationSpec>(id, None)),
                (4, _) => lab.now += TTL_S / 4,
                (5, _) => _ = lab.apply(Command::delete::<HostSpec>(host(1), None)),
                _ => run_new_leader(&mut lab),
            }
            assert!(quota_usage(&lab).vms <= 4);
            for host in lab.state.hosts() {
                assert_eq!(host.status.allocated, lab.state.usage_of(host.meta.id));
                assert!(host.status.allocated.memory <= host.capacity().memory);
            }
        }
        lab.now += TTL_S;
        run_new_leader(&mut lab);
        assert_eq!((held(&lab), quota_usage(&lab).vms as usize), (0, lab.state.vms().count()));
    }
}
