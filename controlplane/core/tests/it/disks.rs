//! Tests of volumes, storage pools, clones and adopted domains.

use std::time::Duration;

use novacron_controlplane_core::command::{
    HostCommand, NewClone, OperationCommand, StartPolicy, VmAction, VmCommand,
};
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::outcome::RejectionCode;
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_controlplane_core::resources::operation::{MIGRATION_TIMEOUT, OperationStatus};
use novacron_controlplane_core::{Command, State, scheduler};
use novacron_protocol::host::Connectivity;
use novacron_protocol::storage::pool::DiskCache;
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::vm::{
    DataDisk, DiskBus, DiskOrigin, DiskRetention, TargetState, VmSpec, VmState,
};
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::{ByteCount, Generation, Labels, VcpuCount, VolumeId};

use crate::fixture::{self, Fixture, code, event_lines, field, host, name, new_vm, operation, vm};

/// Makes host `n` report `volumes` in its inventory.
fn report_volumes(lab: &mut Fixture, n: u128, volumes: &[&Volume]) {
    let mut inventory = lab.state.host(host(n)).unwrap().status.inventory.clone().unwrap();
    inventory.volumes = volumes.iter().copied().cloned().collect();
    lab.apply(HostCommand::SetInventory { host: host(n), inventory }).unwrap();
}

fn volume() -> Volume {
    let (id, size) = (VolumeId::from_uuid(fixture::id(60)), ByteCount::gib(2));
    Volume { id, name: name("old-data"), size, pool: None, project: None }
}

/// Returns a data disk spec that attaches the test volume from [`volume`].
fn disk_of_volume() -> DataDisk {
    let (bus, cache, volume) = (DiskBus::Virtio, DiskCache::None, volume());
    let (size, volume) = (volume.size, Some(volume.id));
    DataDisk { bus: Some(bus), cache, volume, ..DataDisk::new(name("data"), size) }
}

#[test]
fn volume_attaches_to_one_vm_on_the_same_host() {
    let mut lab = Fixture::new();
    for n in 1..=2 {
        lab.add_host(n, 8, 8);
    }
    for (n, on) in [(1, 1), (2, 1), (3, 2)] {
        lab.create_vm(n, &format!("web-{n}")).unwrap();
        lab.apply(VmCommand::Place { vm: vm(n), host: host(on) }).unwrap();
        lab.report(n, VmState::Stopped, "").unwrap();
    }
    let attach = |lab: &mut Fixture, n: u128, change: &dyn Fn(&mut DataDisk)| {
        let mut spec = lab.state.vm(vm(n)).unwrap().spec.clone();
        spec.disks = vec![disk_of_volume()];
        change(&mut spec.disks[0]);
        let op = 700 + u128::from(lab.index);
        lab.edit(n, spec, op)
    };
    let unknown = field(attach(&mut lab, 1, &|_| {}));
    assert_eq!(unknown.1, format!("there is no volume {}", volume().id));
    report_volumes(&mut lab, 1, &[&volume()]);
    let elsewhere = field(attach(&mut lab, 3, &|_| {}));
    assert_eq!(elsewhere.0, "disks/0/volume");
    assert_eq!(elsewhere.1, "volume old-data is on host h1, but the VM is on host h2");
    let small = field(attach(&mut lab, 1, &|disk| disk.size = ByteCount::gib(1)));
    assert_eq!(small.0, "disks/0/size");
    let pool = field(attach(&mut lab, 1, &|disk| disk.pool = Some(name("fast"))));
    assert_eq!(pool.0, "disks/0/pool");
    attach(&mut lab, 1, &|_| {}).unwrap();
    let desired = lab.state.desired_set(host(1)).unwrap();
    assert!(desired.vms[0].action.is_some(), "a stopped VM attaches the disk immediately");
    let taken = field(attach(&mut lab, 2, &|_| {}));
    assert_eq!(taken.1, "VM web-1 has claimed volume old-data");
    report_volumes(&mut lab, 1, &[]);
    attach(&mut lab, 1, &|disk| disk.size = ByteCount::gib(3))
        .expect("an attached volume can be resized");
    let other = field(attach(&mut lab, 1, &|disk| disk.volume = None));
    assert_eq!(other.1, "disk data is already attached; detach it first");
}

