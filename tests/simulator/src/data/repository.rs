//! The backup repository, its schedule and the leader's maintenance of it.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use novacron_controlplane::tasks::maintenance::retention;
use novacron_controlplane_core::command::{CatalogChange, Manifest, RepositoryCommand};
use novacron_controlplane_core::resources::backup::repository::RepositorySpec;
use novacron_controlplane_core::resources::backup::schedule::{ScheduleAuthor, ScheduleSpec};
use novacron_controlplane_core::{Command, State};
use novacron_protocol::backup::catalog::{
    BackupConsistency, BackupDisk, BackupMetadata, BackupOutcome, BackupState, BackupStatistics,
    DesiredBackup,
};
use novacron_protocol::backup::repository::{
    MaintenanceTask, RepositoryLocation, RepositorySettings,
};
use novacron_protocol::identity::access::TokenScope;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::schedule::{CronTimes, ScheduleAction, ScheduleSettings};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Labels, ObjectId, Timestamp, VmId};
use uuid::Uuid;

use super::DataWorld;
use super::files::DISK_SIZE;
use super::ledger::{Content, Ledger, RETENTION, name_of};
use crate::bootstrap;
use crate::checks::{Invariant, Violation};

/// The times at which every VM is backed up.
pub(super) static TIMES: LazyLock<CronTimes> =
    LazyLock::new(|| schedule().times().expect("the expression is valid"));

#[derive(Debug)]
pub(super) struct StoredBackup {
    pub(super) content: Content,
    pub(super) stored_at: Duration,
    metadata: BackupMetadata,
    /// When the backup first moved to the trash.
    trashed_at: Option<Duration>,
}

#[derive(Debug, Default)]
pub(super) struct Repository(pub(super) BTreeMap<ObjectId, StoredBackup>);

pub(super) fn id() -> ObjectId {
    ObjectId::from_uuid(Uuid::from_u128(2))
}

fn settings() -> RepositorySettings {
    let mut settings =
        RepositorySettings::new(RepositoryLocation::Directory { path: "/backups".to_owned() });
    settings.retention.last = 2;
    settings
}

fn schedule() -> ScheduleSettings {
    ScheduleSettings::new(
        "*/2 * * * *",
        ScheduleAction::Backup { repository: None },
        Some(Labels::default()),
    )
}

/// The commands that create the repository and the schedule.
pub(super) fn create() -> [Command; 2] {
    let (admin, name) = (bootstrap::admin(), || "backups".parse().expect("the name is valid"));
    let secrets = Sealed { key: 1, bytes: vec![1] };
    let author = ScheduleAuthor {
        user: admin.id,
        name: admin.name,
        provider_groups: Vec::new(),
        scope: TokenScope::default(),
    };
    [
        Command::create(Manifest::new(
            id(),
            name(),
            RepositorySpec { settings: settings(), secrets, imported: false, is_scoped: false },
        )),
        Command::create(Manifest::new(id(), name(), ScheduleSpec { settings: schedule(), author })),
    ]
}

impl Repository {
    pub(super) fn content(&self, manifest: ObjectId) -> Option<Content> {
        Some(self.0.get(&manifest)?.content)
    }

    pub(super) fn copies(&self) -> impl Iterator<Item = Content> {
        self.0.values().map(|backup| backup.content)
    }

    fn newest(&self, vm: VmId) -> Option<&StoredBackup> {
        self.0.values().filter(|it| it.metadata.origin.vm == vm).max_by_key(|it| it.stored_at)
    }

    /// Stores a backup, unless an earlier attempt has. `latest` is the host's previous one.
    pub(super) fn store(
        &mut self,
        request: &DesiredBackup,
        vm: &DesiredVm,
        latest: Option<ObjectId>,
        (content, taken_at): (Content, Timestamp),
        ledger: &mut Ledger,
    ) -> BackupOutcome {
        let known = latest.iter().chain(&request.parent).filter_map(|id| self.0.get(id));
        let parent = known
            .chain(self.newest(vm.id).filter(|_| latest.is_none()))
            .max_by_key(|it| it.metadata.sequence())
            .or(self.newest(vm.id));
        let metadata = BackupMetadata {
            origin: request.origin.clone(),
            taken_at,
            sequence: Some(BackupMetadata::sequence_after(parent.map(|it| &it.metadata), taken_at)),
            point: request.manifest,
            spec: vm.spec.clone(),
            pin: None,
            addresses: BTreeMap::new(),
            boot: vm.boot.clone(),
            disks: vec![BackupDisk::new(None, DISK_SIZE)],
            disk_ids: vm.disk_ids.clone(),
            consistency: BackupConsistency::Crash,
        };
        ledger.summary.backups += 1;
        ledger.note(format!("  {} is backed up with {content:?}", vm.name));
        let new = StoredBackup { content, stored_at: ledger.now, metadata, trashed_at: None };
        let metadata = Box::new(self.0.entry(request.manifest).or_insert(new).metadata.clone());
        BackupOutcome::Complete {
            metadata,
            statistics: BackupStatistics::default(),
            stored: Default::default(),
        }
    }

