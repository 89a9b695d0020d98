//! Entries follow their hosts, expire by measured time, and are restored exactly once.

use novacron_controlplane_core::command::{
    BackupCommand, CatalogChange, HostCommand, ImageCommand, NewVm, OperationCommand,
    RepositoryCommand, StartPolicy, TrashCommand, VmAction, VmCommand,
};
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::{Command, Envelope};
use novacron_protocol::backup::catalog::BackupState;
use novacron_protocol::backup::restore::ObservedRestore;
use novacron_protocol::host::Connectivity;
use novacron_protocol::storage::image::FileRole;
use novacron_protocol::storage::missing::DiskIds;
use novacron_protocol::storage::trash::{
    TrashKind, TrashListing, TrashPart, TrashUse, TrashedDisk,
};
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::vm::{DataDisk, DiskOrigin, HaPolicy, StopMode, TargetState, VmState};
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm, ObservedVm};
use novacron_protocol::{ByteCount, Digest, Generation, ImageId, Millis, ObjectId, VolumeId};

use super::backups::{LOCAL, cluster, object};
use super::restores::backed_up;
use crate::fixture::{Fixture, field, host, id, name, new_image, new_vm, operation, vm};

const DAY: Millis = Millis(86_400_000);
const DELETION: u128 = 70;

fn entry() -> ObjectId {
    ObjectId::from_uuid(operation(DELETION).as_uuid())
}

fn part(kind: TrashKind) -> TrashPart {
    let disks =
        vec![TrashedDisk { name: Some(name("data")), size: ByteCount::gib(1), volume: None }];
    TrashPart { vm: Some(vm(1)), name: Some(name("db")), disks, ..TrashPart::new(entry(), kind) }
}

fn list(lab: &mut Fixture, on: u128, parts: &[TrashPart]) {
    let mut inventory = lab.state.host(host(on)).unwrap().status.inventory.clone().unwrap();
    inventory.trash = vec![TrashListing { pool: None, parts: parts.to_vec() }];
    lab.apply(HostCommand::SetInventory { host: host(on), inventory }).unwrap();
}

fn desired(lab: &Fixture, on: u128) -> DesiredSet {
    lab.state.desired_set(host(on)).unwrap()
}

fn delete(lab: &mut Fixture, purge: bool) {
    lab.act(1, VmAction::Delete { keep_disks: false, purge }, DELETION).unwrap();
}

fn deleted() -> Fixture {
    let mut lab = cluster();
    let mut spec = *new_vm(1, "db").spec;
    spec.disks = vec![DataDisk::new(name("data"), ByteCount::gib(1))];
    lab.edit(1, spec, 2).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    delete(&mut lab, false);
    list(&mut lab, 1, &[part(TrashKind::Vm)]);
    lab.report(1, VmState::Absent, "").unwrap();
    lab
}

