//! The state machine that starts, retries, times out and skips the runs of one job.

use serde::{Deserialize, Serialize};

use super::cron::CronTimes;
use super::run::{RunKey, RunState, ScheduleRun};
use super::spec::{MissedRunPolicy, OverlapPolicy, ScheduleAction, ScheduleSettings};
use crate::limits::SCHEDULE_DELAY_S_MAX;
use crate::{Digest, Millis, ObjectId, Timestamp, VmId};

/// An attempt that would start later than this is subject to the missed-run policy.
const LATE_AFTER: Millis = Millis(300_000);
/// A clock that steps back by more than this is being corrected. The value is that of cron(8).
const CORRECTION_AFTER: Millis = Millis(3 * 3_600_000);
/// Maximum number of due times that one step examines. The next step continues with the rest.
const DUE_PER_STEP_MAX: usize = 2_000;
const LATE: &str = "could not start in time, because of an outage or a migration";
const INTERRUPTED: &str =
    "interrupted by a restart or leader change; the action may have completed";

/// The work of one schedule on one VM, or on the cluster.
#[derive(Debug, Clone, Copy)]
pub struct ScheduledJob<'a> {
    pub schedule: ObjectId,
    pub vm: Option<VmId>,
    pub settings: &'a ScheduleSettings,
    pub times: &'a CronTimes,
    /// Runs that were due up to this time belong to another host or to earlier settings.
    pub since: Timestamp,
    /// The time of the latest request to run now.
    pub requested_at: Option<Timestamp>,
    /// `false` while another host may own the VM. An attempt in flight can still finish.
    pub may_start: bool,
}

impl ScheduledJob<'_> {
    /// Whether `at` is so far after `now` that one of them is from a wrong clock. A job waits out
    /// a smaller difference, so that it repeats no run.
    fn is_future(&self, at: Timestamp, now: Timestamp) -> bool {
        #[cfg(feature = "planted")]
        if crate::planted::is_injected(crate::planted::InjectedBug::KeepFutureTime) {
            return false;
        }
        // A backup does less harm when it is repeated than when it is left out.
        let is_backup = matches!(self.settings.action, ScheduleAction::Backup { .. });
        at > now + if is_backup { LATE_AFTER } else { CORRECTION_AFTER }
    }

    /// The jitter is constant for a job, so that its runs keep their interval.
    fn jitter(&self) -> Millis {
        let vm = self.vm.map(|vm| *vm.as_bytes()).unwrap_or_default();
        let [a, b, c, d, ..] = Digest::of(&[*self.schedule.as_bytes(), vm].concat()).0;
        let random = u64::from(u32::from_le_bytes([a, b, c, d]));
        Millis(random % (u64::from(self.settings.jitter_s) + 1) * 1000)
    }
}

/// The output of an attempt, or the reason why it did not succeed.
pub type AttemptResult = Result<String, AttemptError>;

/// An attempt that did not succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AttemptError {
    #[error("{0}")]
    Failed(String),
    /// The action does not apply, such as a command for a stopped VM. It is not retried.
    #[error("{0}")]
    Skipped(String),
}

impl AttemptError {
    pub fn failed(cause: impl std::fmt::Display) -> Self {
        Self::Failed(cause.to_string())
    }
}

/// The caller's knowledge of the attempt that it started last.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttemptStatus {
    /// The caller has no attempt, for example because it has restarted.
    Absent,
    Running,
    Finished(AttemptResult),
}

/// The work that results from [`JobState::step`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JobActions {
    /// New and changed runs for the history. New runs are in the order of their due times.
    pub records: Vec<ScheduleRun>,
    /// The run for which to start an attempt. It replaces any attempt in flight.
    pub start: Option<RunKey>,
}

impl JobActions {
    fn record(&mut self, run: ScheduleRun) {
        match self.records.iter_mut().find(|known| known.key == run.key) {
            Some(known) => *known = run,
            None => self.records.push(run),
        }
    }
}

/// The durable state of a job.
///
/// Call [`Self::step`] about once a second. If it returns records, store them durably together with
/// the new state, and only then start the attempt; thus a crash never repeats a run. Cancel the
/// attempt in flight once [`Self::is_running`] is false.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobState {
    since: Timestamp,
    /// All due times up to this one are recorded.
    through: Timestamp,
    /// The value of `through` before the clock was set back, until the clock reaches it again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    set_back_from: Option<Timestamp>,
    /// The latest request to run now that was handled.
    requested_at: Option<Timestamp>,
    current: Option<ScheduleRun>,
    /// When the attempt of `current` started, or will start.
    attempt_at: Timestamp,
    queued: Option<ScheduleRun>,
}

