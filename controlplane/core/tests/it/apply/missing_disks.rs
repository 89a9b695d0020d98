//! Recovery of the disks that a host has lost, and the replacement of a host.

use std::time::Duration;

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{
    BackupCommand, ClusterCommand, HostCommand, OperationCommand, VmAction, VmCommand,
};
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::resources::vm::StoredVmStatus;
use novacron_protocol::backup::catalog::{
    BackupDisk, BackupOutcome, BackupReport, BackupStatistics,
};
use novacron_protocol::backup::restore::ObservedRestore;
use novacron_protocol::host::Connectivity;
use novacron_protocol::migration::MigrationOutcome;
use novacron_protocol::storage::missing::DiskSource::{self, Backup, Empty, Replica};
use novacron_protocol::storage::pool::PoolBackend;
use novacron_protocol::storage::replica::{
    ObservedReplica, ReplicaStatus, Replication, ReplicationSide,
};
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::vm::{DataDisk, DiskOrigin, DiskRetention, StopMode, TargetState, VmState};
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::{ByteCount, Generation, Millis, VolumeId};

use super::backups::{LOCAL, cluster, metadata, scheduled, start};
use crate::fixture::{
    Fixture, event_lines, field, host, id, name, new_vm, operation, redemption, vm,
};

const BOTH: &[&str] = &["system", "data"];

/// The VM `db` runs on h1 with two disks. Its `copies` are made in the given order.
fn with_copies(copies: &[DiskSource]) -> Fixture {
    replicated_with_copies(Replication::Every(Millis(900_000)), copies)
}

fn replicated_with_copies(replication: Replication, copies: &[DiskSource]) -> Fixture {
    let (mut lab, mut spec, size) = (cluster(), *new_vm(1, "db").spec, ByteCount::gib(1));
    spec.disks = BOTH.iter().map(|disk| DataDisk::new(name(disk), size)).collect();
    spec.replicate = Some(replication);
    if spec.is_synchronous() {
        lab.create_pool("zfs", PoolBackend::Zfs { dataset: "tank/vms".into() }).unwrap();
        (1..=2).for_each(|n| lab.offer_pools(n, &[("zfs", 150, 7)]));
        spec.disks.iter_mut().for_each(|disk| disk.pool = Some(name("zfs")));
    }
    lab.edit(1, spec, 2).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    lab.apply(VmCommand::PlaceReplica { vm: vm(1), host: host(2) }).unwrap();
    for copy in copies {
        let request = scheduled(&mut lab, LOCAL);
        if *copy == Replica {
            let status = ReplicaStatus::Receiver(Some(lab.clock()));
            let replicas = vec![ObservedReplica { vm: vm(1), status }];
            lab.apply(HostCommand::ObserveReplicas { host: host(2), replicas }).unwrap();
            continue;
        }
        let mut metadata = Box::new(metadata(&request));
        metadata.disks = BOTH.iter().map(|disk| BackupDisk { name: name(disk), size }).collect();
        metadata.disk_ids = status(&lab).disk_ids.clone();
        let outcome = BackupOutcome::Complete {
            metadata,
            statistics: BackupStatistics::default(),
            stored: Default::default(),
        };
        let report = Box::new(BackupReport { request, outcome });
        lab.apply(BackupCommand::Record { host: host(1), report }).unwrap();
    }
    lab
}

fn status(lab: &Fixture) -> &StoredVmStatus {
    &lab.state.vm(vm(1)).unwrap().status
}

fn report_with(lab: &mut Fixture, change: impl FnOnce(&mut ObservedVm)) {
    let generation = status(lab).revision;
    let mut report = ObservedVm::new(vm(1), generation, VmState::Failed);
    change(&mut report);
    let host = status(lab).host.unwrap();
    lab.apply(HostCommand::Observe { host, generation, vms: vec![report] }).unwrap();
}

fn lose(lab: &mut Fixture, disks: &[&str]) {
    report_with(lab, |report| report.missing_disks = disks.iter().copied().map(name).collect());
}