/// Deletes a VM but keeps its root disk of 1 GiB as a volume, which then grows to 5 GiB.
fn deleted_with_kept_root() -> (Fixture, VolumeId) {
    let (mut lab, mut image, mut new) = (Fixture::new(), new_image(), new_vm(1, "db"));
    let (volume, size) = (VolumeId::from_uuid(id(60)), ByteCount::gib(1));
    lab.add_host(1, 8, 8);
    (image.name, image.operation) = (name("disk"), operation(501));
    image.boot.image = ImageId(Digest([7; 32]));
    (image.boot.files[0].role, image.boot.files[0].virtual_size) = (FileRole::RawDisk, size);
    new.spec.image = Some(image.boot.image);
    lab.apply(ImageCommand::Import(image)).unwrap();
    lab.apply(VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.act(1, VmAction::Delete { keep_disks: true, purge: false }, DELETION).unwrap();
    let disks = vec![TrashedDisk { name: None, size, volume: Some(volume) }];
    list(&mut lab, 1, &[TrashPart { disks, ..part(TrashKind::Vm) }]);
    lab.report(1, VmState::Absent, "").unwrap();

    let mut inventory = lab.state.host(host(1)).unwrap().status.inventory.clone().unwrap();
    let size = ByteCount::gib(5);
    inventory.volumes =
        vec![Volume { id: volume, name: name("db-root"), size, pool: None, project: None }];
    lab.apply(HostCommand::SetInventory { host: host(1), inventory }).unwrap();
    (lab, volume)
}

fn restore_in_place(lab: &mut Fixture) -> ApplyResult {
    let (start, operation) = (StartPolicy::LeaveStopped, operation(71));
    lab.apply(TrashCommand::RestoreInPlace { entry: entry(), start, operation })
}

fn undelete(lab: &mut Fixture) -> ApplyResult {
    let (id, spec, _) = lab.state.undeleted_spec(lab.state.trash().entry(entry()).unwrap())?;
    let vm = NewVm { id, spec: Box::new(spec), operation: operation(71), ..new_vm(1, "db") };
    lab.apply(TrashCommand::RestoreVm { entry: entry(), vm })
}

#[test]
fn entry_expires_by_measured_time_whatever_the_clock_shows() {
    let mut lab = deleted();
    let kept = TrashPart { id: object(9), is_kept: true, ..part(TrashKind::OldCopy) };
    list(&mut lab, 2, &[kept]);
    let (ahead, age) =
        (lab.clock() + Millis(400 * DAY.0), Command::from(TrashCommand::Age(Millis(7 * DAY.0))));
    lab.apply_envelope(Envelope::system(ahead, age)).unwrap();
    assert_eq!(desired(&lab, 1).purges, []);
    lab.apply(TrashCommand::Age(DAY)).unwrap();
    assert_eq!([desired(&lab, 1).purges, desired(&lab, 2).purges], [vec![entry()], vec![]]);
    assert!(undelete(&mut lab).unwrap_err().message.contains("being purged"));
    list(&mut lab, 1, &[]);
    assert_eq!(lab.state.trash().entries().count(), 1);
}

#[test]
fn entry_that_is_being_restored_is_neither_purged_nor_restored_again() {
    let mut lab = deleted();
    undelete(&mut lab).unwrap();
    let restored = desired(&lab, 1).vms.remove(0);
    assert_eq!(restored.origin, DiskOrigin::Trash(entry(), TrashUse::Undelete));
    assert!(restored.disks_created, "a disk that is gone must not be created empty");
    assert!(
        undelete(&mut lab).is_err() && lab.apply(TrashCommand::Purge { entry: entry() }).is_err()
    );
    lab.apply(TrashCommand::Age(Millis(30 * DAY.0))).unwrap();
    assert_eq!(desired(&lab, 1).purges, []);
}

#[test]
fn deletion_that_times_out_says_that_it_still_takes_effect() {
    for purge in [false, true] {
        let mut lab = cluster();
        delete(&mut lab, purge);
        lab.now += 86_400;
        lab.apply(OperationCommand::Expire { operations: vec![operation(DELETION)] }).unwrap();
        let result =
            format!("{:?}", lab.state.operation(operation(DELETION)).unwrap().status.state);
        assert!(result.contains("the host will still delete the VM"), "{result}");
        assert_eq!(result.contains("novacron trash restore"), !purge, "{result}");
        assert_eq!(desired(&lab, 1).vms[0].target, TargetState::Absent);
    }
}

#[test]
fn deletion_can_be_cancelled_unless_it_purges() {
    for purge in [false, true] {
        let mut lab = cluster();
        delete(&mut lab, purge);
        assert_eq!(lab.state.pending_trash().count(), usize::from(!purge));
        assert_eq!(
            lab.apply(OperationCommand::Cancel { operation: operation(DELETION) }).is_err(),
            purge
        );
        assert_eq!(desired(&lab, 1).vms[0].target == TargetState::Running, !purge);
    }
}

#[test]
fn host_cannot_purge_the_entry_of_another() {
    let mut lab = deleted();
    let evicted = [TrashPart { is_evicted: true, ..part(TrashKind::Vm) }];
    list(&mut lab, 2, &evicted);
    assert_eq!(desired(&lab, 1).purges, []);
    list(&mut lab, 1, &evicted);
    assert_eq!(desired(&lab, 1).purges, [entry()]);
}

#[test]
fn restore_in_place_ends_only_after_the_host_has_exchanged_the_disks() {
    let (mut lab, mut spec) = (cluster(), *new_vm(1, "db").spec);
    spec.disks = vec![DataDisk::new(name("data"), ByteCount::gib(1))];
    lab.edit(1, spec, 2).unwrap();
    let disk_ids = desired(&lab, 1).vms.remove(0).disk_ids;
    list(&mut lab, 1, &[TrashPart { disk_ids, ..part(TrashKind::ReplacedDisks) }]);
    let restore = TrashCommand::RestoreInPlace {
        entry: entry(),
        start: StartPolicy::LeaveStopped,
        operation: operation(71),
    };
    assert!(lab.apply(restore.clone()).unwrap_err().message.contains("earlier requests"));
    lab.act(1, VmAction::Start, 4).unwrap();
    assert!(lab.apply(restore.clone()).unwrap_err().message.contains("stop it first"));
    lab.act(1, VmAction::Stop(StopMode::Force), 3).unwrap();
    lab.report(1, VmState::Stopped, "").unwrap();
    lab.apply(restore).unwrap();
    let generation = desired(&lab, 1).vms[0].revision;
    for defined in [Generation(1), generation] {
        let vms =
            vec![ObservedVm { defined, ..ObservedVm::new(vm(1), generation, VmState::Stopped) }];
        lab.apply(HostCommand::Observe { host: host(1), generation, vms }).unwrap();
        assert_eq!(lab.state.operation(operation(71)).unwrap().is_open(), defined != generation);
    }
}

#[test]
fn deleted_backup_leaves_its_repository_only_after_it_has_expired() {
    let (mut lab, backup) = (backed_up(cluster()), object(1));
    lab.apply(BackupCommand::Delete {
        backup,
        operation: operation(70),
        expected: None,
        purge: false,
    })
    .unwrap();
    assert!(lab.state.backup(backup).is_none());
    lab.apply(TrashCommand::Age(Millis(8 * DAY.0))).unwrap();
    assert_eq!(lab.state.backup(backup).unwrap().state(), BackupState::Deleting);
}

#[test]
fn restored_vm_is_charged_for_the_current_size_of_its_kept_root_volume() {
    let (mut lab, _) = deleted_with_kept_root();
    undelete(&mut lab).unwrap();
    let mut inventory = lab.state.host(host(1)).unwrap().status.inventory.clone().unwrap();
    inventory.volumes.clear();
    lab.apply(HostCommand::SetInventory { host: host(1), inventory }).unwrap();
    let usage = lab.state.quota_usage(lab.state.project("default").unwrap());
    let images: ByteCount = lab.state.images().map(|image| image.spec.size).sum();
    assert_eq!(usage.disk, ByteCount::gib(5) + images);
}

#[test]
fn vm_claims_its_kept_root_volume_while_it_is_restored() {
    let (mut lab, volume) = deleted_with_kept_root();
    assert!(lab.state.volume_user(volume).is_none());
    undelete(&mut lab).unwrap();
    let (description, deleted) = (String::new(), Some(volume));
    let change = HostCommand::RecordVolume { host: host(1), description, deleted, reserved: None };
    assert!(field(lab.apply(change)).1.contains("has claimed volume db-root"));
}

#[test]
fn restore_in_place_tells_disks_with_one_name_apart_whatever_the_clock_shows() {
    // The disk gets the id of its operation, which begins with the time as a UUIDv7 does.
    for (attachment, is_same_disk) in [(2, false), (u128::from(u32::MAX) << 90, true)] {
        let (mut lab, mut spec) = (cluster(), *new_vm(1, "db").spec);
        spec.disks = vec![DataDisk::new(name("data"), ByteCount::gib(1))];
        lab.edit(1, spec, attachment).unwrap();
        let disk_ids =
            if is_same_disk { desired(&lab, 1).vms.remove(0).disk_ids } else { DiskIds::default() };
        list(&mut lab, 1, &[TrashPart { disk_ids, ..part(TrashKind::ReplacedDisks) }]);
        lab.act(1, VmAction::Stop(StopMode::Force), 3).unwrap();
        lab.report(1, VmState::Stopped, "").unwrap();
        match restore_in_place(&mut lab) {
            Ok(_) => assert!(is_same_disk),
            Err(error) => assert!(!is_same_disk && error.message.contains("has taken the name")),
        }
    }
}

#[test]
fn entry_keeps_its_spec_when_another_vm_with_its_id_is_deleted() {
    let mut lab = deleted();
    lab.apply(VmCommand::Create(NewVm { operation: operation(80), ..new_vm(1, "db") })).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 81).unwrap();
    let second = TrashPart { id: object(81), disks: Vec::new(), ..part(TrashKind::Vm) };
    list(&mut lab, 1, &[part(TrashKind::Vm), second]);
    lab.report(1, VmState::Absent, "").unwrap();
    undelete(&mut lab).unwrap();
    assert_eq!(desired(&lab, 1).vms[0].spec.disks[0].name, name("data"));
}

