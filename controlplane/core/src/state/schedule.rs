//! Queries on schedules: their VMs, their permissions and their part of a host's desired state.

use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::backup::restore::RestorePurpose;
use novacron_protocol::encoding::tagged;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::limits::{DESIRED_BYTES_MAX, VMS_PER_HOST_MAX};
use novacron_protocol::schedule::{DesiredSchedule, RunKey, ScheduleAction, ScheduleSettings};
use novacron_protocol::vm::TargetState;
use novacron_protocol::{HostId, Millis, Name, ObjectId, VmId};

use super::State;
use super::selection::VmFilter;
use crate::rejection::Rejection;
use crate::resources::backup::schedule::{
    Schedule, ScheduleActivity, ScheduleReview, ScheduleTarget,
};
use crate::resources::vm::Vm;
use crate::store::DEFAULT_PROJECT;

/// Upper bound of the encoded size of a [`DesiredSchedule`] without its settings and VMs.
const ENTRY_BYTES_MAX: usize = 256;
/// Upper bound of the encoded size of one VM in a [`DesiredSchedule`].
const TARGET_BYTES_MAX: usize = 48;
/// Time for a host to report a requested run. After that, a run without a record has left the history.
const REQUEST_REPORT_TIMEOUT: Millis = Millis(300_000);

impl Schedule {
    pub(crate) fn selects(&self, vm: &Vm) -> bool {
        let purpose = vm.status.restore.as_ref().map(|restore| &restore.purpose);
        vm.meta.project == self.meta.project
            && !matches!(purpose, Some(RestorePurpose::BootTest(_)))
            && vm.status.target != TargetState::Absent
            && vm.status.import.is_none()
            && self.spec.settings.selects(&vm.meta.labels)
    }
}

impl State {
    /// All schedules, each with its jobs and history.
    pub fn schedules(&self) -> impl Iterator<Item = (&Schedule, &ScheduleActivity)> {
        let all = self.resources.schedules.iter();
        all.filter_map(|it| Some((it, self.schedule_activity(it.meta.id)?)))
    }

    pub fn schedule_activity(&self, id: ObjectId) -> Option<&ScheduleActivity> {
        self.schedule_activities.get(&id).map(AsRef::as_ref)
    }

    /// A schedule whose latest run on a user's request has yet to back up `vm`.
    pub(crate) fn requested_backup_of(&self, vm: VmId) -> Option<&Schedule> {
        self.schedules().find_map(|(schedule, activity)| {
            let ScheduleAction::Backup { .. } = schedule.spec.settings.action else { return None };
            let target = activity.targets.get(&vm)?;
            let due = activity.requested_at.filter(|at| *at > target.since)?;
            let key = (RunKey { due, vm: Some(vm), manual: true }, target.host);
            let is_open = match activity.runs.get(&key) {
                Some(record) => !record.run.state.is_finished(),
                None => self.clock < due + REQUEST_REPORT_TIMEOUT,
            };
            is_open.then_some(schedule)
        })
    }

    /// The VMs that match the selector of `schedule`, in id order.
    pub fn selected_by<'a>(&'a self, schedule: &'a Schedule) -> impl Iterator<Item = &'a Vm> {
        let mut filters = vec![VmFilter::Project(&schedule.meta.project)];
        if let Some(selector) = &schedule.spec.settings.selector {
            filters.extend(selector.iter().map(|(key, value)| VmFilter::Label(key, value)));
        }
        self.vms_like(&filters, None).filter(|vm| schedule.selects(vm))
    }

    /// Whether a backup schedule that is neither paused nor blocked selects `vm`.
    pub fn has_backup_schedule(&self, vm: &Vm) -> bool {
        self.backup_targets(vm).next().is_some()
    }

