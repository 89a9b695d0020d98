//! Queries of the backup catalog, and the backup coverage of VMs.

use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::backup::catalog::{CoverageStatus, DesiredBackup};
use novacron_protocol::storage::image::FileRole;
use novacron_protocol::{HostId, ImageId, Millis, ObjectId, Timestamp, VmId, VolumeId};
use uuid::Uuid;

use super::State;
use crate::rejection::Rejection;
use crate::resources::backup::catalog::{Backup, BackupKey};
use crate::resources::vm::{Vm, VmKey};

impl State {
    pub fn backup(&self, id: ObjectId) -> Option<&Backup> {
        self.resources.backups.get(id)
    }

    /// The backups of a VM in any state, by the clocks of its hosts. They outlive the VM.
    pub fn backups_of(&self, vm: VmId) -> impl DoubleEndedIterator<Item = &Backup> {
        let [first, last] = [0, u64::MAX].map(|ms| BackupKey::Vm(vm, Timestamp(ms)));
        self.resources.backups.with_keys(first..=last)
    }

    /// The backups of a repository in any state, ordered by manifest id.
    pub fn backups_in(&self, repository: ObjectId) -> impl DoubleEndedIterator<Item = &Backup> {
        let key = |id| BackupKey::Repository(repository, ObjectId::from_uuid(id));
        self.resources.backups.with_keys(key(Uuid::nil())..=key(Uuid::max()))
    }

    /// Finds the catalog entry of a manifest.
    pub fn backup_at(&self, repository: ObjectId, manifest: ObjectId) -> Option<&Backup> {
        self.resources.backups.with_key(&BackupKey::Repository(repository, manifest)).next()
    }

    /// Returns the newest dependable backup of a VM. The original is preferred to its copies.
    pub fn latest_backup(&self, vm: VmId) -> Option<&Backup> {
        let is_complete = |backup: &&Backup| backup.is_dependable();
        let newest = last_by_repository(self.backups_of(vm).filter(is_complete));
        // Sequence numbers compare only within a repository. A copy shares its original's number.
        let is_superseded = |backup: &Backup| {
            newest.values().any(|other| {
                other.sequence() > backup.sequence()
                    && self.backup_at(other.spec.repository, backup.spec.manifest).is_some()
            })
        };
        let current = newest.values().copied().filter(|backup| !is_superseded(backup));
        let latest = current.max_by_key(|backup| (backup.credible_time(), backup.time()))?;
        self.backup(latest.spec.manifest).filter(is_complete).or(Some(latest))
    }

    /// The images with a kernel for direct boot. The backups of their VMs cannot be restored without them.
    pub fn kernel_images(&self) -> BTreeSet<ImageId> {
        self.images()
            .filter(|it| it.spec.boot.file(FileRole::Kernel).is_some())
            .map(|it| it.meta.id)
            .collect()
    }

    /// Fails while a host may still be reading `volume` for a backup.
    pub(crate) fn check_not_backing_up(&self, volume: VolumeId) -> Result<(), Rejection> {
        match self.backups_of(VmId::from_uuid(volume.as_uuid())).find(|it| it.status.job.is_some())
        {
            Some(backup) => Err(conflict!(
                "volume {} is busy: {backup} is still running; wait for it or cancel its operation",
                backup.spec.origin.vm_name
            )),
            None => Ok(()),
        }
    }

    /// The backups that `host` has been asked to make.
    pub fn backup_jobs_on(&self, host: HostId) -> impl Iterator<Item = &Backup> {
        self.resources.backups.with_key(&BackupKey::Host(host))
    }

    /// The protected backups that `repository` does not record as such.
    pub fn unsaved_protections(&self, repository: ObjectId) -> impl Iterator<Item = &Backup> {
        self.resources.backups.with_key(&BackupKey::UnsavedProtection(repository))
    }

    /// The backups that must be removed from their repositories.
    pub fn deleting_backups(&self) -> impl Iterator<Item = &Backup> {
        self.resources.backups.with_key(&BackupKey::Deleting)
    }

    pub(super) fn desired_backups(&self, host: HostId) -> Vec<DesiredBackup> {
        let desired = |Backup { spec, status, .. }: &Backup| {
            status.job.map(|job| DesiredBackup {
                manifest: spec.manifest,
                repository: spec.repository,
                origin: spec.origin.clone(),
                parent: job.parent,
                parent_sequence: job.parent_sequence,
                full: job.full,
            })
        };
        self.backup_jobs_on(host).filter_map(desired).collect()
    }