#[test]
fn purging_a_vm_that_is_being_restored_purges_its_entry() {
    let mut lab = deleted();
    undelete(&mut lab).unwrap();
    lab.act(1, VmAction::Delete { keep_disks: false, purge: true }, 72).unwrap();
    lab.report(1, VmState::Absent, "").unwrap();
    assert_eq!(desired(&lab, 1).purges, [entry()]);
}

#[test]
fn taking_a_deletion_back_does_not_resume_a_paused_guest() {
    let outcomes =
        [(VmState::Paused, TargetState::Paused), (VmState::Stopped, TargetState::Stopped)];
    for cancels in [false, true] {
        for (state, target) in outcomes {
            let mut lab = cluster();
            lab.act(1, VmAction::Pause, 2).unwrap();
            lab.report(1, VmState::Paused, "").unwrap();
            delete(&mut lab, false);
            if cancels {
                lab.apply(OperationCommand::Cancel { operation: operation(DELETION) }).unwrap();
            } else {
                restore_in_place(&mut lab).unwrap();
            }
            assert_eq!(desired(&lab, 1).vms[0].target, TargetState::Paused);
            // A host that has already stopped the guest gets a new target, and reports again.
            for _ in 0..2 {
                lab.report(1, state, "").unwrap();
            }
            let restored = desired(&lab, 1).vms.remove(0);
            assert_eq!((restored.target, restored.origin), (target, DiskOrigin::Image));
            assert!(lab.state.open_operation_of(vm(1)).is_none());
        }
    }
}