impl JobState {
    pub fn is_running(&self) -> bool {
        self.current.as_ref().is_some_and(|run| run.state == RunState::Running)
    }

    /// The time up to which all runs are recorded.
    pub fn through(&self) -> Timestamp {
        self.through
    }

    /// Advances the job to the wall-clock time `now`.
    pub fn step(
        &mut self,
        job: &ScheduledJob<'_>,
        now: Timestamp,
        attempt: AttemptStatus,
    ) -> JobActions {
        let mut actions = JobActions::default();
        self.follow_clock(job, now);
        if self.is_running() {
            self.check_attempt(job.settings, now, attempt, &mut actions);
        }
        if job.may_start {
            self.expire_pending(job.settings, now, &mut actions);
            self.admit_due(job, now, &mut actions);
            self.admit_request(job, now, &mut actions);
            self.expire_pending(job.settings, now, &mut actions);
            let is_ready = !self.is_running() && self.attempt_at <= now;
            if let Some(run) = self.current.as_mut().filter(|_| is_ready) {
                (run.state, self.attempt_at) = (RunState::Running, now);
                run.attempts += 1;
                run.started_at.get_or_insert(now);
                actions.start = Some(run.key);
                actions.record(run.clone());
            }
        }
        actions
    }

    /// Ends and returns the unfinished runs.
    pub fn cancel(&mut self, now: Timestamp, reason: &str) -> Vec<ScheduleRun> {
        let runs = self.current.take().into_iter().chain(self.queued.take());
        runs.map(|run| abandon(run, RunState::Missed, now, reason)).collect()
    }

    /// Adapts the stored times to a new `since`, and to a clock that was corrected.
    fn follow_clock(&mut self, job: &ScheduledJob<'_>, now: Timestamp) {
        if job.since != self.since {
            (self.since, self.through) = (job.since, self.through.min(now).max(job.since));
        }
        if job.is_future(self.through, now) {
            self.set_back_from = Some(self.through);
            (self.through, self.attempt_at) = (now, self.attempt_at.min(now));
        } else if let Some(earlier) = self.set_back_from.take_if(|earlier| *earlier <= now)
            && job.times.after(self.through).next().is_some_and(|due| due < earlier)
        {
            // The clock has jumped forward again, over runs that are already recorded.
            self.through = earlier;
        }
        // The control plane withdraws a request from the future, which would mask all later ones.
        self.requested_at.take_if(|at| *at > now + LATE_AFTER && job.requested_at < Some(*at));
    }

    fn check_attempt(
        &mut self,
        settings: &ScheduleSettings,
        now: Timestamp,
        attempt: AttemptStatus,
        actions: &mut JobActions,
    ) {
        // The delay of what follows an interrupted attempt includes the outage.
        let ended_at = if attempt == AttemptStatus::Absent { self.attempt_at } else { now };
        let timeout = settings.timeout();
        let (state, output) = match attempt {
            AttemptStatus::Running if now < self.attempt_at + timeout => return,
            AttemptStatus::Running => (RunState::Failed, format!("timed out after {timeout}")),
            AttemptStatus::Absent => (RunState::Failed, INTERRUPTED.to_owned()),
            AttemptStatus::Finished(Ok(output)) => (RunState::Succeeded, output),
            AttemptStatus::Finished(Err(AttemptError::Failed(why))) => (RunState::Failed, why),
            AttemptStatus::Finished(Err(AttemptError::Skipped(why))) => (RunState::Skipped, why),
        };
        let Some(mut run) = self.current.take() else { return };
        if state == RunState::Failed && run.attempts <= settings.retries {
            let delay_s = settings.retry_delay_s.saturating_mul(1 << (run.attempts - 1).min(31));
            let delay = Millis(u64::from(delay_s.min(SCHEDULE_DELAY_S_MAX)) * 1000);
            run.state = RunState::Pending;
            run.set_output(&output);
            actions.record(run.clone());
            (self.current, self.attempt_at) = (Some(run), ended_at + delay);
        } else {
            actions.record(run.finish(state, now, &output));
            (self.current, self.attempt_at) = (self.queued.take(), ended_at);
        }
    }

