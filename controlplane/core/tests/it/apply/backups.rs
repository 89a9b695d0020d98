//! The backup catalog, coverage and backup alerts.

use std::time::Duration;

use novacron_controlplane_core::command::{
    BackupCommand, CatalogChange, HostCommand, NewBackup, OperationCommand, RepositoryCommand,
};
use novacron_controlplane_core::controllers::alert::AlertEvaluator;
use novacron_controlplane_core::outcome::{ApplyResult, RejectionCode};
use novacron_controlplane_core::resources::backup::catalog::Backup;
use novacron_controlplane_core::resources::backup::repository::RepositorySpec;
use novacron_controlplane_core::resources::operation::{BACKUP_TIMEOUT, OperationStatus};
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Command, State};
use novacron_protocol::backup::catalog::{
    BackupConsistency, BackupMetadata, BackupOrigin, BackupOutcome, BackupReport, BackupState,
    BackupStatistics, CoverageStatus, DesiredBackup,
};
use novacron_protocol::backup::repository::{
    MaintenanceTask, RepositoryLocation, RepositorySettings,
};
use novacron_protocol::host::Connectivity;
use novacron_protocol::identity::project::ProjectSpec;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::migration::MigrationOutcome;
use novacron_protocol::storage::missing::DiskIds;
use novacron_protocol::vm::{HaPolicy, VmSpec, VmState};
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::{ObjectId, Timestamp};

use crate::fixture::{Fixture, code, host, id, name, new_vm, operation, vm};

pub(super) const LOCAL: u128 = 700;
const OFFSITE: u128 = 701;

pub(crate) fn object(n: u128) -> ObjectId {
    ObjectId::from_uuid(id(n))
}

/// Two hosts, two repositories, and the VM `db` on h1.
pub(crate) fn cluster() -> Fixture {
    let mut lab = Fixture::new();
    for (n, repository, text) in [(1, LOCAL, "local"), (2, OFFSITE, "offsite")] {
        lab.add_host(n, 8, 8);
        let location = RepositoryLocation::Directory { path: format!("/{text}") };
        let settings = RepositorySettings { default: n == 1, ..RepositorySettings::new(location) };
        let secrets = Sealed { key: 1, bytes: vec![1] };
        let spec = RepositorySpec { settings, secrets, imported: false, is_scoped: false };
        lab.apply(Command::create(Manifest::new(object(repository), name(text), spec))).unwrap();
    }
    lab.run_vm(1, "db", 1);
    lab
}

pub(crate) fn start(lab: &mut Fixture, n: u128) -> ApplyResult {
    let (id, operation, vm) = (object(n), operation(n), vm(1));
    let new = NewBackup { id, operation, vm, repository: None, full: false, protected: false };
    lab.apply(BackupCommand::Start(new))
}

pub(crate) fn jobs(lab: &Fixture, on: u128) -> Vec<DesiredBackup> {
    lab.state.desired_set(host(on)).unwrap().backups
}

/// Advances the clock by a second, and returns a backup that a host has started on its own.
pub(super) fn scheduled(lab: &mut Fixture, repository: u128) -> DesiredBackup {
    lab.now += 1;
    let (vm_name, project, schedule) = (name("db"), name("default"), Some(name("nightly")));
    let origin = BackupOrigin {
        vm: vm(1),
        vm_name,
        project,
        schedule,
        started_at: lab.clock(),
        is_volume: false,
    };
    let (manifest, repository) = (object(lab.now.into()), object(repository));
    DesiredBackup { manifest, repository, origin, parent: None, parent_sequence: None, full: false }
}

pub(super) fn metadata(request: &DesiredBackup) -> BackupMetadata {
    BackupMetadata {
        origin: request.origin.clone(),
        taken_at: request.origin.started_at,
        sequence: None,
        disk_ids: DiskIds::default(),
        addresses: [].into(),
        point: request.manifest,
        spec: *new_vm(1, "db").spec,
        pin: None,
        boot: None,
        disks: Vec::new(),
        consistency: BackupConsistency::Crash,
    }
}

pub(crate) fn report(
    lab: &mut Fixture,
    from: u128,
    request: &DesiredBackup,
    is_ok: bool,
) -> ApplyResult {
    let (mut metadata, statistics) = (Box::new(metadata(request)), BackupStatistics::default());
    let stored =
        lab.state.backups_in(request.repository).filter_map(|it| it.status.metadata.as_deref());
    let parent = stored.max_by_key(|it| it.sequence());
    metadata.sequence = Some(BackupMetadata::sequence_after(parent, metadata.taken_at));
    let outcome = match is_ok {
        true => BackupOutcome::Complete { metadata, statistics, stored: Default::default() },
        false => BackupOutcome::Failed { reason: "no space".to_owned() },
    };
    let report = Box::new(BackupReport { request: request.clone(), outcome });
    lab.apply(BackupCommand::Record { host: host(from), report })
}

