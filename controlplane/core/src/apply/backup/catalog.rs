//! Starts, records, protects and deletes VM backups.

use std::sync::Arc;

use novacron_protocol::backup::catalog::{
    BackupMetadata, BackupOrigin, BackupOutcome, BackupReport, BackupState, BackupStatistics,
};
use novacron_protocol::backup::keys::{ManifestAuthor, StoredManifest};
use novacron_protocol::identity::project::QuotaUsage;
use novacron_protocol::limits::{BACKUP_JOBS_PER_HOST_MAX, BACKUPS_PER_VM_MAX, NAME_LEN_MAX};
use novacron_protocol::scheduling::cloud::Capability;
use novacron_protocol::storage::missing::name_disks;
use novacron_protocol::storage::trash::derived_id;
use novacron_protocol::{HostId, LogIndex, Name, ObjectId, OperationId, UtcTime, VmId, VolumeId};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::command::{BackupCommand, NewBackup};
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::rejection::check_limit;
use crate::resources::backup::catalog::{Backup, BackupJob, BackupSpec};
use crate::resources::event::EventKind;
use crate::resources::operation::{OperationKind, OperationStatus, OperationSubject};
use crate::resources::vm::admission::VmRequest;
use crate::resources::{ResourceId, ResourceKind};
use crate::store::{Manifest, name_with_id_suffix};

/// Number of failed backups that the catalog keeps per VM and repository.
const FAILURES_RETAINED: usize = 3;

impl Lifecycle for BackupSpec {
    const UNSUPPORTED: Option<&str> = Some("backups are created and deleted by operations");
}

