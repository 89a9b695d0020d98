//! Assigns the jobs of schedules to hosts, and records their runs.
//!
//! Each due time of a VM's job belongs to exactly one host: the one that the VM was assigned to at
//! that time. Nothing here evaluates an expression, because members may differ in time zone rules.

use std::collections::BTreeSet;
use std::mem::discriminant;
use std::sync::Arc;

use novacron_protocol::limits::{RUN_OUTPUT_LEN_MAX, SCHEDULES_PER_PROJECT_MAX};
use novacron_protocol::schedule::{RunReport, RunState, ScheduleRun};
use novacron_protocol::{HostId, Millis, ObjectId, Timestamp, UtcTime, VmId};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::command::ScheduleCommand;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::rejection::check_limit;
use crate::resources::ResourceId;
use crate::resources::backup::schedule::{
    RunRecord, Schedule, ScheduleActivity, ScheduleSpec, ScheduleTarget,
};
use crate::resources::event::EventKind;
use crate::resources::vm::Vm;
use crate::store::Manifest;

/// A run that is reported this long before it is due comes from a wrong clock.
const EARLY_MAX: Millis = Millis(300_000);

impl Lifecycle for ScheduleSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        let count = tx.resources.schedules.with_key(&new.project).count();
        check_limit(count, SCHEDULES_PER_PROJECT_MAX, "schedules in one project")?;
        tx.repository_of_action(&new.project, &new.spec.settings.action)?;
        let outcome = tx.create(new, format!("schedule {} created", new.name))?;
        tx.review_schedule(new.id, true)?;
        Ok(outcome)
    }

    fn update(tx: &mut Transaction<'_>, old: &Schedule, new: &Manifest<Self>) -> ApplyResult {
        let (was, is) = (&old.spec.settings, &new.spec.settings);
        if discriminant(&was.action) != discriminant(&is.action) {
            let message = format!("cannot change the kind of action of {old}; create another");
            return Err(Rejection::invalid("action/kind", message));
        }
        if was.action != is.action {
            tx.repository_of_action(&new.project, &is.action)?;
        }
        let verb = match (was.paused, is.paused) {
            (false, true) => "paused",
            (true, false) => "resumed",
            _ => "updated",
        };
        let outcome = tx.replace(old, new, format!("{old} {verb}"));
        if old.spec != new.spec {
            let has_new_times =
                was.cron != is.cron || was.time_zone != is.time_zone || was.paused != is.paused;
            tx.review_schedule(new.id, has_new_times)?;
        }
        Ok(outcome)
    }

    fn delete(tx: &mut Transaction<'_>, schedule: &Schedule) -> ApplyResult {
        tx.touch_schedule_hosts(schedule.meta.id);
        tx.schedule_activities.remove(&schedule.meta.id);
        Ok(tx.delete(schedule))
    }
}

