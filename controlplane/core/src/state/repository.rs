//! Queries about backup repositories.

use std::collections::BTreeSet;

use novacron_protocol::backup::catalog::BackupState;
use novacron_protocol::backup::repository::MaintenanceTask;
use novacron_protocol::{HostId, Millis, Name, ObjectId, Timestamp};

use super::State;
use crate::rejection::Rejection;
use crate::resources::backup::repository::{QueuedTask, Repository};
use crate::resources::operation::Operation;

const DAY_MS: u64 = 86_400_000;

impl State {
    pub fn repository(&self, id: ObjectId) -> Option<&Repository> {
        self.resources.repositories.get(id)
    }

    pub fn repositories(&self) -> impl Iterator<Item = &Repository> {
        self.resources.repositories.iter()
    }

    pub fn repository_by_name(&self, name: &Name) -> Option<&Repository> {
        self.repositories().find(|it| it.meta.name == *name)
    }

    /// Returns the repository `name` for a backup of `project`. Without a name, returns the default
    /// repository, or else the only one that the project may use.
    ///
    /// # Errors
    /// If the project may use no such repository.
    pub fn repository_for(
        &self,
        project: &Name,
        name: Option<&Name>,
    ) -> Result<&Repository, Rejection> {
        let allowed = || self.repositories().filter(|it| it.spec.settings.allows(project));
        let Some(name) = name else {
            let only = allowed().next().filter(|_| allowed().count() == 1);
            let defaults = allowed().filter(|it| it.spec.settings.default);
            return defaults.max_by_key(|it| it.status.ready).or(only).ok_or_else(|| {
                conflict!(
                    "project {project} has no default repository; name one, or add one with \
                     `novacron repository create`"
                )
            });
        };
        let missing = || Rejection::not_found(format!("repository {name} for project {project}"));
        allowed().find(|it| it.meta.name == *name).ok_or_else(missing)
    }

    /// Returns the repositories that a host needs for its backups, restores and schedules.
    pub fn repositories_on(&self, host: HostId) -> impl Iterator<Item = &Repository> {
        let mut ids = BTreeSet::new();
        if !self.resources.repositories.is_empty() {
            ids.extend(self.backup_jobs_on(host).map(|backup| backup.spec.repository));
            let restores = self.vms_on(host).filter_map(|vm| vm.status.restore.as_ref());
            ids.extend(restores.map(|restore| restore.repository));
            ids.extend(self.scheduled_repositories(host));
        }
        ids.into_iter().filter_map(|id| self.repository(id))
    }

    /// The public half of the age key that opens every repository and control-plane backup.
    pub fn recovery_key(&self) -> Option<&str> {
        self.recovery_key.as_deref()
    }

    /// The age public keys to which the control-plane backups in `repository` are encrypted.
    pub fn control_plane_keys<'a>(&'a self, repository: &'a Repository) -> Vec<&'a str> {
        let own = repository.spec.settings.control_plane_key.as_deref();
        own.into_iter().chain(self.recovery_key()).collect()
    }

    /// Whether the cluster backs itself up to `repository` every day.
    pub(crate) fn backs_up_to(&self, repository: &Repository) -> bool {
        // The members may not reach a repository with a host, and one with projects is theirs.
        let settings = &repository.spec.settings;
        self.recovery_key.is_some() && settings.host.is_none() && settings.projects.is_empty()
    }

    /// Whether backups may have been encrypted with the repository's key.
    pub fn may_hold_backups(&self, repository: &Repository) -> bool {
        let mut backups = self.backups_in(repository.meta.id);
        repository.status.ready || backups.any(|backup| backup.state() != BackupState::Failed)
    }

    /// Returns a task that `repository` needs at time `now` although nobody has asked for it.
    pub fn due_maintenance(
        &self,
        repository: &Repository,
        now: Timestamp,
    ) -> Option<MaintenanceTask> {
        let Repository { meta, spec, status } = repository;
        if !status.ready || self.maintenance_queue(meta.id).next().is_some() {
            return None;
        }
        let due = |task: MaintenanceTask, days: u32, unless_queued: Timestamp| {
            let last = status.queued_at.get(&task.to_string()).copied().unwrap_or(unless_queued);
            // A time from a clock that was ahead must not put the task off.
            (now >= last + Millis(u64::from(days) * DAY_MS) || last > now + Millis(DAY_MS))
                .then_some(task)
        };
        // A check stores the repository's key for the recovery key.
        let was_checked = status.queued_at.contains_key(&MaintenanceTask::Check.to_string());
        if self.recovery_key.is_some() && !was_checked {
            return Some(MaintenanceTask::Check);
        }
        let backup = due(MaintenanceTask::BackUpControlPlane { images: false }, 1, Timestamp::ZERO);
        (backup.filter(|_| self.backs_up_to(repository))).or_else(|| {
            due(MaintenanceTask::Verify, spec.settings.verify_interval_days()?, meta.created_at)
        })
    }

    /// Returns a repository's running maintenance task, then the waiting ones.
    pub fn maintenance_queue(&self, repository: ObjectId) -> impl Iterator<Item = &QueuedTask> {
        let queue = self.repository(repository).into_iter().flat_map(|it| &it.status.queue);
        queue.filter(|it| self.operation(it.operation).is_some_and(Operation::is_open))
    }
}
