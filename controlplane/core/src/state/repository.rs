//! Queries about backup repositories.

use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::backup::catalog::BackupState;
use novacron_protocol::backup::repository::{MaintenanceTask, RepositoryLocation};
use novacron_protocol::site::DEFAULT_SITE;
use novacron_protocol::wire::site::FailoverDisks;
use novacron_protocol::{HostId, Millis, Name, ObjectId, Timestamp};

use super::State;
use crate::rejection::Rejection;
use crate::resources::backup::repository::{QueuedTask, Repository};
use crate::resources::host::Host;
use crate::resources::operation::Operation;
use crate::resources::vm::Vm;
use crate::store::DEFAULT_PROJECT;

const DAY: Millis = Millis(86_400_000);
/// Delay before a task that recovery depends on is tried again.
const RETRY_DELAY: Millis = Millis(3_600_000);

impl State {
    pub fn repository(&self, id: ObjectId) -> Option<&Repository> {
        self.resources.repositories.get(id)
    }

    pub fn repositories(&self) -> impl Iterator<Item = &Repository> {
        self.resources.repositories.iter()
    }

    pub fn repository_by_name(&self, name: &Name) -> Option<&Repository> {
        self.resources.repositories.by_name(DEFAULT_PROJECT, name)
    }

    /// Returns the repository `name` for a backup of `project`. Without a name, returns the default
    /// repository, or else the only one without a site that the project may use.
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
            let shared = || allowed().filter(|it| it.spec.settings.site.is_none());
            let only = shared().next().filter(|_| shared().count() == 1);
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

    /// Returns the repositories that a host needs for its backups, restores and schedules, each with the
    /// projects that they concern.
    pub fn repositories_on(&self, host: HostId) -> Vec<(&Repository, BTreeSet<&Name>)> {
        let mut uses = Vec::new();
        if !self.resources.repositories.is_empty() {
            uses.extend(self.backup_jobs_on(host).map(|it| (it.spec.repository, &it.meta.project)));
            let restore = |vm: &'_ Vm| Some(vm.status.restore.as_ref()?.repository);
            uses.extend(self.vms_on(host).filter_map(|vm| Some((restore(vm)?, &vm.meta.project))));
            let own = self.vms_on(host).filter(|vm| vm.status.host == Some(host));
            for vm in own.chain(self.sent_standby_vms(host)) {
                if let Some(FailoverDisks::Backup(it)) =
                    vm.status.standby.as_ref().map(|it| &it.plan.disks)
                {
                    uses.push((it.repository, &vm.meta.project));
                }
            }
            uses.extend(self.desired_schedules(host).into_iter().filter_map(|schedule| {
                Some((
                    schedule.repository?,
                    &self.resources.schedules.get(schedule.id)?.meta.project,
                ))
            }));
        }
        let mut projects = BTreeMap::<_, BTreeSet<_>>::new();
        for (id, project) in uses.into_iter().filter(|(id, _)| !self.is_withheld_from(*id, host)) {
            projects.entry(id).or_default().insert(project);
        }
        projects
            .into_iter()
            .filter_map(|(id, projects)| Some((self.repository(id)?, projects)))
            .collect()
    }

    /// Whether `repository` belongs to a site that `host` is not in.
    pub(crate) fn is_withheld_from(&self, repository: ObjectId, host: HostId) -> bool {
        self.repository(repository).zip(self.host(host)).is_some_and(|(it, host)| !it.serves(host))
    }

    /// Fails with the reason if `repository` belongs to a site that `host` is not in.
    pub(crate) fn require_served(
        &self,
        repository: ObjectId,
        host: HostId,
    ) -> Result<(), Rejection> {
        match self.repository(repository).zip(self.host(host)) {
            Some((repository, host)) if !repository.serves(host) => {
                Err(conflict!("{host} cannot use {repository}, which belongs to another site"))
            }
            _ => Ok(()),
        }
    }

    /// The host that maintains `repository`: the one that it names, or else one of its site.
    pub fn maintenance_host(&self, repository: &Repository) -> Option<&Host> {
        let settings = &repository.spec.settings;
        let named = settings.host.as_ref().and_then(|name| self.host_by_name(name));
        named.filter(|host| repository.serves(host)).or_else(|| {
            self.hosts_in_site(settings.site.as_ref()?.as_str())
                // Until a host has reported its inventory, it may be a witness host.
                .filter(|host| host.status.inventory.is_some() && !host.is_witness())
                .min_by_key(|host| !host.is_connected())
        })
    }

    /// The site that has the data of `repository`, as far as its settings tell. A directory that the
    /// members maintain counts as being in the default site.
    pub fn location_of<'a>(&'a self, repository: &'a Repository) -> Option<&'a str> {
        let settings = &repository.spec.settings;
        match (&settings.location, &settings.site, &settings.host) {
            (RepositoryLocation::S3 { site, .. }, ..) => site.as_ref().map(Name::as_str),
            (_, Some(site), _) => Some(site.as_str()),
            (_, None, Some(host)) => Some(self.host_by_name(host)?.site_name()),
            (_, None, None) => Some(DEFAULT_SITE),
        }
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
        self.recovery_key.is_some()
            && !settings.is_maintained_by_host()
            && settings.projects.is_empty()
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
        // A time from a clock that was ahead must not put a task off.
        let has_passed = |last: Timestamp, interval| now >= last + interval || last > now + DAY;
        let is_due = |task: &MaintenanceTask, interval| {
            let kind = task.to_string();
            status.queued_at.get(&kind).is_none_or(|&last| {
                let has_succeeded =
                    status.results.get(&kind).is_some_and(|it| !it.failed && it.at >= last);
                has_passed(last, if has_succeeded { interval } else { RETRY_DELAY })
            })
        };
        // A check stores the repository's key for the recovery key.
        if self.recovery_key.is_some() && is_due(&MaintenanceTask::Check, Millis(u64::MAX)) {
            return Some(MaintenanceTask::Check);
        }
        let backup = MaintenanceTask::BackUpControlPlane { images: false };
        if self.backs_up_to(repository) && is_due(&backup, DAY) {
            return Some(backup);
        }
        let interval = Millis(u64::from(spec.settings.verify_interval_days()?) * DAY.0);
        let last = status.queued_at.get(&MaintenanceTask::Verify.to_string());
        // A verification can take hours, so it leaves the leader, and a recovery, room for other tasks.
        let is_busy = |other: &Repository| {
            other.spec.settings.host == spec.settings.host
                && other.spec.settings.site == spec.settings.site
                && self.maintenance_queue(other.meta.id).next().is_some()
        };
        (has_passed(*last.unwrap_or(&meta.created_at), interval)
            && self.last_restore.is_none_or(|restore| has_passed(restore.at, DAY))
            && !self.repositories().any(is_busy))
        .then_some(MaintenanceTask::Verify)
    }

    /// Returns a repository's running maintenance task, then the waiting ones.
    pub fn maintenance_queue(&self, repository: ObjectId) -> impl Iterator<Item = &QueuedTask> {
        let queue = self.repository(repository).into_iter().flat_map(|it| &it.status.queue);
        queue.filter(|it| self.operation(it.operation).is_some_and(Operation::is_open))
    }
}