#[test]
fn placement_follows_volumes_and_counts_their_size() {
    let mut lab = Fixture::new();
    lab.add_host(1, 4, 8);
    lab.add_host(2, 8, 8);
    report_volumes(&mut lab, 1, &[&volume()]);
    let mut new = new_vm(1, "web");
    new.spec.disks = vec![disk_of_volume()];
    lab.apply(VmCommand::Create(new)).unwrap();
    let rejection = lab.apply(VmCommand::Place { vm: vm(1), host: host(2) }).unwrap_err();
    let why = format!("host h2 cannot take the VM: it does not have volume {}", volume().id);
    assert_eq!(rejection.message, why);
    assert_eq!(scheduler::choose(&lab.state, lab.state.vm(vm(1)).unwrap()), Some(host(1)));

    let large =
        Volume { id: VolumeId::from_uuid(fixture::id(61)), size: ByteCount::tib(1), ..volume() };
    report_volumes(&mut lab, 1, &[&volume(), &large]);
    let rejection = lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap_err();
    assert!(rejection.message.contains("2 GiB disk wanted, 0 B free"), "{}", rejection.message);
}

#[test]
fn placement_respects_pool_capacity() {
    let mut lab = Fixture::new();
    lab.add_host(1, 64, 64);
    let create = |lab: &mut Fixture, n: u128, pool: &str, gib: u64| {
        let mut new = new_vm(n, &format!("web-{n}"));
        let disk = DataDisk { pool: Some(name(pool)), volume: None, ..disk_of_volume() };
        new.spec.disks = vec![DataDisk { size: ByteCount::gib(gib), ..disk }];
        lab.apply(VmCommand::Create(new))?;
        lab.apply(VmCommand::Place { vm: vm(n), host: host(1) })
    };
    let none = create(&mut lab, 1, "fast", 1).unwrap_err();
    assert!(none.message.contains("fast"), "{}", none.message);
    lab.offer_pools(1, &[("fast", 10, 1), ("near", 10, 1), ("old", 1024, 0)]);
    create(&mut lab, 2, "fast", 6).unwrap();
    let full = create(&mut lab, 3, "near", 5).unwrap_err();
    let why = "host h1 cannot take the VM: 5 GiB disk wanted in pool near, 4 GiB free";
    assert_eq!(full.message, why, "both pools are on one file system");
    create(&mut lab, 4, "old", 1020).expect("this pool shares the default file system");
    let full = create(&mut lab, 5, "old", 5).unwrap_err();
    assert!(full.message.contains("disk wanted"), "{}", full.message);
    let free = |pool| {
        let known = lab.state.host(host(1)).unwrap();
        known.free_disk(Some(&name(pool)), &known.status.allocated, None)
    };
    assert_eq!(free("fast"), ByteCount::gib(4));
    lab.offer_pools(1, &[("fast", 5, 1), ("near", 5, 1), ("old", 1024, 0)]);
    let mut spec = lab.state.vm(vm(2)).unwrap().spec.clone();
    spec.labels = Labels::from_pairs(["tier=web"]).unwrap();
    lab.edit(2, spec.clone(), 901).expect("the edit needs no more space");
    lab.report(2, VmState::Stopped, "").unwrap();
    spec.disks[0].size = ByteCount::gib(7);
    assert!(lab.edit(2, spec, 902).is_err(), "there is no room to grow");
    let restored = State::from_snapshot(&lab.state.to_snapshot().unwrap()).unwrap();
    assert_eq!(restored, lab.state);
}