fn states(lab: &Fixture) -> Vec<BackupState> {
    lab.state.backups_of(vm(1)).map(Backup::state).collect()
}

#[test]
fn host_has_the_repository_key_only_while_it_backs_up() {
    let mut lab = cluster();
    let generation = |lab: &Fixture| lab.state.desired_set(host(1)).unwrap().generation;
    let keys =
        |lab: &Fixture| [1, 2].map(|n| lab.state.desired_set(host(n)).unwrap().repositories.len());
    let before = generation(&lab);
    start(&mut lab, 1).unwrap();
    assert_eq!(code(start(&mut lab, 2)), RejectionCode::Conflict);
    assert_eq!((keys(&lab), generation(&lab)), ([1, 0], before.next()));
    let request = jobs(&lab, 1).remove(0);
    assert_eq!(code(report(&mut lab, 2, &request, true)), RejectionCode::Conflict);
    for is_ok in [true, true, false] {
        report(&mut lab, 1, &request, is_ok).unwrap();
        assert_eq!(states(&lab), [BackupState::Complete]);
    }
    assert_eq!((keys(&lab), generation(&lab)), ([0, 0], before.next().next()));
    assert_eq!(lab.state.operation(operation(1)).unwrap().status.state, OperationStatus::Done);

    start(&mut lab, 2).unwrap();
    assert_eq!(jobs(&lab, 1)[0].parent, Some(object(1)));
    let names: Vec<_> = lab.state.backups_of(vm(1)).map(|it| it.meta.name.as_str()).collect();
    assert_eq!(names, ["db-19700101-001640", "db-19700101-001640-000000000002"]);
    assert_eq!(State::from_snapshot(&lab.state.to_snapshot().unwrap()).unwrap(), lab.state);
}

#[test]
fn backup_that_finishes_after_a_cancellation_or_timeout_is_listed() {
    let cancel = OperationCommand::Cancel { operation: operation(1) };
    let expire = OperationCommand::Expire { operations: vec![operation(1)] };
    for (end, left) in [(cancel, vec![]), (expire, vec![BackupState::Failed])] {
        let mut lab = cluster();
        start(&mut lab, 1).unwrap();
        let request = jobs(&lab, 1).remove(0);
        lab.now += BACKUP_TIMEOUT.0 / 1000;
        lab.apply(end).unwrap();
        report(&mut lab, 1, &request, false).unwrap();
        assert_eq!((states(&lab), jobs(&lab, 1)), (left, Vec::new()));
        report(&mut lab, 1, &request, true).unwrap();
        assert_eq!(states(&lab), [BackupState::Complete]);
    }
}

#[test]
fn backup_fails_if_its_vm_fails_over_to_other_disks() {
    let mut lab = cluster();
    lab.edit(1, VmSpec { ha: HaPolicy::Recreate, ..*new_vm(1, "db").spec }, 50).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    start(&mut lab, 1).unwrap();
    let request = jobs(&lab, 1).remove(0);
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    let generation = lab.state.host(host(1)).unwrap().status.generation;
    let moves = vec![(vm(1), Some(host(2)))];
    lab.apply(HostCommand::FailOver { host: host(1), generation, moves }).unwrap();
    report(&mut lab, 1, &request, false).unwrap();
    assert_eq!([jobs(&lab, 1), jobs(&lab, 2)], [[], []]);
    assert_eq!(lab.state.backup(object(1)).unwrap().state(), BackupState::Failed);
}

#[test]
fn backup_follows_its_vm_to_another_host() {
    let mut lab = cluster();
    start(&mut lab, 2).unwrap();
    let request = jobs(&lab, 1).remove(0);
    lab.apply(super::host_choice::migrate()).unwrap();
    let generation = lab.state.vm(vm(1)).unwrap().status.revision;
    let migration_outcome = Some(MigrationOutcome::Completed { attempt: 1 });
    let vms = vec![ObservedVm {
        migration_outcome,
        ..ObservedVm::new(vm(1), generation, VmState::Running)
    }];
    lab.apply(HostCommand::Observe { host: host(1), generation, vms }).unwrap();
    for _ in 0..2 {
        report(&mut lab, 1, &request, false).unwrap();
        assert_eq!([jobs(&lab, 1), jobs(&lab, 2)], [vec![], vec![request.clone()]]);
    }
}