    /// Returns the changes that add the backups which the catalog lacks.
    fn find_unknown(&self, state: &State) -> Vec<CatalogChange> {
        let is_unknown = |manifest| {
            !state.is_backup_trashed(id(), manifest)
                && state
                    .backup_at(id(), manifest)
                    .is_none_or(|it| it.state() == BackupState::Failed)
        };
        let unknown = self.0.iter().filter(|(manifest, _)| is_unknown(**manifest));
        Vec::from_iter(unknown.map(|(&manifest, it)| CatalogChange::Found {
            manifest,
            metadata: Box::new(it.metadata.clone()),
            protected: false,
            stored: Default::default(),
            author: Default::default(),
        }))
    }
}

impl DataWorld {
    /// Deletes the backups that are marked for that, and runs the next queued task.
    pub(super) fn maintain(&mut self) -> Result<(), Violation> {
        let marked = Vec::from_iter(self.control.state.deleting_backups().map(|it| it.meta.id));
        for backup in marked {
            if let Some(stored) = self.repository.0.remove(&backup) {
                let has_expired = stored.trashed_at.is_some_and(|at| self.now() >= at + RETENTION);
                let is_allowed = has_expired || self.ledger.purged_entries.contains(&backup);
                self.ledger.erase(
                    stored.metadata.origin.vm,
                    stored.content,
                    is_allowed,
                    "a backup",
                );
            }
            self.record(vec![CatalogChange::Removed { backup }])?;
        }
        let Some(queued) = self.control.state.maintenance_queue(id()).next().cloned() else {
            return Ok(());
        };
        self.record(self.repository.find_unknown(&self.control.state))?;
        let changes = match queued.task {
            MaintenanceTask::Prune { .. } => self.expire()?,
            _ => Vec::from_iter(
                self.missing_backups().map(|(backup, _)| CatalogChange::Removed { backup }),
            ),
        };
        self.record(changes)?;
        let result = Ok("done".to_owned().into());
        self.apply(RepositoryCommand::Finish {
            repository: id(),
            operation: queued.operation,
            result,
        })
        .map(drop)
    }

    /// The backups that the catalog calls complete, and that the repository lacks.
    pub(super) fn missing_backups(&self) -> impl Iterator<Item = (ObjectId, VmId)> {
        let complete =
            self.control.state.backups_in(id()).filter(|it| it.state() == BackupState::Complete);
        complete
            .filter(|it| self.repository.content(it.spec.manifest).is_none())
            .map(|it| (it.meta.id, it.spec.origin.vm))
    }

    fn expire(&mut self) -> Result<Vec<CatalogChange>, Violation> {
        let (now, listed) =
            (self.now(), self.repository.0.keys().map(ObjectId::to_string).collect());
        let mut changes = Vec::new();
        for text in retention::expired(
            &self.control.state,
            id(),
            &listed,
            &settings(),
            self.control.clock.timestamp(now),
        ) {
            let backup = text.parse().expect("the repository lists only ids");
            let stored = self.repository.0.get_mut(&backup).expect("the backup was listed");
            stored.trashed_at.get_or_insert(now);
            let (vm, stored_at) = (stored.metadata.origin.vm, stored.stored_at);
            let is_spare = |it: &StoredBackup| {
                it.metadata.origin.vm == vm
                    && it.stored_at >= stored_at
                    && it.metadata.point != backup
            };
            if !self.repository.0.values().any(is_spare) {
                return Err(Invariant::LastCopyIsKept
                    .violated(format!("the newest backup of {} expires", name_of(vm))));
            }
            changes.push(CatalogChange::Expired { backup });
        }
        Ok(changes)
    }

    fn record(&mut self, changes: Vec<CatalogChange>) -> Result<(), Violation> {
        self.apply(RepositoryCommand::Record { repository: id(), changes }).map(drop)
    }
}