#[test]
fn delete_keeps_disks_only_on_the_assigned_host() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    for n in 1..=2 {
        lab.create_vm(n, &format!("web-{n}")).unwrap();
        lab.apply(VmCommand::Place { vm: vm(n), host: host(1) }).unwrap();
        lab.report(n, VmState::Running, "").unwrap();
    }
    lab.act(1, VmAction::Delete { keep_disks: true, purge: false }, 700).unwrap();
    lab.act(2, VmAction::Delete { keep_disks: false, purge: false }, 701).unwrap();
    let desired = lab.state.desired_set(host(1)).unwrap();
    assert_eq!(
        desired.vms.iter().map(|vm| vm.retention).collect::<Vec<_>>(),
        [DiskRetention::All, DiskRetention::Volumes]
    );
    lab.create_vm(3, "db").unwrap();
    lab.apply(VmCommand::Place { vm: vm(3), host: host(1) }).unwrap();
    lab.report(3, VmState::Running, "").unwrap();
    let (vm, to, operation) = (vm(3), Some(host(2)), operation(702));
    lab.apply(VmCommand::Migrate { vm, to, operation, expected: None, auto_converge: false })
        .unwrap();
    lab.act(3, VmAction::Delete { keep_disks: true, purge: false }, 703).unwrap();
    let desired = lab.state.desired_set(host(2)).unwrap();
    assert_eq!(desired.vms[0].retention, DiskRetention::DetachedOnly);
}

/// A running VM `db` on host 1 with empty disks `data` and `logs`.
fn with_disks(lab: &mut Fixture) -> VmSpec {
    let mut new = new_vm(1, "db");
    new.spec.disks = ["data", "logs"]
        .map(|disk| DataDisk { name: name(disk), volume: None, ..disk_of_volume() })
        .to_vec();
    let spec = (*new.spec).clone();
    lab.apply(VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    spec
}

/// Simulates an agent's report that VM 1 has finished its `LiveUpdate` action and is in `state`.
fn adjusted(lab: &mut Fixture, state: VmState, action_failure: &str) {
    let known = lab.state.vm(vm(1)).unwrap();
    let (generation, actions) = (known.status.revision, known.status.actions);
    let seen = ObservedVm::new(vm(1), generation, state);
    let (action_failure, defined) = (action_failure.to_owned(), Generation(0));
    let vms = vec![ObservedVm { actions, action_failure, defined, ..seen }];
    lab.apply(HostCommand::Observe { host: host(1), generation, vms }).unwrap();
}

#[test]
fn a_disk_that_was_detached_on_a_lost_host_is_not_removed_there() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    let mut spec = with_disks(&mut lab);
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    spec.disks.remove(1);
    lab.edit(1, spec, 700).unwrap();
    let generation = lab.state.host(host(1)).unwrap().status.generation;
    let moves = vec![(vm(1), Some(host(2)))];
    lab.apply(HostCommand::FailOver { host: host(1), generation, moves }).unwrap();
    assert_eq!(lab.state.vm(vm(1)).unwrap().status.host, Some(host(2)));
    let left = &lab.state.host(host(1)).unwrap().status.leftovers[0];
    let removed: Vec<_> = left.spec.disks.iter().map(|disk| disk.name.as_str()).collect();
    assert_eq!((left.retention, removed), (DiskRetention::All, vec!["data"]));
}

#[test]
fn detached_disk_name_is_reserved_until_released() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    let spec = with_disks(&mut lab);
    let mut without = spec.clone();
    without.disks.remove(1);
    lab.edit(1, without.clone(), 700).unwrap();
    let again = lab.edit(1, spec.clone(), 701).unwrap_err();
    assert!(
        again.message.starts_with("VM db has not released its previous disk logs"),
        "{again:?}"
    );
    adjusted(&mut lab, VmState::Running, "disks: the guest did not release the disk");
    assert_eq!(code(lab.edit(1, spec.clone(), 702)), RejectionCode::Conflict);
    lab.edit(1, without.clone(), 703).unwrap();
    assert!(lab.state.vm(vm(1)).unwrap().status.action.is_some(), "any edit tries again");
    adjusted(&mut lab, VmState::Running, "");
    lab.edit(1, spec.clone(), 704).unwrap();

    lab.edit(1, without, 705).unwrap();
    let defined = lab.state.vm(vm(1)).unwrap().status.revision;
    let vms = vec![ObservedVm { defined, ..ObservedVm::new(vm(1), defined, VmState::Running) }];
    lab.apply(HostCommand::Observe { host: host(1), generation: defined, vms }).unwrap();
    lab.edit(1, spec, 706).expect("it was started without the disk");
}

