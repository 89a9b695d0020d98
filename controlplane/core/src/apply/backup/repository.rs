//! Rules for repositories, their queue of maintenance tasks, and the results of those tasks.

use novacron_protocol::backup::repository::MaintenanceTask;
use novacron_protocol::limits::{MAINTENANCE_QUEUE_MAX, REPOSITORIES_PER_SITE_MAX};
use novacron_protocol::storage::trash::derived_id;
use novacron_protocol::{HostId, ObjectId, OperationId, Timestamp};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::command::{CatalogChange, RepositoryCommand, TaskSummary};
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::rejection::check_limit;
use crate::resources::ResourceId;
use crate::resources::backup::catalog::{Backup, BackupSpec};
use crate::resources::backup::repository::{
    MaintenanceResult, QueuedTask, Repository, RepositorySpec,
};
use crate::resources::event::EventKind;
use crate::resources::operation::{
    OperationKind, OperationSpec, OperationStatus, OperationSubject,
};
use crate::store::Manifest;

impl Lifecycle for RepositorySpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        tx.check_repository(&new.spec)?;
        tx.check_repository_site(new)?;
        let outcome = tx.create(new, format!("repository {} created", new.name))?;
        tx.update_repository_users(new.id);
        // The key is committed before the check initialises the repository with it. If no operation
        // can start now, the repository stays unready until a user checks it.
        let operation = OperationId::from_uuid(new.id.as_uuid());
        let _ = tx.start_maintenance(new.id, MaintenanceTask::Check, operation);
        Ok(outcome)
    }

    fn update(tx: &mut Transaction<'_>, old: &Repository, new: &Manifest<Self>) -> ApplyResult {
        tx.check_repository(&new.spec)?;
        tx.check_repository_site(new)?;
        let outcome = tx.replace(old, new, format!("{old} updated"));
        if old.spec != new.spec {
            tx.update_repository_users(new.id);
        }
        if old.spec.settings.site != new.spec.settings.site {
            // Schedules select only the VMs whose hosts may use their repository.
            let vms = Vec::from_iter(tx.vms().map(|vm| ResourceId::Vm(vm.meta.id)));
            tx.changed.extend(vms);
        }
        Ok(outcome)
    }

    fn delete(tx: &mut Transaction<'_>, repository: &Repository) -> ApplyResult {
        let id = repository.meta.id;
        if let Some(backup) = tx.backups_in(id).find(|it| tx.is_backup_in_use(it)) {
            return Err(conflict!("cannot delete {repository}: {backup} is in use"));
        }
        if tx.may_hold_backups(repository) && !repository.is_key_exported() {
            return Err(conflict!(
                "cannot delete {repository}: the cluster has the only copy of its key; save it \
                 with `novacron repository key {}`",
                repository.meta.name
            ));
        }
        // Retention could delete such a backup after the repository is added again.
        let is_unsaved = |it: &&Backup| it.spec.protected && !it.status.protection_saved;
        if let Some(backup) = tx.backups_in(id).find(is_unsaved) {
            return Err(conflict!(
                "cannot delete {repository}: the protection of {backup} is not saved in it yet; run \
                 `novacron repository scan {}`, or unprotect the backup",
                repository.meta.name
            ));
        }
        for backup in tx.backups_in(id).map(|it| it.meta.id).collect::<Vec<_>>() {
            tx.forget_backup(backup);
        }
        tx.forget_trashed_backups(Some(id));
        tx.cancel_maintenance(id, "the repository was deleted");
        tx.touch_hosts_with_work();
        Ok(tx.delete(repository))
    }
}

/// Whether no host may have the keys of both repositories.
fn are_in_different_sites(a: &Repository, b: &Repository) -> bool {
    a.spec.settings.site.as_ref().zip(b.spec.settings.site.as_ref()).is_some_and(|(a, b)| a != b)
}