    /// Returns a failed or damaged backup of a VM that no later backup in the same repository has
    /// made up for.
    pub fn unresolved_backup_failure(&self, vm: VmId) -> Option<&Backup> {
        let stored = last_by_repository(self.backups_of(vm).filter(|it| it.sequence().is_some()));
        let is_unresolved = |backup: &&Backup| {
            let Some(last) = stored.get(&backup.spec.repository) else { return true };
            match backup.status.reported_in.zip(last.status.reported_in) {
                _ if backup.sequence().is_some() => backup.meta.id == last.meta.id,
                Some((failed, succeeded)) => failed > succeeded,
                None => backup.time() > last.credible_time(),
            }
        };
        self.backups_of(vm).filter(|backup| backup.status.error.is_some()).rfind(is_unresolved)
    }

    /// Lists [`Self::unresolved_backup_failure`] for each existing VM that has one.
    pub fn backup_failures(&self) -> impl Iterator<Item = (&Vm, &Backup)> {
        let failed = self.resources.backups.with_key(&BackupKey::Error);
        let vms: BTreeSet<VmId> = failed.map(|backup| backup.spec.origin.vm).collect();
        vms.into_iter().filter_map(|vm| self.vm(vm).zip(self.unresolved_backup_failure(vm)))
    }

    /// The VMs that are past their recovery point objective at time `at`, each with the span of
    /// data that its loss would cost.
    pub fn overdue_vms(&self, at: Timestamp) -> impl Iterator<Item = (&Vm, Millis)> {
        let vms = self.resources.vms.with_key(&VmKey::HasRpo);
        vms.filter_map(move |vm| Some((vm, self.age_beyond_rpo(vm, at)?)))
    }

    /// The time by which `vm` needs a new backup to meet its recovery point objective.
    pub fn backup_deadline(&self, vm: &Vm) -> Option<Timestamp> {
        Some(self.protected_at(vm) + vm.spec.rpo?.0)
    }

    fn protected_at(&self, vm: &Vm) -> Timestamp {
        self.latest_backup(vm.meta.id).map_or(vm.meta.created_at, Backup::credible_time)
    }

    fn age_beyond_rpo(&self, vm: &Vm, at: Timestamp) -> Option<Millis> {
        let objective = vm.spec.rpo.filter(|_| vm.status.restore.is_none())?.0;
        let age = at - self.protected_at(vm);
        (age > objective).then_some(age)
    }

    /// Rates how well backups protect `vm` at time `at`.
    pub fn backup_coverage(&self, vm: &Vm, at: Timestamp) -> CoverageStatus {
        let misses_run = self.backup_targets(vm).any(|target| target.missing.is_some());
        if misses_run || self.age_beyond_rpo(vm, at).is_some() {
            CoverageStatus::Overdue
        } else if self.unresolved_backup_failure(vm.meta.id).is_some() {
            CoverageStatus::Failing
        } else if self.latest_backup(vm.meta.id).is_none() {
            CoverageStatus::NoBackup
        } else if self.has_backup_schedule(vm) {
            CoverageStatus::Protected
        } else {
            CoverageStatus::Unscheduled
        }
    }

    /// Describes why the operation on a backup has not finished.
    pub(crate) fn backup_waits_for(&self, id: ObjectId) -> String {
        match self.backup(id).and_then(|it| it.status.job).map(|job| self.host(job.host)) {
            None => "the backup is being removed from its repository".to_owned(),
            Some(None) => "the VM's host was removed".to_owned(),
            Some(Some(host)) if host.is_connected() => format!("{host} is making the backup"),
            Some(Some(host)) => format!("{host} is {}", host.status.connectivity),
        }
    }
}

/// Selects the backup with the highest sequence number in each repository.
fn last_by_repository<'a>(all: impl Iterator<Item = &'a Backup>) -> BTreeMap<ObjectId, &'a Backup> {
    let mut last = BTreeMap::new();
    for backup in all {
        let known = last.entry(backup.spec.repository).or_insert(backup);
        *known = std::cmp::max_by_key(*known, backup, |it| it.sequence());
    }
    last
}