#[test]
fn failed_disk_change_fails_the_edit_only_for_a_stopped_vm() {
    for (state, is_done) in [(VmState::Running, true), (VmState::Stopped, false)] {
        let mut lab = Fixture::new();
        lab.add_host(1, 8, 8);
        let mut spec = with_disks(&mut lab);
        lab.report(1, state, "").unwrap();
        spec.disks[0].size = ByteCount::gib(3);
        lab.edit(1, spec, 700).unwrap();
        adjusted(&mut lab, state, "no room");
        let status = &lab.state.operation(operation(700)).unwrap().status.state;
        assert_eq!(*status == OperationStatus::Done, is_done, "{state}: {status:?}");
    }
}

#[test]
fn a_clone_gets_all_disks_before_its_source_loses_any() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    let mut spec = with_disks(&mut lab);
    lab.apply(clone_of_web(2)).unwrap();
    spec.disks.remove(1);
    let why = "VM db is being cloned; wait for clone copy-2 to finish, or delete the clone";
    assert_eq!(lab.edit(1, spec.clone(), 700).unwrap_err().message, why);
    assert_eq!(
        lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 701).unwrap_err().message,
        why
    );
    assert_eq!(
        lab.act(1, VmAction::Delete { keep_disks: true, purge: false }, 702).unwrap_err().message,
        why
    );
    let copied = lab.edit(2, spec.clone(), 703).unwrap_err();
    assert_eq!(copied.message, "the disks of VM copy-2 are still being copied");
    lab.report(2, VmState::Running, "").unwrap();
    lab.edit(1, spec, 704).unwrap();
    lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 705).unwrap();
}

#[test]
fn deleting_and_claiming_a_volume_exclude_each_other() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    report_volumes(&mut lab, 1, &[&volume()]);
    let delete = |lab: &mut Fixture| {
        let (description, deleted) =
            ("volume old-data is to be deleted".to_owned(), Some(volume().id));
        lab.apply(HostCommand::RecordVolume { host: host(1), description, deleted, reserved: None })
    };
    let create = |lab: &mut Fixture, n: u128| {
        let mut new = new_vm(n, &format!("web-{n}"));
        new.spec.disks = vec![disk_of_volume()];
        lab.apply(VmCommand::Create(new))
    };
    create(&mut lab, 1).unwrap();
    let wanted = delete(&mut lab).unwrap_err();
    assert_eq!(wanted.message, "VM web-1 has claimed volume old-data; detach it first");
    lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 700).unwrap();
    delete(&mut lab).unwrap();
    let other = Volume { id: VolumeId::from_uuid(fixture::id(61)), ..volume() };
    report_volumes(&mut lab, 1, &[&volume(), &other]);
    assert_eq!(field(create(&mut lab, 2)).1, "volume old-data is being deleted");
    report_volumes(&mut lab, 1, &[&other]);
    assert_eq!(
        lab.state.host(host(1)).unwrap().status.deleted,
        [],
        "the host has deleted the volume"
    );
}

#[test]
fn a_host_is_not_removed_with_volumes_unless_it_is_lost() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    report_volumes(&mut lab, 1, &[&volume()]);
    let (reason, operation) = ("new disks".to_owned(), operation(700));
    lab.apply(HostCommand::Drain { host: host(1), reason, parallel: 2, operation }).unwrap();
    lab.apply(HostCommand::EndDrain { host: host(1) }).unwrap();
    let events = event_lines(&lab.state);
    let drained = "host h1 is drained: no VMs remain, but it still has 1 volume(s): old-data";
    assert!(events.contains(drained), "{events}");
    let rejection = lab.apply(Command::delete::<HostSpec>(host(1), None)).unwrap_err();
    assert!(
        rejection.message.starts_with("cannot remove host h1: it has 1 volume(s): old-data;"),
        "{rejection:?}"
    );
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    lab.now += 3_600;
    lab.apply(HostCommand::RemoveLost { host: host(1) }).unwrap();
}