    /// Ends the pending runs that are too late, or whose schedule was paused.
    fn expire_pending(
        &mut self,
        settings: &ScheduleSettings,
        now: Timestamp,
        actions: &mut JobActions,
    ) {
        let is_late =
            now > self.attempt_at + LATE_AFTER && settings.missed_policy() == MissedRunPolicy::Skip;
        while let Some(run) = self.current.take_if(|run| {
            run.state == RunState::Pending && (is_late || (settings.paused && !run.key.manual))
        }) {
            actions.record(match is_late {
                true => abandon(run, RunState::Missed, now, LATE),
                false => abandon(run, RunState::Skipped, now, "the schedule was paused"),
            });
            self.current = self.queued.take();
        }
    }

    /// Admits the latest run that is due, and records the earlier ones as missed.
    fn admit_due(&mut self, job: &ScheduledJob<'_>, now: Timestamp, actions: &mut JobActions) {
        if job.settings.paused {
            return;
        }
        let due = job.times.after(self.through).take_while(|due| *due <= now);
        let due: Vec<Timestamp> = due.take(DUE_PER_STEP_MAX).collect();
        let Some((&latest, missed)) = due.split_last() else { return };
        let run = |due| ScheduleRun::pending(RunKey { due, vm: job.vm, manual: false });
        if let Some(&last) = missed.last() {
            let series = ScheduleRun { count: missed.len() as u32, ..run(last) };
            actions.record(series.finish(RunState::Missed, now, LATE));
            self.through = last;
        }
        if due.len() < DUE_PER_STEP_MAX {
            self.through = latest;
            self.admit(job.settings.overlap, run(latest), latest + job.jitter(), now, actions);
        }
    }

    fn admit_request(&mut self, job: &ScheduledJob<'_>, now: Timestamp, actions: &mut JobActions) {
        let is_new = |at: &Timestamp| *at > job.since && Some(*at) > self.requested_at;
        if let Some(due) = job.requested_at.filter(is_new) {
            self.requested_at = Some(due);
            let run = ScheduleRun::pending(RunKey { due, vm: job.vm, manual: true });
            // A request does not wait for the jitter or retry delay of an earlier run.
            let overlap =
                if self.is_running() { job.settings.overlap } else { OverlapPolicy::Replace };
            self.admit(overlap, run, due.min(now), now, actions);
        }
    }

    fn admit(
        &mut self,
        overlap: OverlapPolicy,
        run: ScheduleRun,
        start_at: Timestamp,
        now: Timestamp,
        actions: &mut JobActions,
    ) {
        // With more jitter than the interval, no run would start if each replaced the one before.
        let replaces = |old: &mut ScheduleRun| {
            overlap == OverlapPolicy::Replace && (old.attempts > 0 || run.key.manual)
        };
        if let Some(old) = self.current.take_if(replaces) {
            actions.record(abandon(old, RunState::Skipped, now, "replaced by the next run"));
        }
        actions.record(run.clone());
        if self.current.is_none() {
            (self.current, self.attempt_at) = (Some(run), start_at);
        } else if overlap == OverlapPolicy::Queue && self.queued.is_none() {
            self.queued = Some(run);
        } else {
            actions.record(run.finish(RunState::Skipped, now, "the previous run has not finished"));
        }
    }
}