/// Reports the end of the VM's restore, and returns the disks that it named.
fn end_restore(lab: &mut Fixture, error: Option<&str>) -> Vec<String> {
    let restore = status(lab).restore.clone().unwrap();
    let (id, error) = (restore.id, error.map(str::to_owned));
    let ended = ObservedRestore { id, percent: 0, has_ended: true, error };
    report_with(lab, |report| report.restore = Some(Box::new(ended)));
    restore.disks.iter().map(ToString::to_string).collect()
}

fn connect(lab: &mut Fixture, n: u128, connectivity: Connectivity) {
    lab.apply(HostCommand::SetConnectivity { hosts: vec![(host(n), connectivity)] }).unwrap();
}

fn replace(lab: &mut Fixture) {
    connect(lab, 1, Connectivity::Disconnected);
    lab.apply(HostCommand::Replace { host: host(1) }).unwrap();
    connect(lab, 1, Connectivity::Connected);
}

fn recover(lab: &mut Fixture, from: DiskSource) -> ApplyResult {
    let operation = Some(operation(5_000 + u128::from(lab.index)));
    lab.apply(VmCommand::Recover { vm: vm(1), from, operation, expected: None })
}

/// Applies the recovery that the leader proposes, and returns its source.
fn run_leader(lab: &mut Fixture) -> Option<DiskSource> {
    let mut leader = FleetController::new(Duration::ZERO, Duration::from_secs(60));
    let commands = leader.reconcile(Duration::ZERO, lab.clock(), &lab.state);
    commands.into_iter().find_map(|command| {
        let Command::Vm(VmCommand::Recover { from, .. }) = command else { return None };
        lab.apply(command).unwrap();
        Some(from)
    })
}

#[test]
fn replaced_host_takes_the_newest_copy_unless_that_rolls_back_an_intact_disk() {
    let cases: [(&[DiskSource], &[&str], _); 5] = [
        (&[Backup, Replica], BOTH, Some(Replica)),
        (&[Replica, Backup], BOTH, Some(Backup)),
        (&[Backup, Replica], &["data"], None),
        (&[Backup], &["data"], Some(Backup)),
        (&[], BOTH, None),
    ];
    for (copies, missing, expected) in cases {
        let mut lab = with_copies(copies);
        replace(&mut lab);
        lose(&mut lab, missing);
        assert_eq!(run_leader(&mut lab), expected, "{copies:?} without {missing:?}");
        assert_eq!(run_leader(&mut lab), None);
        let is_reported = lab.conditions().iter().any(|it| it.starts_with("vm-disks-missing"));
        assert_eq!(is_reported, expected.is_none());
    }
}

#[test]
fn later_backup_is_no_obvious_choice_over_a_synchronous_replica() {
    for (copies, expected) in [([Backup, Replica], Some(Replica)), ([Replica, Backup], None)] {
        let mut lab = replicated_with_copies(Replication::Sync, &copies);
        replace(&mut lab);
        lose(&mut lab, BOTH);
        assert_eq!(run_leader(&mut lab), expected, "{copies:?}");
    }
}

#[test]
fn replaced_host_waits_for_the_newest_copy() {
    let mut lab = with_copies(&[Backup, Replica]);
    replace(&mut lab);
    connect(&mut lab, 2, Connectivity::Disconnected);
    lose(&mut lab, BOTH);
    assert_eq!(run_leader(&mut lab), None);
    assert!(field(recover(&mut lab, Replica)).1.contains("host h2 cannot take it"));
    connect(&mut lab, 2, Connectivity::Connected);
    assert_eq!(run_leader(&mut lab), Some(Replica));
}

#[test]
fn replacement_does_not_cover_a_later_loss() {
    let mut lab = with_copies(&[Backup]);
    assert!(field(lab.apply(HostCommand::Replace { host: host(1) })).1.contains("is connected"));
    replace(&mut lab);
    lab.report(1, VmState::Running, "").unwrap();
    lose(&mut lab, BOTH);
    assert_eq!(run_leader(&mut lab), None);
}