    /// The entries for `vm` in the backup schedules that are neither paused nor blocked.
    pub(crate) fn backup_targets<'a>(
        &'a self,
        vm: &'a Vm,
    ) -> impl Iterator<Item = &'a ScheduleTarget> {
        let active = self.resources.schedules.with_key(&vm.meta.project).filter(|schedule| {
            let settings = &schedule.spec.settings;
            matches!(settings.action, ScheduleAction::Backup { .. }) && !settings.paused
        });
        active.filter_map(|it| self.schedule_activity(it.meta.id)?.targets.get(&vm.meta.id))
    }

    /// Lists the schedules that `host` runs. They get the part of the message that the VMs leave
    /// free, so that no project can make the host's desired state too large to send.
    pub(crate) fn desired_schedules(&self, host: HostId) -> Vec<DesiredSchedule> {
        if self.resources.schedules.is_empty() {
            return Vec::new();
        }
        let vms = self.served_vms(host);
        let projects: BTreeSet<&Name> = vms.iter().map(|vm| &vm.meta.project).collect();
        let used: u64 = self.vms_on(host).map(|vm| vm.status.entry_bytes.0).sum();
        let used = used + self.network_bytes(host).0 + self.site_bytes(host).0;
        let mut free = DESIRED_BYTES_MAX.0.saturating_sub(used);
        (projects.into_iter().flat_map(|project| self.resources.schedules.with_key(project)))
            .filter_map(|schedule| self.desired_schedule(schedule, host, &vms))
            .filter(|desired| {
                let rest = free.checked_sub(tagged::encoded_len(desired) as u64);
                free = rest.unwrap_or(free);
                rest.is_some()
            })
            .collect()
    }

    /// Finds the schedules that do not fit into a host's desired state, each with one such host.
    pub(crate) fn oversized_schedules(&self) -> BTreeMap<ObjectId, &Name> {
        let on_agents = || self.schedules().filter(|(_, activity)| !activity.targets.is_empty());
        let bytes_max = on_agents().map(|(schedule, activity)| {
            let targets = activity.targets.len().min(VMS_PER_HOST_MAX);
            tagged::encoded_len(&schedule.spec.settings)
                + ENTRY_BYTES_MAX
                + targets * TARGET_BYTES_MAX
        });
        let (bytes_max, mut oversized) = (bytes_max.sum::<usize>() as u64, BTreeMap::new());
        for host in self.hosts().take_while(|_| bytes_max > 0) {
            let id = host.meta.id;
            let used =
                self.usage_of(id).desired_set_bytes + self.network_bytes(id) + self.site_bytes(id);
            if used.0 + bytes_max <= DESIRED_BYTES_MAX.0 {
                continue;
            }
            let sent = BTreeSet::from_iter(self.desired_schedules(id).iter().map(|it| it.id));
            for (schedule, _) in on_agents().filter(|(it, _)| !sent.contains(&it.meta.id)) {
                if self.desired_schedule(schedule, id, &self.served_vms(id)).is_some() {
                    oversized.insert(schedule.meta.id, &host.meta.name);
                }
            }
        }
        oversized
    }

    fn desired_schedule(
        &self,
        schedule: &Schedule,
        host: HostId,
        vms: &[&Vm],
    ) -> Option<DesiredSchedule> {
        let activity = self.schedule_activity(schedule.meta.id)?;
        let vms = BTreeMap::from_iter(vms.iter().filter_map(|vm| {
            let target = activity.targets.get(&vm.meta.id)?;
            // The agent runs the job of a standby VM only once it has taken the VM over.
            [target.host, vm.standby_host()]
                .contains(&Some(host))
                .then_some((vm.meta.id, target.since))
        }));
        (!vms.is_empty()).then(|| DesiredSchedule {
            id: schedule.meta.id,
            name: schedule.meta.name.clone(),
            settings: ScheduleSettings { selector: None, ..schedule.spec.settings.clone() },
            repository: activity.review.repository,
            requested_at: activity.requested_at,
            vms,
        })
    }

    /// Whether the author of `schedule` currently has a permission in the schedule's project.
    pub fn author_may(&self, schedule: &Schedule, verb: Verb, kind: AccessKind) -> bool {
        let author = &schedule.spec.author;
        let mut groups = author.provider_groups.clone();
        groups.extend(self.user(author.user).into_iter().flat_map(|it| it.spec.groups.clone()));
        let scope = kind.in_project().then_some(&schedule.meta.project);
        self.permissions_of(author.user, &groups, &author.scope, scope).contains(verb, kind)
    }

    /// Checks that the author of `schedule` may perform its action within the project's quota, and finds its repository.
    pub(crate) fn review_of(&self, schedule: &Schedule) -> ScheduleReview {
        let review = self.review_without_quota(schedule);
        ScheduleReview {
            problem: review.problem.or_else(|| self.schedule_excess(schedule)),
            ..review
        }
    }

    /// The review of release 0.2.0.
    pub(crate) fn review_without_quota(&self, schedule: &Schedule) -> ScheduleReview {
        let (author, action) = (&schedule.spec.author, &schedule.spec.settings.action);
        let project = &schedule.meta.project;
        let mut needed = action.permissions().iter().chain(&[(Verb::Write, AccessKind::Schedules)]);
        let missing = needed.find(|(verb, kind)| !self.author_may(schedule, *verb, *kind));
        // A project's only repository is its default, and adding another must not stop its backups.
        let in_use = (self.schedule_activity(schedule.meta.id))
            .and_then(|activity| self.repository(activity.review.repository?))
            .filter(|it| action.repository() == Some(None) && it.spec.settings.allows(project));
        let repository = (self.repository_of_action(project, action))
            .or_else(|error| in_use.map(|it| Some(it.meta.id)).ok_or(error));
        let problem = match (missing, repository) {
            (None, Ok(repository)) => return ScheduleReview { repository, problem: None },
            (None, Err(rejection)) => rejection.message,
            (Some((verb, kind)), _) => format!(
                "its author {} lacks the permission `{verb} {kind}`; save it as another user",
                author.name
            ),
        };
        ScheduleReview { repository: None, problem: Some(problem) }
    }

    pub(crate) fn repository_of_action(
        &self,
        project: &Name,
        action: &ScheduleAction,
    ) -> Result<Option<ObjectId>, Rejection> {
        let Some(name) = action.repository() else { return Ok(None) };
        let find = |name: Option<&Name>, field: &str| {
            // Maintenance needs a cluster-wide permission, so it is open to any repository.
            let any = (name.filter(|_| !action.runs_on_agent()))
                .and_then(|it| self.resources.repositories.by_name(DEFAULT_PROJECT, it));
            let found = any.map_or_else(|| self.repository_for(project, name), Ok);
            found.map(|it| it.meta.id).map_err(|error| Rejection::invalid(field, error.message))
        };
        let id = find(name, "action/repository")?;
        if let ScheduleAction::Sync { to, .. } = action
            && find(Some(to), "action/to")? == id
        {
            return Err(Rejection::invalid("action/to", "cannot sync a repository to itself"));
        }
        Ok(Some(id))
    }
}