/// Ends a run early. It has failed if it has had an attempt, and otherwise gets `unstarted`.
fn abandon(run: ScheduleRun, unstarted: RunState, now: Timestamp, reason: &str) -> ScheduleRun {
    let state = if run.attempts == 0 { unstarted } else { RunState::Failed };
    let output = format!("{}\n{reason}", run.output);
    run.finish(state, now, output.trim_start())
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use RunState::{Failed, Missed, Pending, Running, Skipped, Succeeded};
    use uuid::Uuid;

    use super::*;

    fn hourly() -> ScheduleSettings {
        ScheduleSettings::new("@hourly", ScheduleAction::Stop, None)
    }

    fn job<'a>(settings: &'a ScheduleSettings, times: &'a CronTimes) -> ScheduledJob<'a> {
        let (schedule, since) = (ObjectId::from_uuid(Uuid::nil()), Timestamp::ZERO);
        let (vm, requested_at) = (None, None);
        ScheduledJob { schedule, vm, settings, times, since, requested_at, may_start: true }
    }

    /// Steps a job at each of `minutes`, with attempts that succeed after `duration_min`. Returns
    /// the minutes at which attempts started, and the last state of each run.
    fn simulate(
        settings: &ScheduleSettings,
        minutes: impl IntoIterator<Item = u64>,
        duration_min: u64,
    ) -> (Vec<u64>, Vec<RunState>) {
        let times = settings.times().unwrap();
        let (mut state, mut starts, mut runs) = (JobState::default(), Vec::new(), BTreeMap::new());
        for minute in minutes {
            let attempt = match starts.last().copied().unwrap_or(0) + duration_min <= minute {
                true => AttemptStatus::Finished(Ok(String::new())),
                false => AttemptStatus::Running,
            };
            let actions = state.step(&job(settings, &times), Timestamp(minute * 60_000), attempt);
            starts.extend(actions.start.map(|_| minute));
            runs.extend(actions.records.into_iter().map(|run| (run.key, run)));
        }
        (starts, runs.values().flat_map(|run| vec![run.state; run.count as usize]).collect())
    }

    #[test]
    fn overlapping_run_is_skipped_queued_or_replaces_the_previous_one() {
        let with = |overlap| {
            let settings = ScheduleSettings { overlap, timeout_s: Some(86_400), ..hourly() };
            simulate(&settings, 0..=240, 130)
        };
        let skip = (vec![60, 240], vec![Succeeded, Skipped, Skipped, Running]);
        assert_eq!(with(OverlapPolicy::Skip), skip);
        let queue = (vec![60, 190], vec![Succeeded, Running, Skipped, Pending]);
        assert_eq!(with(OverlapPolicy::Queue), queue);
        let replace = (vec![60, 120, 180, 240], vec![Failed, Failed, Failed, Running]);
        assert_eq!(with(OverlapPolicy::Replace), replace);
    }

    #[test]
    fn timed_out_attempt_is_retried_with_a_doubling_delay() {
        let settings = ScheduleSettings { timeout_s: Some(60), retries: 3, ..hourly() };
        assert_eq!(simulate(&settings, 0..120, 5), (vec![60, 62, 65, 70], vec![Failed]));
    }

    #[test]
    fn outage_misses_all_runs_or_all_but_the_latest() {
        assert_eq!(simulate(&hourly(), [0, 186], 1), (vec![], vec![Missed; 3]));
        assert_eq!(simulate(&hourly(), [0, 185], 1), (vec![185], vec![Missed, Missed, Running]));
        let settings = ScheduleSettings { missed: Some(MissedRunPolicy::RunLatest), ..hourly() };
        let (starts, runs) = simulate(&settings, 150_030..150_034, 1);
        assert_eq!(starts, [150_031]);
        assert_eq!(runs, [vec![Missed; 2_499], vec![Succeeded]].concat());
    }

    #[test]
    fn clock_that_steps_back_repeats_no_run() {
        assert_eq!(simulate(&hourly(), (0..70).chain(0..=120), 1).0, [60, 120]);
    }

    #[test]
    fn runs_resume_at_once_after_a_clock_was_two_days_ahead() {
        let minutes = (0..70).chain([2_950]).chain(71..=2_940);
        assert_eq!(simulate(&hourly(), minutes, 1).0, Vec::from_iter((60..=2_940).step_by(60)));
    }

    #[test]
    fn clock_that_was_behind_records_no_finished_run_as_missed() {
        let (starts, runs) = simulate(&hourly(), (0..302).chain([10]).chain(303..362), 1);
        assert_eq!((starts.len(), runs), (6, vec![Succeeded; 6]));
    }

    #[test]
    fn jitter_differs_between_vms_and_keeps_the_interval() {
        let settings = ScheduleSettings { jitter_s: 1_800, ..hourly() };
        let (starts, _) = simulate(&settings, 0..180, 1);
        assert!((61..=90).contains(&starts[0]) && starts[1] == starts[0] + 60, "{starts:?}");
        let times = settings.times().unwrap();
        let vms = (0..20).map(|n| Some(VmId::from_uuid(Uuid::from_u128(n))));
        let delays = vms.map(|vm| ScheduledJob { vm, ..job(&settings, &times) }.jitter());
        assert!(BTreeSet::from_iter(delays).len() > 15);
    }

    #[test]
    fn paused_schedule_runs_once_on_request_even_across_a_restart() {
        let settings = ScheduleSettings { paused: true, ..hourly() };
        let (times, now) = (settings.times().unwrap(), Timestamp(3_600_000));
        let job = ScheduledJob { requested_at: Some(now), ..job(&settings, &times) };
        let mut state = JobState::default();
        let first = state.step(&job, now, AttemptStatus::Absent);
        assert!(first.start.unwrap().manual && first.records.len() == 1);
        let second = state.step(&job, now, AttemptStatus::Absent);
        assert_eq!((second.start, second.records[0].output.as_str()), (None, INTERRUPTED));
    }
}