#[test]
fn adoption_preserves_the_domain_and_its_disks() {
    let mut lab = Fixture::new();
    lab.add_host(1, 4, 8);
    let mut new = new_vm(1, "mail");
    new.spec.image = None;
    new.spec.disks = vec![DataDisk {
        cache: DiskCache::None,
        volume: Some(VolumeId::from_uuid(fixture::id(60))),
        ..DataDisk::new(name("vda"), ByteCount::gib(2))
    }];
    let adopt = |cpus| {
        let mut vm = new.clone();
        vm.spec.cpus = VcpuCount(cpus);
        Command::Vm(VmCommand::Adopt { host: host(1), vm })
    };
    let full = lab.apply(adopt(5)).unwrap_err();
    assert_eq!(full.message, "host h1 cannot take the VM: 5 CPUs wanted, 4 free");
    assert_eq!(lab.state.vms().count(), 0, "a rejected adoption creates no VM");
    lab.apply(HostCommand::Cordon { host: host(1), reason: "old".into() }).unwrap();
    lab.apply(adopt(2)).unwrap();
    assert_eq!(code(lab.apply(adopt(2))), RejectionCode::NameTaken);
    let desired = lab.state.desired_set(host(1)).unwrap().vms[0].clone();
    assert_eq!((desired.id, desired.target, desired.boot), (vm(1), TargetState::Running, None));

    let seen = ObservedVm {
        defined: Generation(0),
        ..ObservedVm::new(vm(1), desired.revision, VmState::Running)
    };
    let generation = desired.revision;
    lab.apply(HostCommand::Observe { host: host(1), generation, vms: vec![seen] }).unwrap();
    assert!(!lab.state.operation(operation(101)).unwrap().is_open());
    assert!(
        lab.state.vm(vm(1)).unwrap().needs_restart(),
        "the guest still has its original hardware"
    );
    let larger = VmSpec { cpus: VcpuCount(3), ..desired.spec };
    lab.edit(1, larger, 2).unwrap();
    lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 3).unwrap();
    assert_eq!(lab.state.desired_set(host(1)).unwrap().vms[0].retention, DiskRetention::Volumes);
}

fn clone_of_web(n: u128) -> Command {
    let new = NewClone {
        network_config: None,
        id: vm(n),
        name: name(&format!("copy-{n}")),
        start: StartPolicy::Start,
        operation: operation(n + 100),
    };
    Command::Vm(VmCommand::Clone { source: vm(1), new, expected: None })
}

#[test]
fn clone_is_created_on_the_host_of_its_source() {
    let mut lab = Fixture::new();
    lab.add_host(1, 5, 8);
    lab.add_host(2, 8, 8);
    lab.create_vm(1, "web").unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    let early = lab.apply(clone_of_web(2)).unwrap_err();
    assert_eq!(early.message, "VM web has not been created yet");
    lab.report(1, VmState::Running, "").unwrap();
    lab.apply(clone_of_web(2)).unwrap();
    assert_eq!(code(lab.apply(clone_of_web(2))), RejectionCode::NameTaken);
    let desired = lab.state.desired_set(host(1)).unwrap();
    assert_eq!((desired.vms[1].id, desired.vms[1].origin), (vm(2), DiskOrigin::Vm(vm(1))));
    let full = lab.apply(clone_of_web(3)).unwrap_err();
    let why = "host h1 cannot take the VM: 2 CPUs wanted, 1 free; a clone must be on the same \
               host as its source";
    assert_eq!((full.code, full.message.as_str()), (RejectionCode::Infeasible, why));
    let migrate = Command::Vm(VmCommand::Migrate {
        vm: vm(1),
        to: None,
        operation: operation(9),
        expected: None,
        auto_converge: false,
    });
    let rejection = lab.apply(migrate.clone()).unwrap_err();
    assert!(rejection.message.starts_with("VM web is being cloned; wait for clone"), "{rejection}");

    lab.report(2, VmState::Preparing, "").unwrap();
    let open = lab.state.operation(operation(102)).unwrap();
    assert_eq!(lab.state.operation_step(open).detail, "its disks are being copied on host h1");
    lab.report(2, VmState::Running, "").unwrap();
    assert_eq!(lab.state.operation(operation(102)).unwrap().status.state, OperationStatus::Done);
    let now = lab.state.desired_set(host(1)).unwrap();
    assert_eq!(now.vms[1].origin, DiskOrigin::Image);
    assert!(now.generation > desired.generation, "the host gets a new desired set");
    lab.apply(migrate).unwrap();
}

