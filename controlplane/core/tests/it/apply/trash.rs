//! Entries follow their hosts, expire by measured time, and are restored exactly once.

use novacron_controlplane_core::command::{
    BackupCommand, HostCommand, NewVm, OperationCommand, StartPolicy, TrashCommand, VmAction,
};
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::{Command, Envelope};
use novacron_protocol::backup::catalog::BackupState;
use novacron_protocol::storage::trash::{
    TrashKind, TrashListing, TrashPart, TrashUse, TrashedDisk,
};
use novacron_protocol::vm::{DataDisk, DiskOrigin, StopMode, TargetState, VmState};
use novacron_protocol::wire::desired::{DesiredSet, ObservedVm};
use novacron_protocol::{ByteCount, Generation, Millis, ObjectId};

use super::backups::{cluster, object};
use super::restores::backed_up;
use crate::fixture::{Fixture, host, name, new_vm, operation, vm};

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
    list(&mut lab, 1, &[part(TrashKind::ReplacedDisks)]);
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