impl Transaction<'_> {
    pub(crate) fn execute_backup(&mut self, command: &BackupCommand) -> ApplyResult {
        match command {
            BackupCommand::Start(new) => self.back_up_vm(new),
            BackupCommand::StartVolume(new) => self.back_up_volume(new),
            BackupCommand::Record { host, report } => self.record_backup_report(*host, report),
            BackupCommand::SetProtected { backup, protected } => {
                self.protect_backup(*backup, *protected)
            }
            BackupCommand::Delete { backup, operation, expected, purge } => {
                self.delete_backup(*backup, *operation, *expected, *purge)
            }
        }
    }

    fn back_up_vm(&mut self, new: &NewBackup) -> ApplyResult {
        let vm = self.resources.vms.require(new.vm)?;
        self.require_capability(vm, Capability::Backup)?;
        let host =
            vm.status.host.ok_or_else(|| conflict!("cannot back up {vm}: it has no host yet"))?;
        self.admit(vm, VmRequest::BackUp)?;
        if let missing @ [_, ..] = vm.missing_disks() {
            return Err(conflict!("cannot back up {vm}: it lacks {}", name_disks(missing)));
        }
        self.start_backup(new, host, (vm.meta.project.clone(), vm.meta.name.clone()), false)
    }

    fn back_up_volume(&mut self, new: &NewBackup) -> ApplyResult {
        let (id, project) = (VolumeId::from_uuid(new.vm.as_uuid()), self.target_project());
        let (host, volume) = self
            .volume_in(&project, id)
            .ok_or_else(|| Rejection::not_found(format!("volume {id}")))?;
        let cause = if let Some(vm) = self.volume_user(id) {
            format!("{vm} has claimed it")
        } else if host.status.deleted.contains(&id) || self.volume_move(id).is_some() {
            "it is being moved or deleted".to_owned()
        } else {
            return self.start_backup(new, host.meta.id, (project, volume.name.clone()), true);
        };
        Err(conflict!("cannot back up volume {}: {cause}", volume.name))
    }

    fn start_backup(
        &mut self,
        new: &NewBackup,
        host: HostId,
        (project, vm_name): (Name, Name),
        is_volume: bool,
    ) -> ApplyResult {
        let NewBackup { id, operation, full, protected, .. } = *new;
        let subject = format!("{} {vm_name}", if is_volume { "volume" } else { "VM" });
        let repository = self.repository_for(&project, new.repository.as_ref())?.meta.id;
        self.require_served(repository, host)?;
        let is_sibling =
            |it: &&Backup| (it.spec.origin.vm, it.spec.repository) == (new.vm, repository);
        if let Some(other) = self.backup_jobs_on(host).find(is_sibling) {
            return Err(conflict!("cannot back up {subject}: {other} is still running"));
        }
        let jobs = self.backup_jobs_on(host).count();
        check_limit(jobs, BACKUP_JOBS_PER_HOST_MAX, "running backups per host")?;
        let added =
            QuotaUsage { backups: self.backup_size(new.vm), objects: 1, ..QuotaUsage::default() };
        self.check_room_for(&project, added, &format_args!("a backup of {subject}"))?;
        let origin = BackupOrigin {
            vm: new.vm,
            vm_name,
            project,
            schedule: None,
            started_at: self.clock,
            is_volume,
        };
        let message = format!("backup of {subject} started");
        let latest = self
            .backups_of(new.vm)
            .filter(|it| {
                is_sibling(it) && it.status.metadata.is_some() && it.status.distrust.is_none()
            })
            .max_by_key(|it| it.sequence());
        let parent = latest.map(|backup| backup.spec.manifest);
        let parent_sequence = latest.and_then(Backup::sequence).filter(|_| !self.is_from_0_2);
        let mut backup = self.new_backup(repository, id, &origin)?;
        backup.spec.protected = protected;
        backup.status.job = Some(BackupJob { host, operation, parent, parent_sequence, full });
        let id = backup.meta.id;
        self.target_project = Some(origin.project);
        self.begin_operation(operation, OperationKind::CreateBackup, OperationSubject::Backup(id))?;
        self.put(backup);
        self.touch_host(host);
        self.emit(EventKind::Created(ResourceKind::Backup), ResourceId::Backup(id), message);
        Ok(Outcome::Operation(operation))
    }

    /// Builds a catalog entry with a free id and name, without storing it.
    fn new_backup(
        &self,
        repository: ObjectId,
        manifest: ObjectId,
        origin: &BackupOrigin,
    ) -> Result<Backup, Rejection> {
        let (store, project) = (&self.resources.backups, origin.project.clone());
        self.require_project(&project)?;
        let repository_name = &self.resources.repositories.require(repository)?.meta.name;
        self.repository_for(&project, Some(repository_name))?;
        // Otherwise a failover could restore a VM from data that another project has written.
        if self.vm(origin.vm).is_some_and(|vm| vm.meta.project != project) {
            return Err(conflict!("VM {} is not in project {project}", origin.vm));
        }
        check_limit(self.backups_of(origin.vm).count(), BACKUPS_PER_VM_MAX, "backups per VM")?;
        // A copy in another repository is listed next to the original.
        let is_taken = store.get(manifest).is_some() || self.trash.entry(manifest).is_some();
        let copy = ObjectId::from_uuid(derived_id(manifest.as_uuid(), repository.as_bytes()));
        let id = if is_taken { copy } else { manifest };
        let mut name = backup_name(origin);
        if store.by_name(project.as_str(), &name).is_some() {
            name = name_with_id_suffix(&name, id.as_bytes());
        }
        let spec = BackupSpec { repository, manifest, origin: origin.clone(), protected: false };
        let new = Manifest { project, ..Manifest::new(id, name, spec) };
        store.check_new(&new)?;
        Ok(self.new_object(new))
    }

    fn record_backup_report(&mut self, host: HostId, report: &BackupReport) -> ApplyResult {
        let BackupReport { request, outcome } = report;
        self.require_host(host)?;
        let known = self.backup_at(request.repository, request.manifest).cloned();
        let job = known.as_ref().and_then(|backup| backup.status.job);
        let is_update = match (outcome, &known) {
            // The backup is in the repository, even if it was cancelled or timed out meanwhile.
            (BackupOutcome::Complete { .. }, _) => known.as_ref().is_none_or(|backup| {
                backup.status.statistics.is_none() && backup.spec.origin == request.origin
            }),
            (BackupOutcome::Failed { .. }, Some(_)) => job.is_some_and(|job| job.host == host),
            (BackupOutcome::Failed { .. }, None) => request.origin.schedule.is_some(),
        };
        if !is_update || self.is_backup_trashed(request.repository, request.manifest) {
            return Ok(Outcome::Done);
        }
        // Otherwise any host could supply the data from which a failover restores the VM.
        if let Some(vm) = self.vm(request.origin.vm).filter(|vm| !vm.status.has_been_on(host)) {
            return Err(conflict!("cannot record a backup of {vm}: it has not been on this host"));
        }
        if let BackupOutcome::Complete { stored, .. } = outcome
            && !self.is_project_scope(stored.scope, &request.origin)
        {
            return Err(conflict!("cannot record a backup that another project's key encrypts"));
        }
        let is_new = known.is_none() && !self.is_from_0_2;
        let backup = match known {
            Some(backup) => backup,
            None => self.new_backup(request.repository, request.manifest, &request.origin)?,
        };
        let (id, vm) = (backup.meta.id, backup.spec.origin.vm);
        self.put(backup);
        let new_host = self.vm(vm).and_then(|vm| vm.status.host).filter(|it| *it != host);
        let new_host = new_host.filter(|it| !self.is_withheld_from(request.repository, *it));
        match (outcome, job.zip(new_host)) {
            (BackupOutcome::Complete { metadata, statistics, stored }, _) => {
                self.complete_backup(id, (metadata, *stored, host), statistics);
                // A prune may have found and deleted the backup while its host was cut off.
                if is_new && self.was_pruned_since(request.repository, metadata.taken_at) {
                    self.request_scan(request.repository);
                }
                if request.full {
                    self.suspect_damage(request.repository);
                }
                if request.origin.schedule.is_some() {
                    self.repeat_outranked_backup(id, host);
                }
            }
            // The VM has migrated, so its new host continues.
            (BackupOutcome::Failed { .. }, Some((job, host))) => {
                self.set_backup_job(id, Some(BackupJob { host, ..job }));
            }
            (BackupOutcome::Failed { reason }, None) => self.fail_backup(id, reason),
        }
        Ok(Outcome::Done)
    }

    /// Backs a VM up again if its scheduled backup `id` ranks below one from a host whose clock was
    /// ahead, which would stay the latest until that time. A schedule follows only the backups that its
    /// `host` knows of, but a job follows the highest in the catalog.
    fn repeat_outranked_backup(&mut self, id: ObjectId, host: HostId) -> Option<()> {
        let backup = self.backup(id)?;
        let (vm, repository) = (backup.spec.origin.vm, backup.spec.repository);
        let siblings = self.backups_of(vm).filter(|it| it.spec.repository == repository);
        let highest = siblings.filter_map(Backup::sequence).max()?;
        let is_outranked = backup.sequence()? < highest && highest > self.clock.0;
        if !is_outranked || self.is_from_0_2 || self.vm(vm)?.status.host != Some(host) {
            return None;
        }
        let again = derived_id(id.as_uuid(), b"repeat");
        let new = NewBackup {
            id: ObjectId::from_uuid(again),
            operation: OperationId::from_uuid(again),
            vm,
            repository: Some(self.repository(repository)?.meta.name.clone()),
            full: false,
            protected: false,
        };
        // If the VM is busy, the next scheduled backup leads here again.
        self.back_up_vm(&new).ok().map(drop)
    }

    fn set_backup_job(&mut self, id: ObjectId, job: Option<BackupJob>) {
        let old = self.modify::<BackupSpec, _>(id, |_, it| std::mem::replace(&mut it.job, job));
        for job in old.flatten().into_iter().chain(job) {
            self.touch_host(job.host);
        }
    }

    fn complete_backup(
        &mut self,
        id: ObjectId,
        (data, stored, host): (&BackupMetadata, StoredManifest, HostId),
        cost: &BackupStatistics,
    ) {
        if let Some(job) = self.backup(id).and_then(|backup| backup.status.job) {
            self.set_backup_job(id, None);
            self.end_operation(job.operation, OperationStatus::Done);
        }
        let (index, now) = (self.applied, self.clock);
        self.modify::<BackupSpec, _>(id, |_, status| {
            (status.reported_in, status.known_since) = (Some(index), Some(now));
            if status.metadata.is_none() {
                (status.metadata, status.error) = (Some(Arc::new(data.clone())), None);
                (status.stored, status.author) = (stored, stored.digest.map(|_| host));
            }
            status.statistics = Some(cost.clone());
        });
        let text = format!("is complete: read {}, stored {}", cost.read, cost.stored);
        self.emit_for_backup(EventKind::BackupCompleted, id, &text);
    }

    fn fail_backup(&mut self, id: ObjectId, reason: &str) {
        self.set_backup_job(id, None);
        let index = self.applied;
        let owner = self.modify::<BackupSpec, _>(id, |spec, status| {
            status.reported_in = Some(index);
            (spec.protected, status.error) = (false, Some(reason.to_owned()));
            (spec.origin.vm, spec.repository)
        });
        self.emit_for_backup(EventKind::BackupFailed, id, &format!("failed: {reason}"));
        let failed = OperationStatus::Failed { reason: reason.to_owned() };
        self.end_operation_on(OperationSubject::Backup(id), failed);
        if let Some((vm, repository)) = owner {
            self.drop_old_failures(vm, repository);
        }
    }

    fn drop_old_failures(&mut self, vm: VmId, repository: ObjectId) {
        let is_failure =
            |it: &&Backup| it.spec.repository == repository && it.state() == BackupState::Failed;
        let mut failures = Vec::from_iter(self.backups_of(vm).filter(is_failure));
        failures.sort_by_key(|backup| backup.status.reported_in.filter(|_| !self.is_from_0_2));
        let old = failures.into_iter().rev().skip(FAILURES_RETAINED);
        let old: Vec<ObjectId> = old.map(|backup| backup.meta.id).collect();
        for id in old {
            self.resources.backups.remove(id);
        }
    }

    /// Fails a running backup that has timed out or lost its host. A deletion goes on.
    pub(crate) fn expire_backup(&mut self, id: ObjectId, reason: &str) {
        if self.backup(id).is_some_and(|backup| backup.status.job.is_some()) {
            self.fail_backup(id, reason);
        }
    }

    /// Fails the running backups of a VM that loses its disks. They would otherwise wait, and then
    /// copy the disks that take their place.
    pub(crate) fn fail_backups_of(&mut self, vm: VmId, reason: &str) {
        let running = self.backups_of(vm).filter(|it| it.status.job.is_some() && !self.is_from_0_2);
        for id in Vec::from_iter(running.map(|backup| backup.meta.id)) {
            self.fail_backup(id, reason);
        }
    }

    /// Stops a running backup and removes it from the catalog.
    pub(crate) fn cancel_backup(&mut self, id: ObjectId, reason: String) {
        self.end_operation_on(OperationSubject::Backup(id), OperationStatus::Cancelled { reason });
        self.forget_backup(id);
    }

    pub(crate) fn protect_backup(&mut self, id: ObjectId, protected: bool) -> ApplyResult {
        let backup = self.resources.backups.require(id)?;
        if protected && matches!(backup.state(), BackupState::Failed | BackupState::Deleting) {
            return Err(conflict!("cannot protect {backup}: its state is {}", backup.state()));
        }
        if backup.spec.protected != protected {
            self.modify::<BackupSpec, _>(id, |spec, status| {
                (spec.protected, status.protection_saved) = (protected, false);
            });
            let text = if protected { "is protected" } else { "is no longer protected" };
            self.emit_for_backup(EventKind::Updated(ResourceKind::Backup), id, text);
        }
        Ok(Outcome::Done)
    }

    fn delete_backup(
        &mut self,
        id: ObjectId,
        operation: OperationId,
        expected: Option<LogIndex>,
        purge: bool,
    ) -> ApplyResult {
        let backup = self.resources.backups.require_unchanged(id, expected)?;
        self.check_backup_deletable(backup)?;
        self.begin_operation(operation, OperationKind::DeleteBackup, OperationSubject::Backup(id))?;
        self.discard_backup(id, purge)?;
        self.emit_for_backup(EventKind::Updated(ResourceKind::Backup), id, "is being deleted");
        Ok(Outcome::Operation(operation))
    }

    fn check_backup_deletable(&self, backup: &Backup) -> Result<(), Rejection> {
        let cause = if backup.status.job.is_some() {
            "it is running; cancel it instead"
        } else if backup.spec.protected {
            "it is protected; unprotect it first"
        } else if self.is_being_restored(backup.meta.id) {
            "a VM is being restored from it"
        } else {
            return Ok(());
        };
        Err(conflict!("cannot delete {backup}: {cause}"))
    }

    /// Moves a backup to the trash, or requests its removal from its repository, unless it is
    /// protected or in use. A failed backup has no manifest, and leaves the catalog at once.
    pub(crate) fn discard_backup(&mut self, id: ObjectId, purge: bool) -> Result<(), Rejection> {
        let backup = self.resources.backups.require(id)?;
        self.check_backup_deletable(backup)?;
        if backup.status.metadata.is_some() && !backup.status.deleting && self.uses_trash(purge) {
            self.trash_backup(backup.clone());
        } else if backup.status.metadata.is_some() {
            self.modify::<BackupSpec, _>(id, |_, status| status.deleting = true);
        } else {
            self.forget_backup(id);
        }
        Ok(())
    }

    /// Keeps a backup that its repository refused to remove.
    pub(crate) fn abort_backup_deletion(&mut self, id: ObjectId, reason: &str) {
        self.modify::<BackupSpec, _>(id, |_, status| status.deleting = false);
        let text = format!("was not deleted: {reason}");
        self.emit_for_backup(EventKind::Updated(ResourceKind::Backup), id, &text);
        let failed = OperationStatus::Failed { reason: reason.to_owned() };
        self.end_operation_on(OperationSubject::Backup(id), failed);
    }

    /// Removes a backup from the catalog, without touching its repository.
    pub(crate) fn forget_backup(&mut self, id: ObjectId) {
        let Some(backup) = self.backup(id).cloned() else { return };
        let status = backup.status.job.map_or(OperationStatus::Done, |_| {
            OperationStatus::Cancelled { reason: "the backup was removed".to_owned() }
        });
        self.set_backup_job(id, None);
        self.end_operation_on(OperationSubject::Backup(id), status);
        self.delete(&backup);
    }

    /// Adds a backup that was found in a repository. Returns `false` if the catalog is full, or the
    /// backup's project is missing or may not use the repository.
    pub(crate) fn import_backup(
        &mut self,
        repository: ObjectId,
        manifest: ObjectId,
        metadata: &BackupMetadata,
        (stored, author): (StoredManifest, ManifestAuthor),
    ) -> bool {
        if !self.is_project_scope(stored.scope, &metadata.origin) {
            return false;
        }
        let entry = match self.backup_at(repository, manifest) {
            Some(known) if known.state() == BackupState::Failed => Ok(known.clone()),
            Some(_) => return true,
            None if self.is_backup_trashed(repository, manifest) => return true,
            None => self.new_backup(repository, manifest, &metadata.origin),
        };
        let Ok(mut backup) = entry else { return false };
        (backup.status.metadata, backup.status.error) = (Some(Arc::new(metadata.clone())), None);
        (backup.status.known_since, backup.status.stored) = (Some(self.clock), stored);
        if let ManifestAuthor::Host(signer) = author {
            backup.status.author = Some(signer.host);
        }
        // A sync signs its copy anew.
        let mut originals =
            self.backups_of(metadata.origin.vm).filter(|it| it.spec.manifest == manifest);
        backup.status.distrust = (self.distrust(&metadata.origin, stored.scope, author))
            .or_else(|| originals.find_map(|it| it.status.distrust.clone()));
        drop(originals);
        self.put(backup);
        true
    }

    /// Records the result of reading all data of a backup.
    pub(crate) fn record_verification(&mut self, id: ObjectId, damage: Option<String>) {
        let Some(backup) = self.backup(id).filter(|it| it.status.metadata.is_some()) else {
            return;
        };
        let vm = backup.spec.origin.vm;
        if let (None, Some(damage)) = (&backup.status.error, &damage) {
            self.emit_for_backup(EventKind::BackupDamaged, id, &format!("is damaged: {damage}"));
        }
        let now = Some(self.clock);
        self.modify::<BackupSpec, _>(id, |_, it| (it.verified_at, it.error) = (now, damage));
        self.avoid_damaged_backup(vm);
    }

    fn emit_for_backup(&mut self, kind: EventKind, id: ObjectId, text: &str) {
        if let Some(message) = self.backup(id).map(|backup| format!("{backup} {text}")) {
            self.emit(kind, ResourceId::Backup(id), message);
        }
    }
}

/// Returns a name such as `db-1-20260301-123005`, with the time in UTC.
fn backup_name(origin: &BackupOrigin) -> Name {
    let digits = UtcTime(origin.started_at).to_string().replace(|c: char| !c.is_ascii_digit(), "");
    let suffix = format!("-{}-{}", &digits[..8], &digits[8..14]);
    let vm: String = origin.vm_name.as_str().chars().take(NAME_LEN_MAX - suffix.len()).collect();
    let name = format!("{}{suffix}", vm.trim_end_matches('-'));
    name.parse().expect("a valid name with a numeric suffix is valid")
}