#[test]
fn scheduled_backup_is_repeated_if_one_from_the_future_outranks_it() {
    let mut lab = cluster();
    let mut ahead = scheduled(&mut lab, LOCAL);
    ahead.origin.started_at.0 += 2 * 86_400_000;
    report(&mut lab, 1, &ahead, true).unwrap();
    assert_eq!(jobs(&lab, 1), []);

    // The VM's host does not know of that backup.
    let request = scheduled(&mut lab, LOCAL);
    let (metadata, statistics) = (Box::new(metadata(&request)), BackupStatistics::default());
    let outcome = BackupOutcome::Complete { metadata, statistics, stored: Default::default() };
    let unaware = Box::new(BackupReport { request, outcome });
    lab.apply(BackupCommand::Record { host: host(1), report: unaware }).unwrap();

    let again = jobs(&lab, 1).remove(0);
    assert_eq!(again.parent, Some(ahead.manifest));
    report(&mut lab, 1, &again, true).unwrap();
    assert_eq!(lab.state.latest_backup(vm(1)).unwrap().spec.manifest, again.manifest);
    assert_eq!(jobs(&lab, 1), []);
}

#[test]
fn running_and_protected_backups_cannot_be_deleted() {
    let (mut lab, backup) = (cluster(), object(1));
    let delete =
        || BackupCommand::Delete { backup, operation: operation(2), expected: None, purge: true };
    let protect = |protected| BackupCommand::SetProtected { backup, protected };
    start(&mut lab, 1).unwrap();
    assert!(lab.apply(delete()).unwrap_err().message.contains("running"));
    let request = jobs(&lab, 1).remove(0);
    report(&mut lab, 1, &request, true).unwrap();
    lab.apply(protect(true)).unwrap();
    assert!(lab.apply(delete()).unwrap_err().message.contains("protected"));
    lab.apply(protect(false)).unwrap();
    lab.apply(delete()).unwrap();
    assert_eq!((lab.state.deleting_backups().count(), lab.state.latest_backup(vm(1))), (1, None));
    assert_eq!(code(lab.apply(protect(true))), RejectionCode::Conflict);
}

#[test]
fn repository_cannot_be_deleted_until_it_holds_every_protection() {
    let (mut lab, backup, repository) = (cluster(), object(1), object(LOCAL));
    start(&mut lab, 1).unwrap();
    let request = jobs(&lab, 1).remove(0);
    report(&mut lab, 1, &request, true).unwrap();
    lab.apply(RepositoryCommand::ExportKey { repository }).unwrap();
    let delete = || Command::delete::<RepositorySpec>(repository, None);
    for _ in 0..2 {
        for protected in [false, true] {
            lab.apply(BackupCommand::SetProtected { backup, protected }).unwrap();
        }
        assert!(lab.apply(delete()).unwrap_err().message.contains("repository scan local"));
        let changes = vec![CatalogChange::ProtectionSaved { backup }];
        lab.apply(RepositoryCommand::Record { repository, changes }).unwrap();
    }
    lab.apply(delete()).unwrap();
}

#[test]
fn new_default_repository_takes_over_only_after_a_successful_check() {
    let passed = || Ok("ready".to_owned().into());
    let finish = |n, result| RepositoryCommand::Finish {
        repository: object(n),
        operation: operation(n),
        result,
    };
    for (result, expected) in [(Err("no access".to_owned()), "local"), (passed(), "new")] {
        let mut lab = cluster();
        lab.apply(finish(LOCAL, passed())).unwrap();
        let spec = lab.state.repository(object(LOCAL)).unwrap().spec.clone();
        lab.apply(Command::create(Manifest::new(object(702), name("new"), spec))).unwrap();
        lab.apply(finish(702, result)).unwrap();
        let default = lab.state.repository_for(&name("default"), None).unwrap();
        assert_eq!(default.meta.name, name(expected));
    }
}

#[test]
fn backup_cannot_name_a_vm_of_another_project() {
    let mut lab = cluster();
    let shop = Manifest::new(object(60), name("shop"), ProjectSpec::default());
    lab.apply(Command::create(shop)).unwrap();
    let mut request = scheduled(&mut lab, LOCAL);
    request.origin.project = name("shop");
    assert_eq!(code(report(&mut lab, 1, &request, true)), RejectionCode::Conflict);
}

#[test]
fn metadata_with_user_data_is_refused() {
    let mut metadata = metadata(&scheduled(&mut cluster(), LOCAL));
    assert_eq!(BackupMetadata::from_bytes(&metadata.to_bytes()).unwrap(), metadata);
    metadata.spec.cloud_init.user_data = Some("password".to_owned());
    BackupMetadata::from_bytes(&metadata.to_bytes()).unwrap_err();
}

/// Evaluates the built-in backup rules. Returns the VM's coverage and the firing rules.
pub(crate) fn assess(lab: &mut Fixture) -> (CoverageStatus, String) {
    let (mut evaluator, at) = (AlertEvaluator::default(), lab.clock());
    for rule in evaluator.start_round(&lab.state) {
        if let Some(command) = evaluator.evaluate(Duration::ZERO, at, &lab.state, &rule, &[]) {
            lab.apply(command).unwrap();
        }
    }
    let rules: Vec<_> = lab.state.alerts().map(|it| it.alert.rule.as_str()).collect();
    (lab.state.backup_coverage(lab.state.vm(vm(1)).unwrap(), at), rules.join(" "))
}