impl Transaction<'_> {
    pub(crate) fn execute_repository(&mut self, command: &RepositoryCommand) -> ApplyResult {
        match command {
            RepositoryCommand::Start { repository, task, operation } => {
                return self.start_maintenance(*repository, task.clone(), *operation);
            }
            RepositoryCommand::Record { repository, changes } => {
                self.resources.repositories.require(*repository)?;
                for change in changes {
                    self.change_catalog(*repository, change);
                }
            }
            RepositoryCommand::Finish { repository, operation, result } => {
                self.finish_maintenance(*repository, *operation, result);
            }
            RepositoryCommand::RotateKeys { site } => {
                return self.rotate_keys_on_request(site.as_ref());
            }
            RepositoryCommand::LendKeys { host, site } => {
                return self.record_key_loan(*host, *site);
            }
            &RepositoryCommand::ExportKey { repository: id } => {
                let text = format!("key of {} exported", self.resources.repositories.require(id)?);
                self.modify::<RepositorySpec, _>(id, |_, status| status.key_exported = true);
                self.emit(EventKind::RepositoryKeyExported, ResourceId::Repository(id), text);
            }
        }
        Ok(Outcome::Done)
    }

    /// Queues a maintenance task, which the leader then runs.
    pub(crate) fn start_maintenance(
        &mut self,
        id: ObjectId,
        task: MaintenanceTask,
        operation: OperationId,
    ) -> ApplyResult {
        let repository = self.resources.repositories.require(id)?;
        let kind = match &task {
            MaintenanceTask::Check => OperationKind::CheckRepository,
            MaintenanceTask::Scan => OperationKind::ScanRepository,
            MaintenanceTask::Prune { .. } => OperationKind::PruneRepository,
            MaintenanceTask::Verify => OperationKind::VerifyRepository,
            MaintenanceTask::Sync { to } => match self.repository_by_name(to) {
                Some(other) if are_in_different_sites(repository, other) => {
                    return Err(conflict!(
                        "cannot sync {repository} to {other}: they belong to different sites"
                    ));
                }
                Some(other) if other.meta.id != id => OperationKind::SyncRepository,
                Some(_) => return Err(conflict!("cannot sync {repository} to itself")),
                None => return Err(Rejection::not_found(format!("repository {to}"))),
            },
            MaintenanceTask::BackUpControlPlane { .. }
                if self.control_plane_keys(repository).is_empty() =>
            {
                return Err(conflict!(
                    "{repository} has no key for control-plane backups; create one with `novacron \
                     cluster recovery-key FILE`"
                ));
            }
            MaintenanceTask::BackUpControlPlane { .. } => OperationKind::BackUpControlPlane,
        };
        let message = format!("{task} of {repository} requested");
        let mut queue: Vec<_> = self.maintenance_queue(id).cloned().collect();
        check_limit(queue.len(), MAINTENANCE_QUEUE_MAX, "queued tasks per repository")?;
        self.begin_operation(operation, kind, OperationSubject::Repository(id))?;
        let (kind, now) = (task.to_string(), self.clock);
        queue.push(QueuedTask { operation, task });
        self.modify::<RepositorySpec, _>(id, |_, status| {
            status.queue = queue;
            status.queued_at.insert(kind, now);
        });
        self.emit(EventKind::MaintenanceRequested, ResourceId::Repository(id), message);
        Ok(Outcome::Operation(operation))
    }

    /// Queues a scan, which makes the catalog match the repository.
    pub(crate) fn request_scan(&mut self, id: ObjectId) {
        // The first task may have listed the repository already.
        if self.maintenance_queue(id).skip(1).any(|it| it.task == MaintenanceTask::Scan) {
            return;
        }
        let operation =
            OperationId::from_uuid(derived_id(id.as_uuid(), &self.applied.0.to_le_bytes()));
        // The only obstacle is a full queue, whose tasks list the repository too.
        let _ = self.start_maintenance(id, MaintenanceTask::Scan, operation);
    }

    /// Whether a prune of the repository was requested at or after `time`.
    pub(super) fn was_pruned_since(&self, id: ObjectId, time: Timestamp) -> bool {
        let prune = MaintenanceTask::Prune { immediate: false }.to_string();
        let last =
            self.resources.repositories.get(id).and_then(|it| it.status.queued_at.get(&prune));
        last.is_some_and(|last| *last >= time)
    }

    pub(crate) fn set_recovery_key(&mut self, public_key: &str) -> Outcome {
        self.recovery_key = Some(public_key.into());
        // These tasks become due, and write what the new key can open.
        let stale = [MaintenanceTask::Check, MaintenanceTask::BackUpControlPlane { images: false }]
            .map(|task| task.to_string());
        for id in self.resources.repositories.ids() {
            self.modify::<RepositorySpec, _>(id, |_, it| {
                it.queued_at.retain(|task, _| !stale.contains(task));
            });
        }
        self.emit(EventKind::ClusterRecoveryKeySet, None, "the recovery key was set");
        Outcome::Done
    }

    /// Makes the leader look for the packs that a reader has marked as damaged.
    pub(crate) fn suspect_damage(&mut self, id: ObjectId) {
        let index = self.applied;
        if !self.is_from_0_2 {
            self.modify::<RepositorySpec, _>(id, |_, status| status.suspected_in = Some(index));
        }
    }

    pub(crate) fn cancel_maintenance(&mut self, id: ObjectId, reason: &str) {
        for operation in self.maintenance_queue(id).map(|it| it.operation).collect::<Vec<_>>() {
            self.end_operation(operation, OperationStatus::Cancelled { reason: reason.to_owned() });
        }
    }

    fn finish_maintenance(
        &mut self,
        id: ObjectId,
        operation: OperationId,
        result: &Result<TaskSummary, String>,
    ) {
        let queued = self.maintenance_queue(id).find(|it| it.operation == operation).cloned();
        let Some(QueuedTask { task, .. }) = queued else { return };
        let (message, stored, end) = match result.clone() {
            Ok(TaskSummary { message, stored, .. }) => (message, stored, OperationStatus::Done),
            Err(reason) => (reason.clone(), None, OperationStatus::Failed { reason }),
        };
        if result.as_ref().is_ok_and(|summary| summary.is_warning) {
            self.modify::<OperationSpec, _>(operation, |_, it| it.warning = Some(message.clone()));
        }
        let name = self.repository(id).map(ToString::to_string).unwrap_or_default();
        let (at, failed) = (self.clock, result.is_err());
        let event = if failed { EventKind::MaintenanceFailed } else { EventKind::MaintenanceDone };
        self.emit(event, ResourceId::Repository(id), format!("{task} of {name}: {message}"));
        let was_ready = self.repository(id).is_some_and(|it| it.status.ready);
        self.modify::<RepositorySpec, _>(id, |_, status| {
            status.ready |= !failed;
            status.stored = stored.or(status.stored);
            status.queue.retain(|it| it.operation != operation);
            status.results.insert(task.to_string(), MaintenanceResult { at, failed, message });
        });
        if !was_ready && !failed {
            self.update_repository_users(id);
        }
        self.end_operation(operation, end);
    }

    fn change_catalog(&mut self, repository: ObjectId, change: &CatalogChange) {
        match *change {
            CatalogChange::Found { manifest, ref metadata, protected, stored, author } => {
                // The task reports the backups that did not fit into the catalog.
                self.import_backup(repository, manifest, metadata, (stored, author));
                // A reader may have marked its packs while the catalog lacked it.
                self.suspect_damage(repository);
                let imported = self.backup_at(repository, manifest).map(|it| it.meta.id);
                if let Some(backup) = imported.filter(|_| protected) {
                    self.change_catalog(repository, &CatalogChange::Protected { backup });
                }
            }
            CatalogChange::Removed { backup } => {
                if self.backup(backup).is_some_and(|it| !self.is_backup_in_use(it)) {
                    self.forget_backup(backup);
                }
            }
            CatalogChange::NotRemoved { backup, ref reason } => {
                self.abort_backup_deletion(backup, reason);
            }
            CatalogChange::Protected { backup } => {
                self.modify::<BackupSpec, _>(backup, |spec, status| {
                    (spec.protected, status.protection_saved) = (true, true);
                });
            }
            CatalogChange::ProtectionSaved { backup } => {
                self.modify::<BackupSpec, _>(backup, |spec, it| {
                    it.protection_saved = spec.protected;
                });
            }
            CatalogChange::Expired { backup } => {
                let running = self.maintenance_queue(repository).next().map(|it| &it.task);
                let purge = running == Some(&MaintenanceTask::Prune { immediate: true });
                let _ = self.discard_backup(backup, purge);
            }
            CatalogChange::Verified { backup, ref damage } => {
                self.record_verification(backup, damage.clone());
            }
        }
    }

    fn is_backup_in_use(&self, backup: &Backup) -> bool {
        backup.status.job.is_some() || self.is_being_restored(backup.meta.id)
    }

    fn check_repository(&self, spec: &RepositorySpec) -> Result<(), Rejection> {
        self.check_sealed(&spec.secrets)?;
        let settings = &spec.settings;
        self.check_not_offered(settings.location.path(), "repository")?;
        if let Some(host) = settings.host.as_ref().filter(|it| self.host_by_name(it).is_none()) {
            return Err(Rejection::not_found(format!("host {host}")));
        }
        let named = settings.host.as_ref().and_then(|name| self.host_by_name(name));
        if let Some(host) = named.filter(|host| host.is_witness()) {
            return Err(Rejection::invalid("host", format!("{host} is a witness host")));
        }
        settings.projects.iter().try_for_each(|project| self.require_project(project).map(drop))
    }

    fn check_repository_site(&self, new: &Manifest<RepositorySpec>) -> Result<(), Rejection> {
        let settings = &new.spec.settings;
        let Some(site) = &settings.site else { return Ok(()) };
        self.require_site(site)?;
        if settings.default {
            let message = "a repository that belongs to a site cannot be the default";
            return Err(Rejection::invalid("default", message));
        }
        let named = settings.host.as_ref().and_then(|name| self.host_by_name(name));
        if let Some(host) = named.filter(|host| !host.is_in_site(site.as_str())) {
            return Err(Rejection::invalid("host", format!("{host} is not in site {site}")));
        }
        let others = self.resources.repositories.with_key(site).filter(|it| it.meta.id != new.id);
        check_limit(
            others.count(),
            REPOSITORIES_PER_SITE_MAX,
            "repositories that one site can have",
        )
    }

    /// Sends the hosts the settings of a changed repository. A new default replaces one that works
    /// only after it has passed its first check.
    fn update_repository_users(&mut self, changed: ObjectId) {
        let default = self.repository(changed).filter(|it| it.spec.settings.default);
        if let Some(is_ready) = default.map(|it| it.status.ready) {
            let is_previous = |it: &Repository| {
                it.spec.settings.default && it.meta.id != changed && (is_ready || !it.status.ready)
            };
            for id in self.resources.repositories.ids_where(is_previous) {
                self.modify::<RepositorySpec, _>(id, |spec, _| spec.settings.default = false);
            }
        }
        self.touch_hosts_with_work();
    }

    /// A change of any repository can change which one a VM's schedule resolves to.
    fn touch_hosts_with_work(&mut self) {
        let has_work = |id: HostId| {
            self.vms_on(id).chain(self.standby_vms(id)).next().is_some()
                || self.backup_jobs_on(id).next().is_some()
        };
        for host in self.resources.hosts.ids_where(|host| has_work(host.meta.id)) {
            self.touch_host(host);
        }
    }
}