#[test]
fn no_choice_destroys_an_intact_disk_or_a_copy_that_it_passes_over() {
    for from in [Replica, Backup, Empty] {
        let mut lab = with_copies(&[Replica, Backup]);
        assert!(field(recover(&mut lab, from)).1.contains("no missing disk"));
        lose(&mut lab, &["data"]);
        recover(&mut lab, from).unwrap();
        recover(&mut lab, Empty).expect_err("the first choice stands");
        if from == Backup {
            assert_eq!(end_restore(&mut lab, None), ["data"]);
        }
        let [own, other] = [1, 2].map(|n| lab.state.desired_set(host(n)).unwrap());
        assert_eq!(lab.state.latest_backup(vm(1)).unwrap().spec.protected, from != Backup);
        assert!(own.replicas.is_empty(), "the host goes on replicating after {from}");
        if from == Replica {
            assert_eq!(other.vms[0].origin, DiskOrigin::Replica);
            assert_eq!(
                (own.vms[0].target, own.vms[0].retention),
                (TargetState::Absent, DiskRetention::All)
            );
        } else {
            assert_eq!(other.replicas[0].side, ReplicationSide::Retain(None));
        }
    }
}

#[test]
fn order_to_create_empty_disks_applies_once() {
    let endings: [fn(&mut Fixture); 4] = [
        |lab| {
            lab.now += 86_400;
            let operations = lab.state.open_operations().map(|open| open.meta.id).collect();
            lab.apply(OperationCommand::Expire { operations }).unwrap();
        },
        |lab| drop(lab.report(1, VmState::Running, "")),
        |lab| report_with(lab, |_| {}),
        |lab| {
            let token = lab.token_for(7, host(1));
            lab.apply(ClusterCommand::Redeem(redemption(token, 9))).unwrap();
        },
    ];
    for end in endings {
        let mut lab = with_copies(&[]);
        lose(&mut lab, &["data"]);
        recover(&mut lab, Empty).unwrap();
        assert_eq!(status(&lab).origin, DiskOrigin::Recreated);
        end(&mut lab);
        assert_eq!(status(&lab).origin, DiskOrigin::Image);
    }
}

#[test]
fn vm_of_a_rejoined_host_is_reported_and_waits_for_the_choice_of_a_copy() {
    let mut lab = with_copies(&[Replica]);
    let token = lab.token_for(7, host(1));
    lab.apply(ClusterCommand::Redeem(redemption(token, 9))).unwrap();
    let desired = lab.state.desired_set(host(1)).unwrap().vms.remove(0);
    assert!(desired.disks_created, "the host would create empty disks");
    lose(&mut lab, BOTH);
    assert_eq!(run_leader(&mut lab), None);
    assert!(lab.conditions().iter().any(|it| it.starts_with("vm-disks-missing")));
    recover(&mut lab, Replica).unwrap();
}

#[test]
fn abort_by_a_rejoined_source_waits_for_the_report_of_the_destination() {
    for (there, owner) in [(VmState::Running, host(2)), (VmState::Paused, host(1))] {
        let mut lab = cluster();
        lab.apply(super::host_choice::migrate()).unwrap();
        let token = lab.token_for(7, host(1));
        lab.apply(ClusterCommand::Redeem(redemption(token, 9))).unwrap();
        let observe = |lab: &mut Fixture, on, state, migration_outcome| {
            let set = lab.state.desired_set(host(on)).unwrap();
            let seen = ObservedVm::new(vm(1), set.vms[0].revision, state);
            let vms = vec![ObservedVm { migration_outcome, ..seen }];
            lab.apply(HostCommand::Observe { host: host(on), generation: set.generation, vms })
                .unwrap();
        };
        let abort = Some(MigrationOutcome::Aborted { attempt: 1, reason: "no guest".to_owned() });

        observe(&mut lab, 1, VmState::Absent, abort.clone());
        assert!(status(&lab).migration.is_some(), "the source would start the VM");
        observe(&mut lab, 2, there, None);
        observe(&mut lab, 1, VmState::Absent, abort);
        assert_eq!(status(&lab).host, Some(owner));
        assert_eq!(status(&lab).migration.is_none(), owner == host(1));
    }
}