#[test]
fn failure_alerts_until_a_backup_to_the_same_repository_succeeds() {
    let mut lab = cluster();
    let mut run = |repository, is_ok| {
        let request = scheduled(&mut lab, repository);
        report(&mut lab, 1, &request, is_ok).unwrap();
        assess(&mut lab)
    };
    let failing = (CoverageStatus::Failing, "backup-failed".to_owned());
    for _ in 0..5 {
        assert_eq!(run(OFFSITE, false), failing);
    }
    assert_eq!(run(LOCAL, true), failing);
    assert_eq!(run(OFFSITE, true), (CoverageStatus::Unscheduled, String::new()));
    assert_eq!(states(&lab).len(), 3 + 2, "old failures are dropped");
}

#[test]
fn recovery_point_is_the_time_of_the_data_and_not_of_the_report() {
    let mut lab = cluster();
    lab.edit(1, VmSpec { rpo: "1h".parse().ok(), ..*new_vm(1, "db").spec }, 50).unwrap();
    let early = scheduled(&mut lab, LOCAL);
    assert_eq!(assess(&mut lab), (CoverageStatus::NoBackup, String::new()));
    lab.now += 3601;
    let overdue = (CoverageStatus::Overdue, "backup-overdue".to_owned());
    assert_eq!(assess(&mut lab), overdue);
    report(&mut lab, 1, &early, true).unwrap();
    assert_eq!(assess(&mut lab), overdue);
    let recent = scheduled(&mut lab, LOCAL);
    report(&mut lab, 1, &recent, true).unwrap();
    assert_eq!(assess(&mut lab), (CoverageStatus::Unscheduled, String::new()));
}

#[test]
fn repository_is_verified_weekly_also_after_a_clock_was_ahead() {
    let (mut lab, repository) = (cluster(), object(LOCAL));
    let finish = |n| RepositoryCommand::Finish {
        repository,
        operation: operation(n),
        result: Ok(String::new().into()),
    };
    lab.apply(finish(LOCAL)).unwrap();
    lab.apply(OperationCommand::Cancel { operation: operation(OFFSITE) }).unwrap();
    let due = |lab: &Fixture, day: u64| {
        lab.state
            .due_maintenance(lab.state.repository(repository).unwrap(), Timestamp(day * 86_400_000))
    };
    assert_eq!([due(&lab, 6), due(&lab, 8)], [None, Some(MaintenanceTask::Verify)]);
    lab.now = 400 * 86_400;
    lab.apply(RepositoryCommand::Start {
        repository,
        task: MaintenanceTask::Verify,
        operation: operation(1),
    })
    .unwrap();
    assert_eq!(due(&lab, 500), None);
    lab.apply(finish(1)).unwrap();
    assert_eq!([9, 406, 407].map(|day| due(&lab, day).is_some()), [true, false, true]);
}

#[test]
fn protection_of_a_complete_backup_is_pending_until_its_repository_has_it() {
    let (mut lab, backup, repository) = (cluster(), object(1), object(LOCAL));
    let unsaved =
        |lab: &Fixture| [LOCAL, OFFSITE].map(|n| lab.state.unsaved_protections(object(n)).count());
    start(&mut lab, 1).unwrap();
    let request = jobs(&lab, 1).remove(0);
    report(&mut lab, 1, &request, true).unwrap();
    assert_eq!(unsaved(&lab), [0, 0]);
    lab.apply(BackupCommand::SetProtected { backup, protected: true }).unwrap();
    assert_eq!(unsaved(&lab), [1, 0]);
    let changes = vec![CatalogChange::ProtectionSaved { backup }];
    lab.apply(RepositoryCommand::Record { repository, changes }).unwrap();
    assert_eq!(unsaved(&lab), [0, 0]);
}

#[test]
fn backup_that_a_scan_finds_keeps_its_protection_and_is_checked_for_damage() {
    let (mut lab, repository) = (cluster(), object(LOCAL));
    let request = scheduled(&mut lab, LOCAL);
    let (manifest, metadata) = (request.manifest, Box::new(metadata(&request)));
    let changes = vec![CatalogChange::Found {
        manifest,
        metadata,
        protected: true,
        stored: Default::default(),
        author: Default::default(),
    }];
    lab.apply(RepositoryCommand::Record { repository, changes }).unwrap();
    assert!(lab.state.backup(manifest).unwrap().spec.protected);
    assert!(lab.state.repository(repository).unwrap().status.suspected_in.is_some());
}
