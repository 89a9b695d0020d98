//! Schedules, the hosts that run them, and their history.

use std::sync::Arc;

use imbl::OrdMap;
use novacron_protocol::identity::access::TokenScope;
use novacron_protocol::limits::{SCHEDULE_RUNS_RETAINED, SCHEDULES_MAX};
use novacron_protocol::schedule::{
    JobState, RunKey, RunState, RunTotals, ScheduleRun, ScheduleSettings,
};
use novacron_protocol::version::Version;
use novacron_protocol::{HostId, Name, ObjectId, Timestamp, UserId, VmId};
use serde::{Deserialize, Serialize};

use crate::store::{Object, Spec};

/// An action that runs at the times of a cron expression.
pub type Schedule = Object<ScheduleSpec>;

/// The settings of a schedule, and the user who saved them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleSpec {
    pub settings: ScheduleSettings,
    pub author: ScheduleAuthor,
}

impl Spec for ScheduleSpec {
    type Id = ObjectId;
    type Status = ();
    /// The project.
    type Key = Name;
    const NOUN: &str = "schedule";
    const LIMIT: usize = SCHEDULES_MAX;
    const SINCE: Version = Version::FIRST;
    const IN_PROJECT: bool = true;

    fn keys(schedule: &Schedule) -> Vec<Name> {
        vec![schedule.meta.project.clone()]
    }
}

/// The user with whose permissions a schedule runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleAuthor {
    pub user: UserId,
    pub name: Name,
    /// The user's groups at an OIDC provider or LDAP directory when they saved the schedule.
    pub provider_groups: Vec<String>,
    pub scope: TokenScope,
}

/// The result of checking a schedule against the users and repositories.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleReview {
    /// The repository that the action uses.
    pub repository: Option<ObjectId>,
    /// Why the schedule cannot run.
    pub problem: Option<String>,
}

/// The jobs and history of a schedule. This is not its status, or each run would change its ETag.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScheduleActivity {
    pub review: ScheduleReview,
    /// When the schedule was created, resumed or given other times.
    pub since: Timestamp,
    /// The time of the latest request to run now.
    pub requested_at: Option<Timestamp>,
    /// The job of an action that the leader runs.
    pub job: JobState,
    /// The selected VMs of an action that agents run.
    pub targets: OrdMap<VmId, ScheduleTarget>,
    /// Targets that have ended because the VM left the host, by their end time. The leader
    /// records their unreported runs as missed.
    pub ended_targets: OrdMap<(Timestamp, VmId), ScheduleTarget>,
    /// The latest runs.
    pub runs: OrdMap<RunRecordKey, Arc<RunRecord>>,
    pub totals: RunTotals,
}

/// A run, and the host that it belongs to.
pub type RunRecordKey = (RunKey, Option<HostId>);

/// Assigns the runs for one VM to a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleTarget {
    /// `None` while the VM is unplaced.
    pub host: Option<HostId>,
    /// The runs that are due after this time belong to the host.
    pub since: Timestamp,
    /// The host has reported all runs that were due up to this time.
    pub through: Timestamp,
    /// The due time of a run that the host should have reported, but has not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing: Option<Timestamp>,
}

impl ScheduleTarget {
    pub(crate) fn new(host: Option<HostId>, since: Timestamp) -> Self {
        Self { host, since, through: since, missing: None }
    }
}

/// An entry in the history of a schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRecord {
    pub run: ScheduleRun,
    pub vm_name: Option<Name>,
    /// Set if the leader wrote this entry for the unreported runs that were due after this time.
    pub unreported_after: Option<Timestamp>,
}

impl ScheduleActivity {
    /// The worst state among the runs that were due last.
    pub fn last_state(&self) -> Option<RunState> {
        use RunState::{Failed, Missed, Pending, Running, Skipped, Succeeded};
        let latest = self.runs.get_max()?.1.run.key.due;
        let runs = || self.runs.values().filter(|it| it.run.key.due == latest);
        let by_severity = [Failed, Missed, Running, Pending, Succeeded, Skipped];
        by_severity.into_iter().find(|state| runs().any(|it| it.run.state == *state))
    }

    /// Whether a run failed or was missed, and none that was due later has succeeded.
    pub fn has_failed(&self) -> bool {
        let latest = |state| {
            self.runs.values().rev().find(|it| it.run.state == state).map(|it| it.run.key.due)
        };
        let failure = latest(RunState::Failed).max(latest(RunState::Missed));
        failure.is_some() && failure >= latest(RunState::Succeeded)
    }

    /// Forgets what a wrong clock has recorded for the time after `now`.
    pub(crate) fn set_back(&mut self, now: Timestamp) {
        self.since = self.since.min(now);
        self.requested_at.take_if(|at| *at > now);
        let corrected = |target: &ScheduleTarget| ScheduleTarget {
            host: target.host,
            since: target.since.min(now),
            through: target.through.min(now),
            missing: target.missing.filter(|due| *due <= now),
        };
        self.targets = self.targets.iter().map(|(vm, target)| (*vm, corrected(target))).collect();
        self.ended_targets = (self.ended_targets.iter())
            .map(|(&(left_at, vm), target)| ((left_at.min(now), vm), corrected(target)))
            .collect();
        while let Some((key, record)) =
            self.runs.get_max().filter(|it| it.1.run.key.due > now).cloned()
        {
            self.totals.adjust(record.run.state, -i64::from(record.run.count));
            self.runs.remove(&key);
        }
    }

    /// Adds or updates an entry. Returns `false` for a repeated or outdated report.
    pub(crate) fn record(&mut self, host: Option<HostId>, record: RunRecord) -> bool {
        let (key, run) = ((record.run.key, host), &record.run);
        self.correct_unreported(host, run);
        if let Some(old) = self.runs.get(&key) {
            if old.run == *run || (old.run.state.is_finished() && !run.state.is_finished()) {
                return false;
            }
            self.totals.adjust(old.run.state, -i64::from(old.run.count));
        }
        self.totals.adjust(run.state, run.count.into());
        self.runs.insert(key, Arc::new(record));
        if self.runs.len() > SCHEDULE_RUNS_RETAINED {
            // Among runs with the same due time, failures are the most useful to keep.
            let oldest = self.runs.iter().min_by_key(|(_, it)| {
                (it.run.key.due, matches!(it.run.state, RunState::Failed | RunState::Missed))
            });
            if let Some(key) = oldest.map(|(key, _)| *key) {
                self.runs.remove(&key);
            }
        }
        true
    }

    /// Removes `run` from the entry that counts it as missed, if its host reports it after all.
    fn correct_unreported(&mut self, host: Option<HostId>, run: &ScheduleRun) {
        let covering = self.runs.range((run.key, host)..).find(|((key, its_host), record)| {
            (key.vm, key.manual, *its_host) == (run.key.vm, run.key.manual, host)
                && record.unreported_after.is_some_and(|after| after < run.key.due)
        });
        let Some((&key, record)) = covering else { return };
        let mut rest = RunRecord { unreported_after: Some(run.key.due), ..(**record).clone() };
        let count = run.count.min(rest.run.count);
        rest.run.count -= count;
        self.totals.adjust(RunState::Missed, -i64::from(count));
        match rest.run.count {
            0 => self.runs.remove(&key),
            _ => self.runs.insert(key, Arc::new(rest)),
        };
    }
}