#[test]
fn failed_restore_leaves_the_choice_open() {
    let mut lab = with_copies(&[Replica, Backup]);
    replace(&mut lab);
    lose(&mut lab, BOTH);
    run_leader(&mut lab).unwrap();
    assert!(end_restore(&mut lab, Some("no space")).is_empty(), "the firmware state is left out");
    assert_eq!(status(&lab).target, TargetState::Running);
    lose(&mut lab, BOTH);
    assert_eq!(run_leader(&mut lab), None);
    recover(&mut lab, Replica).unwrap();
}

#[test]
fn replacement_outlasts_a_surviving_domain_and_a_pending_backup() {
    let mut lab = with_copies(&[Backup]);
    lab.act(1, VmAction::Stop(StopMode::Force), 3).unwrap();
    start(&mut lab, 4).unwrap();
    replace(&mut lab);
    report_with(&mut lab, |report| {
        (report.state, report.defined) = (VmState::Stopped, Generation(0));
    });
    lab.act(1, VmAction::Start, 5).unwrap();
    lose(&mut lab, BOTH);
    assert_eq!(run_leader(&mut lab), Some(Backup));
}

#[test]
fn replica_from_the_future_is_no_obvious_choice() {
    let mut lab = with_copies(&[Backup]);
    let status = ReplicaStatus::Receiver(Some(lab.clock() + Millis(86_400_000)));
    let replicas = vec![ObservedReplica { vm: vm(1), status }];
    lab.apply(HostCommand::ObserveReplicas { host: host(2), replicas }).unwrap();
    replace(&mut lab);
    lose(&mut lab, BOTH);
    assert_eq!(run_leader(&mut lab), None);
    recover(&mut lab, Replica).unwrap();
    assert!(lab.state.latest_backup(vm(1)).unwrap().spec.protected);
}

#[test]
fn backup_is_not_offered_for_a_new_disk_with_an_old_name() {
    let mut lab = with_copies(&[Backup]);
    let whole = lab.state.vm(vm(1)).unwrap().spec.clone();
    let mut detached = whole.clone();
    detached.disks.pop();
    for (spec, number) in [(detached, 3), (whole, 4)] {
        lab.edit(1, spec, number).unwrap();
        report_with(&mut lab, |report| {
            (report.state, report.defined, report.actions) = (VmState::Running, report.revision, 9);
        });
    }
    lose(&mut lab, &["data"]);
    assert!(recover(&mut lab, Backup).unwrap_err().to_string().contains("no complete backup"));
}

#[test]
fn disk_that_the_replica_lacks_comes_from_the_backup() {
    let mut lab = with_copies(&[Replica, Backup]);
    lose(&mut lab, BOTH);
    recover(&mut lab, Replica).unwrap();
    // The first report ends the promotion.
    for _ in 0..2 {
        lose(&mut lab, &["data"]);
    }
    recover(&mut lab, Backup).unwrap();
    assert_eq!(end_restore(&mut lab, None), ["data"]);
}

#[test]
fn volume_is_reported_as_lost_only_if_its_host_returns_without_it() {
    for (connectivity, is_lost) in
        [(Connectivity::Connected, false), (Connectivity::Disconnected, true)]
    {
        let mut lab = cluster();
        let empty = lab.state.host(host(1)).unwrap().status.inventory.clone().unwrap();
        let (id, size) = (VolumeId::from_uuid(id(60)), ByteCount::gib(1));
        let mut inventory = empty.clone();
        inventory.volumes.push(Volume { id, name: name("logs"), size, pool: None, project: None });
        lab.apply(HostCommand::SetInventory { host: host(1), inventory }).unwrap();
        lab.apply(HostCommand::SetConnectivity { hosts: vec![(host(1), connectivity)] }).unwrap();
        lab.apply(HostCommand::SetInventory { host: host(1), inventory: empty }).unwrap();
        let events = event_lines(&lab.state);
        assert_eq!(events.contains("volume logs is no longer on host h1"), is_lost, "{events}");
    }
}
