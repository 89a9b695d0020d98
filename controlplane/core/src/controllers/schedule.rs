//! The leader's part in schedules: its own jobs, reviews, and the runs of VMs that left a host.

use std::collections::BTreeMap;

use novacron_protocol::schedule::{
    AttemptStatus, CronTimes, RunKey, RunState, ScheduleRun, ScheduledJob,
};
use novacron_protocol::{Millis, Timestamp, VmId};

use crate::command::ScheduleCommand;
use crate::resources::backup::schedule::{Schedule, ScheduleActivity};
use crate::state::State;

/// Time that a host gets to report its last runs after a VM has left it.
const REPORT_GRACE: Millis = Millis(60_000);
const TARGETS_PER_PASS: usize = 64;
/// A host reports a run when it becomes due. One that it has not reported after this time is missing.
const MISSING_AFTER: Millis = Millis(600_000);
const MISSING_PER_PASS: usize = 1_024;
/// Maximum number of missed runs that are counted for an ended target: ten weeks of one per minute.
const UNREPORTED_MAX: usize = 100_000;

/// A command, and the run for which to start an attempt once the command has been accepted.
pub type ScheduleStep = (ScheduleCommand, Option<RunKey>);

/// Returns the next steps for `schedule` at the wall-clock time `now`. `times` is its parsed
/// expression, and `attempt` describes the attempt that this leader last started for it.
pub fn reconcile(
    state: &State,
    schedule: &Schedule,
    times: &CronTimes,
    now: Timestamp,
    attempt: AttemptStatus,
) -> Vec<ScheduleStep> {
    let (id, settings) = (schedule.meta.id, &schedule.spec.settings);
    let Some(activity) = state.schedule_activity(id) else { return Vec::new() };
    if state.review_of(schedule) != activity.review {
        return vec![(ScheduleCommand::Review { schedule: id }, None)];
    }
    if settings.action.runs_on_agent() {
        let overdue =
            activity.ended_targets.iter().take_while(|(key, _)| key.0 + REPORT_GRACE <= now);
        let commands = overdue.take(TARGETS_PER_PASS).map(|(&ended, target)| {
            let through = target.through;
            let applies = !settings.paused && through >= activity.since;
            let missed = unreported_runs(times, through, ended).filter(|_| applies);
            (ScheduleCommand::CloseTarget { schedule: id, ended, through, missed }, None)
        });
        let runs = if settings.paused { Vec::new() } else { missing_runs(activity, times, now) };
        let mark = (!runs.is_empty())
            .then_some((ScheduleCommand::MarkMissing { schedule: id, runs }, None));
        return commands.chain(mark).collect();
    }
    let job = ScheduledJob {
        schedule: id,
        vm: None,
        settings,
        times,
        // The cluster may have run the job between its backup and its restore.
        since: activity.since.max(state.last_restore().map(|it| it.at).unwrap_or_default()),
        requested_at: activity.requested_at,
        may_start: activity.review.problem.is_none(),
    };
    let mut new = Box::new(activity.job.clone());
    let actions = new.step(&job, now, attempt);
    if *new == activity.job {
        return Vec::new();
    }
    let old = Box::new(activity.job.clone());
    vec![(ScheduleCommand::Step { schedule: id, old, new, runs: actions.records }, actions.start)]
}

/// Finds the VMs whose next run is newly missing, each with its due time.
fn missing_runs(
    activity: &ScheduleActivity,
    times: &CronTimes,
    now: Timestamp,
) -> Vec<(VmId, Timestamp)> {
    // Evaluating an expression is slow, and most VMs had their last run at the same time.
    let mut next_after = BTreeMap::new();
    let unmarked = activity.targets.iter().filter(|(_, target)| target.missing.is_none());
    let missing = unmarked.filter_map(|(vm, target)| {
        let due =
            (*next_after.entry(target.through).or_insert_with_key(|at| times.after(*at).next()))?;
        (due + MISSING_AFTER <= now).then_some((*vm, due))
    });
    missing.take(MISSING_PER_PASS).collect()
}

fn unreported_runs(
    times: &CronTimes,
    through: Timestamp,
    (left_at, vm): (Timestamp, VmId),
) -> Option<ScheduleRun> {
    let due = times.after(through).take_while(|due| *due <= left_at).take(UNREPORTED_MAX);
    let (due, count) = due.zip(1..).last()?;
    let run = ScheduleRun::pending(RunKey { due, vm: Some(vm), manual: false });
    let reason = "the VM was migrating or had no host, or its host was lost";
    Some(ScheduleRun { count, ..run }.finish(RunState::Missed, left_at, reason))
}