impl Transaction<'_> {
    pub(crate) fn execute_schedule(&mut self, command: &ScheduleCommand) -> ApplyResult {
        match command {
            ScheduleCommand::RunNow { schedule } => self.request_run(*schedule)?,
            ScheduleCommand::Review { schedule } => self.review_schedule(*schedule, false)?,
            ScheduleCommand::Step { schedule, old, new, runs } => {
                if self.schedule_activity(*schedule).is_none_or(|it| it.job != **old) {
                    return Err(conflict!("the job of schedule {schedule} has changed"));
                }
                self.activity_mut(*schedule).job = (**new).clone();
                for run in runs {
                    if !self.is_early(run) {
                        self.record_run(*schedule, None, run.clone(), None);
                    }
                }
            }
            ScheduleCommand::Report { host, reports } => {
                reports.iter().for_each(|report| self.record_run_report(*host, report));
            }
            ScheduleCommand::MarkMissing { schedule, runs } => {
                self.mark_missing(*schedule, runs)?;
            }
            ScheduleCommand::CloseTarget { schedule, ended, through, missed } => {
                self.close_target(*schedule, *ended, *through, missed.clone());
            }
        }
        Ok(Outcome::Done)
    }

    /// Follows the new labels, hosts and deletions of the VMs that the current command changed.
    pub(crate) fn update_schedule_targets(&mut self) {
        if self.resources.schedules.is_empty() {
            return;
        }
        let schedules = self.resources.schedules.clone();
        let vms = BTreeSet::from_iter(self.changed.iter().filter_map(|id| match id {
            ResourceId::Vm(vm) => Some(*vm),
            _ => None,
        }));
        for vm in vms {
            let affected: Vec<&Schedule> = match self.vm(vm) {
                Some(vm) => schedules.with_key(&vm.meta.project).collect(),
                None => schedules.iter().collect(),
            };
            affected.into_iter().for_each(|schedule| self.update_schedule_target(schedule, vm));
        }
    }

    fn update_schedule_target(&mut self, schedule: &Schedule, vm: VmId) {
        let (id, settings) = (schedule.meta.id, &schedule.spec.settings);
        let Some(activity) = self.schedule_activity(id) else { return };
        let is_active = settings.action.runs_on_agent() && activity.review.problem.is_none();
        let is_served = |vm: &Vm| {
            let pair = activity.review.repository.zip(vm.status.host);
            pair.is_none_or(|(repository, host)| !self.is_withheld_from(repository, host))
        };
        let selected = self.vm(vm).filter(|vm| is_active && schedule.selects(vm) && is_served(vm));
        let (old, new) = (activity.targets.get(&vm).copied(), selected.map(|vm| vm.status.host));
        if old.map(|old| old.host) == new {
            return;
        }
        // The new host has run the job since it took the VM over.
        let taken_at = self
            .taken_over_at
            .get(&vm)
            .zip(old)
            .map(|(at, old)| old.through.max(old.since).max(*at));
        let since = taken_at.map_or(self.clock, |at| at.min(self.clock));
        let since = since.max(activity.requested_at.unwrap_or_default());
        let standby = self.vm(vm).and_then(Vm::standby_host);
        let activity = self.activity_mut(id);
        if let Some(host) = new {
            if let Some(old) = old {
                // After two moves within a millisecond, only the first host can have had runs.
                activity.ended_targets.entry((since, vm)).or_insert(old);
            }
            activity.targets.insert(vm, ScheduleTarget::new(host, since));
        } else {
            activity.targets.remove(&vm);
        }
        for host in old.and_then(|old| old.host).into_iter().chain(new.flatten()).chain(standby) {
            self.touch_host(host);
        }
    }

    /// Updates the review and targets of a schedule. With `has_new_times`, earlier times neither
    /// run nor count as missed.
    fn review_schedule(&mut self, id: ObjectId, has_new_times: bool) -> Result<(), Rejection> {
        let schedule = self.resources.schedules.require(id)?.clone();
        let review = if self.is_from_0_2 {
            self.review_without_quota(&schedule)
        } else {
            self.review_of(&schedule)
        };
        let now = self.clock;
        let activity = self.activity_mut(id);
        let before = std::mem::replace(&mut activity.review, review.clone());
        if has_new_times || before.problem.is_some() {
            activity.since = now;
            let restarted = |host| ScheduleTarget::new(host, now);
            activity.targets =
                activity.targets.iter().map(|(vm, it)| (*vm, restarted(it.host))).collect();
        }
        let mut vms: BTreeSet<VmId> = activity.targets.keys().copied().collect();
        if let Some(problem) = review.problem.filter(|it| Some(it) != before.problem.as_ref()) {
            for run in activity.job.cancel(now, &problem) {
                self.record_run(id, None, run, None);
            }
            let message = format!("{schedule} cannot run: {problem}");
            self.emit(EventKind::ScheduleBlocked, ResourceId::Schedule(id), message);
        }
        self.touch_schedule_hosts(id);
        vms.extend(self.selected_by(&schedule).map(|vm| vm.meta.id));
        vms.into_iter().for_each(|vm| self.update_schedule_target(&schedule, vm));
        Ok(())
    }

    fn request_run(&mut self, id: ObjectId) -> Result<(), Rejection> {
        let schedule = self.resources.schedules.require(id)?.clone();
        let now = self.clock;
        let activity = self.activity_mut(id);
        if let Some(problem) = &activity.review.problem {
            return Err(conflict!("cannot run {schedule}: {problem}"));
        }
        if schedule.spec.settings.action.runs_on_agent()
            && activity.targets.values().all(|target| target.host.is_none())
        {
            return Err(conflict!("cannot run {schedule}: it selects no VM that has a host"));
        }
        // The time identifies the request, and must be later than the `since` of every target.
        let latest = now.max(activity.requested_at.unwrap_or_default());
        activity.requested_at = Some(latest + Millis(1));
        self.touch_schedule_hosts(id);
        let message = format!("a run of {schedule} was requested");
        self.emit(EventKind::ScheduleRequested, ResourceId::Schedule(id), message);
        Ok(())
    }

    fn record_run_report(&mut self, host: HostId, RunReport { schedule: id, run }: &RunReport) {
        let Some((schedule, vm)) = self.resources.schedules.get(*id).zip(run.key.vm) else {
            return;
        };
        if self.is_early(run) {
            return;
        }
        let is_own = self.vm(vm).is_some_and(|vm| {
            vm.meta.project == schedule.meta.project && vm.status.has_been_on(host)
        });
        let activity = self.activity_mut(*id);
        let is_known = activity.runs.contains_key(&(run.key, Some(host)));
        if !(is_own || is_known) || run.output.len() > RUN_OUTPUT_LEN_MAX {
            return;
        }
        let due = run.key.due;
        let ended = activity.ended_targets.range((due, vm)..).find(|((_, its), _)| *its == vm);
        let target = match ended.map(|(key, _)| *key) {
            Some(key) => activity.ended_targets.get_mut(&key),
            None => activity.targets.get_mut(&vm),
        };
        if let Some(target) = target.filter(|it| it.host == Some(host) && !run.key.manual) {
            target.through = target.through.max(due);
            target.missing.take_if(|missing| *missing <= due);
        }
        self.record_run(*id, Some(host), run.clone(), None);
    }

    fn mark_missing(&mut self, id: ObjectId, runs: &[(VmId, Timestamp)]) -> Result<(), Rejection> {
        self.resources.schedules.require(id)?;
        let targets = &mut self.activity_mut(id).targets;
        for (vm, due) in runs {
            if let Some(target) = targets.get_mut(vm).filter(|target| target.through < *due) {
                target.missing = Some(*due);
            }
        }
        Ok(())
    }

    /// Follows a correction of the cluster's time.
    pub(crate) fn correct_schedule_times(&mut self) {
        let now = self.clock;
        for id in self.resources.schedules.ids() {
            self.activity_mut(id).set_back(now);
            self.touch_schedule_hosts(id);
        }
    }

    /// Whether `run` is from the future. As the latest run, it would hide later failures and gaps.
    fn is_early(&self, run: &ScheduleRun) -> bool {
        !self.is_from_0_2 && run.key.due > self.clock + EARLY_MAX
    }

    fn close_target(
        &mut self,
        id: ObjectId,
        (left_at, vm): (Timestamp, VmId),
        through: Timestamp,
        missed: Option<ScheduleRun>,
    ) {
        let Some(activity) = self.schedule_activity(id) else { return };
        let target = activity.ended_targets.get(&(left_at, vm)).filter(|it| it.through == through);
        let Some(host) = target.map(|target| target.host) else { return };
        let unfinished = activity.runs.iter().filter(|((key, its_host), record)| {
            (key.vm, *its_host) == (Some(vm), host)
                && key.due <= left_at
                && !record.run.state.is_finished()
        });
        let reason = "the VM left its host, which has not reported the result";
        let failed: Vec<_> = unfinished
            .map(|(_, record)| record.run.clone().finish(RunState::Failed, left_at, reason))
            .collect();
        self.activity_mut(id).ended_targets.remove(&(left_at, vm));
        failed.into_iter().for_each(|run| self.record_run(id, host, run, None));
        if let Some(run) = missed {
            self.record_run(id, host, run, Some(through));
        }
    }

    fn record_run(
        &mut self,
        id: ObjectId,
        host: Option<HostId>,
        run: ScheduleRun,
        unreported_after: Option<Timestamp>,
    ) {
        let Some(schedule) = self.resources.schedules.get(id) else { return };
        let vm_name = run.key.vm.and_then(|vm| self.vm(vm)).map(|vm| vm.meta.name.clone());
        let on_vm = vm_name.as_ref().map(|name| format!(" on VM {name}")).unwrap_or_default();
        let due = UtcTime(run.key.due);
        // Events omit the output, because more users may read them.
        let event = match run.state {
            RunState::Failed => {
                Some((EventKind::ScheduleFailed, format!("{schedule} failed{on_vm}, due at {due}")))
            }
            RunState::Missed => {
                let message = format!("{schedule} missed {} run(s){on_vm} up to {due}", run.count);
                Some((EventKind::ScheduleMissed, message))
            }
            _ => None,
        };
        let record = RunRecord { run, vm_name, unreported_after };
        if self.activity_mut(id).record(host, record)
            && let Some((kind, message)) = event
        {
            self.emit(kind, ResourceId::Schedule(id), message);
        }
    }

    fn touch_schedule_hosts(&mut self, id: ObjectId) {
        let targets = self.schedule_activity(id).into_iter().flat_map(|it| &it.targets);
        let hosts = targets.flat_map(|(vm, it)| [it.host, self.vm(*vm).and_then(Vm::standby_host)]);
        for host in BTreeSet::from_iter(hosts.flatten()) {
            self.touch_host(host);
        }
    }

    fn activity_mut(&mut self, id: ObjectId) -> &mut ScheduleActivity {
        Arc::make_mut(self.schedule_activities.entry(id).or_default())
    }
}
