//! The agent's part in schedules: one job per schedule and VM, and the runs to report.

use std::collections::{BTreeMap, VecDeque};

use novacron_protocol::limits::RUN_REPORTS_MAX;
use novacron_protocol::schedule::{
    AttemptStatus, CronTimes, DesiredSchedule, JobState, RunKey, RunReport, ScheduleRun,
    ScheduledJob,
};
use novacron_protocol::{Millis, ObjectId, Timestamp, VmId};
use serde::{Deserialize, Serialize};

/// Maximum number of unreported runs. Beyond it, old runs with the same result are merged.
const UNREPORTED_MAX: usize = 2_000;
/// How long the state of an unassigned job is kept. A control plane that was restored from a backup
/// may assign the job again, with times that have already run.
const JOB_RETENTION: Millis = Millis(7 * 86_400_000);

/// A schedule and one of its VMs.
pub type JobId = (ObjectId, VmId);

/// The state of a host's jobs. It must be stored durably before attempts start or runs are reported.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostJobs {
    /// When earlier state was lost. Runs that were due before may have happened already.
    lost_at: Timestamp,
    jobs: BTreeMap<JobId, JobState>,
    /// The runs of each job are in the order of their due times.
    unreported: VecDeque<RunReport>,
}

novacron_protocol::impl_tagged!(HostJobs);

/// The result of [`HostJobs::step`].
#[derive(Debug, Default)]
pub struct JobChanges {
    /// Whether the state must be stored.
    pub has_changed: bool,
    pub starts: Vec<(JobId, RunKey)>,
}

impl HostJobs {
    /// Creates the state of a host that found its stored state unreadable at time `now`.
    pub fn after_loss(now: Timestamp) -> Self {
        Self { lost_at: now, ..Self::default() }
    }

    /// Advances all jobs to the wall-clock time `now`. `may_start` tells whether this host is
    /// certain to own a VM, and `attempt` gives the status of a job's attempt.
    pub fn step(
        &mut self,
        now: Timestamp,
        schedules: &BTreeMap<ObjectId, (DesiredSchedule, CronTimes)>,
        may_start: impl Fn(VmId) -> bool,
        attempt: impl Fn(JobId) -> AttemptStatus,
    ) -> JobChanges {
        let (mut records, mut starts) = (Vec::new(), Vec::new());
        self.jobs.retain(|(schedule, vm), job| {
            let is_assigned = schedules.get(schedule).is_some_and(|it| it.0.vms.contains_key(vm));
            if !is_assigned {
                let runs = job.cancel(now, "the VM left the host or the schedule");
                records.extend(runs.into_iter().map(|run| (*schedule, run)));
            }
            is_assigned || now < job.through() + JOB_RETENTION
        });
        for (&schedule, (desired, times)) in schedules {
            for (&vm, &since) in &desired.vms {
                let job = ScheduledJob {
                    schedule,
                    vm: Some(vm),
                    settings: &desired.settings,
                    times,
                    since: since.max(self.lost_at),
                    requested_at: desired.requested_at,
                    may_start: may_start(vm),
                };
                let id = (schedule, vm);
                let actions = self.jobs.entry(id).or_default().step(&job, now, attempt(id));
                records.extend(actions.records.into_iter().map(|run| (schedule, run)));
                starts.extend(actions.start.map(|key| (id, key)));
            }
        }
        let has_changed = !records.is_empty();
        records.into_iter().for_each(|(schedule, run)| self.enqueue(schedule, run));
        JobChanges { has_changed, starts }
    }

    /// Whether the job's attempt may continue.
    pub fn is_running(&self, id: JobId) -> bool {
        self.jobs.get(&id).is_some_and(JobState::is_running)
    }

    /// Returns the next batch of runs to report.
    pub fn reports(&self) -> Vec<RunReport> {
        self.unreported.iter().take(RUN_REPORTS_MAX).cloned().collect()
    }

    /// Forgets the runs that the control plane has stored, unless they have changed since.
    pub fn handle_reported(&mut self, reports: &[RunReport]) {
        self.unreported.retain(|report| !reports.contains(report));
    }

    fn enqueue(&mut self, schedule: ObjectId, run: ScheduleRun) {
        let mut known = self.unreported.iter_mut().rev();
        match known.find(|it| it.schedule == schedule && it.run.key == run.key) {
            Some(known) => known.run = run,
            None => self.unreported.push_back(RunReport { schedule, run }),
        }
        if self.unreported.len() > UNREPORTED_MAX {
            self.merge_oldest();
        }
    }

    /// Adds an old run to the count of the job's next run with the same result, so that totals stay
    /// exact after a long outage. The first batch is left alone, because it may have been received.
    fn merge_oldest(&mut self) {
        let mut first = BTreeMap::new();
        let pair = (self.unreported.iter().enumerate().skip(RUN_REPORTS_MAX))
            .filter(|(_, it)| it.run.state.is_finished())
            .find_map(|(index, RunReport { schedule, run })| {
                let class = (*schedule, run.key.vm, run.key.manual, run.state as u8);
                Some((first.insert(class, index)?, index))
            });
        if let Some((older, newer)) = pair {
            let count = self.unreported[older].run.count;
            self.unreported[newer].run.count += count;
            self.unreported.remove(older);
        }
    }
}

#[cfg(test)]
mod tests {
    use novacron_protocol::schedule::RunState;

    use super::*;

    #[test]
    fn long_outage_bounds_the_reports_and_keeps_their_totals() {
        let (mut jobs, schedule) = (HostJobs::default(), ObjectId::from_uuid(Default::default()));
        for n in 0..2_100 {
            let state = if n % 3 == 0 { RunState::Failed } else { RunState::Succeeded };
            let run = ScheduleRun::pending(RunKey { due: Timestamp(n), vm: None, manual: false });
            jobs.enqueue(schedule, run.finish(state, Timestamp(n), ""));
        }
        assert_eq!(jobs.unreported.len(), UNREPORTED_MAX);
        let runs = || jobs.unreported.iter().map(|report| &report.run);
        let total = |state| runs().filter(|it| it.state == state).map(|it| it.count).sum::<u32>();
        assert_eq!((total(RunState::Failed), total(RunState::Succeeded)), (700, 1_400));
    }
}