#[test]
fn failed_cancelled_or_expired_clone_is_deleted() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web").unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    lab.apply(clone_of_web(2)).unwrap();
    lab.report(2, VmState::Failed, "no room").unwrap();
    assert_eq!(lab.state.operation(operation(102)).unwrap().status.state.reason(), Some("no room"));
    lab.apply(clone_of_web(3)).unwrap();
    lab.apply(OperationCommand::Cancel { operation: operation(103) }).unwrap();
    lab.apply(clone_of_web(4)).unwrap();
    lab.now += MIGRATION_TIMEOUT.0 / 1000;
    lab.apply(OperationCommand::Expire { operations: vec![operation(104)] }).unwrap();
    for n in 2..=4 {
        assert_eq!(lab.state.vm(vm(n)).unwrap().status.target, TargetState::Absent, "{n}");
        lab.report(n, VmState::Absent, "").unwrap();
        assert!(lab.state.vm(vm(n)).is_none(), "{n}");
    }
    assert_eq!(lab.state.host(host(1)).unwrap().status.allocated.vms, 1);
}

#[test]
fn vm_waiting_for_its_volume_does_not_block_placement() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    report_volumes(&mut lab, 1, &[&volume()]);
    lab.apply(HostCommand::Cordon { host: host(1), reason: "old".into() }).unwrap();
    for (n, volume) in [(1, Some(volume().id)), (2, None)] {
        let mut new = new_vm(n, &format!("web-{n}"));
        new.spec.disks = vec![DataDisk { volume, ..disk_of_volume() }];
        lab.apply(VmCommand::Create(new)).unwrap();
    }
    let mut fleet = FleetController::new(Duration::ZERO, Duration::from_secs(10));
    let next = fleet.reconcile(Duration::ZERO, lab.clock(), &lab.state);
    assert_eq!(next, [Command::Vm(VmCommand::Place { vm: vm(2), host: host(2) })]);
}

#[test]
fn protected_vm_cannot_be_deleted_until_the_protection_is_removed() {
    let mut lab = Fixture::new();
    let mut new = new_vm(1, "db");
    let (unprotected, operation) = ((*new.spec).clone(), new.operation);
    new.spec.delete_protection = true;
    assert!(!new.spec.for_clone().delete_protection);
    lab.apply(VmCommand::Create(new)).unwrap();
    for result in [
        lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 700),
        lab.act(1, VmAction::Delete { keep_disks: true, purge: false }, 701),
        lab.apply(OperationCommand::Cancel { operation }),
    ] {
        assert!(result.unwrap_err().message.contains("delete protection"));
    }
    lab.edit(1, unprotected, 702).unwrap();
    lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 703).unwrap();
    assert_eq!(lab.state.vm(vm(1)), None);
}

#[test]
fn repeated_delete_still_keeps_the_disks() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web").unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.act(1, VmAction::Delete { keep_disks: true, purge: false }, 700).unwrap();
    lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 701).unwrap();
    assert_eq!(lab.state.desired_set(host(1)).unwrap().vms[0].retention, DiskRetention::All);
}