/// Fails the VM over from the host `from`, and lets `to` report that it cannot read the backup.
fn fail_over_to_damage(lab: &mut Fixture, from: u128, to: u128) {
    connect(lab, from, Connectivity::Disconnected);
    let (generation, moves) = (desired(lab, from).generation, vec![(vm(1), Some(host(to)))]);
    lab.apply(HostCommand::FailOver { host: host(from), generation, moves }).unwrap();
    let error = Some("a pack is missing".to_owned());
    let changes = vec![CatalogChange::Verified { backup: object(1), damage: error.clone() }];
    lab.apply(RepositoryCommand::Record { repository: object(LOCAL), changes }).unwrap();
    let id = desired(lab, to).vms.remove(0).restore.unwrap().id;
    let failure = ObservedRestore { id, percent: 0, has_ended: false, error };
    observe(lab, to, VmState::Preparing, Some(Box::new(failure)));
}

fn connect(lab: &mut Fixture, on: u128, connectivity: Connectivity) {
    lab.now += 60;
    lab.apply(HostCommand::SetConnectivity { hosts: vec![(host(on), connectivity)] }).unwrap();
}

fn observe(lab: &mut Fixture, on: u128, state: VmState, restore: Option<Box<ObservedRestore>>) {
    let DesiredSet { generation, vms, .. } = desired(lab, on);
    let vms = vec![ObservedVm { restore, ..ObservedVm::new(vm(1), vms[0].revision, state) }];
    lab.apply(HostCommand::Observe { host: host(on), generation, vms }).unwrap();
}

#[test]
fn vm_with_only_a_damaged_backup_runs_from_the_last_copy_of_its_returning_host() {
    for fails_over_twice in [false, true] {
        let (mut lab, mut spec) = (cluster(), *new_vm(1, "db").spec);
        spec.disks = vec![DataDisk::new(name("data"), ByteCount::gib(1))];
        spec.ha = HaPolicy::Restore;
        lab.edit(1, spec, 2).unwrap();
        lab.report(1, VmState::Running, "").unwrap();
        let mut lab = backed_up(lab);
        let DesiredVm { epoch, disk_ids, .. } = desired(&lab, 1).vms.remove(0);
        let last =
            TrashPart { is_kept: true, epoch: Some(epoch), disk_ids, ..part(TrashKind::OldCopy) };
        let outdated = TrashPart { id: object(9), epoch: Some(epoch - 1), ..last.clone() };
        fail_over_to_damage(&mut lab, 1, 2);

        // A restored control plane, too, learns of an outdated copy only after the failover.
        connect(&mut lab, 1, Connectivity::Connected);
        list(&mut lab, 1, std::slice::from_ref(&outdated));
        observe(&mut lab, 1, VmState::Absent, None);
        assert_eq!(lab.state.vm(vm(1)).unwrap().status.origin, DiskOrigin::Backup);
        if fails_over_twice {
            fail_over_to_damage(&mut lab, 2, 1);
        }
        list(&mut lab, 1, &[outdated, last]);
        let status = &lab.state.vm(vm(1)).unwrap().status;
        assert_eq!((status.host, status.target), (Some(host(1)), TargetState::Running));
        assert_eq!(status.origin, DiskOrigin::Trash(entry(), TrashUse::Replace));
    }
}
