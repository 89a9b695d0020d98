//! Runs of schedules, and the messages and API responses that describe them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::spec::ScheduleSettings;
use crate::limits::RUN_OUTPUT_LEN_MAX;
use crate::{Name, ObjectId, Timestamp, VmId};

/// The progress or result of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum RunState {
    /// The run waits for its jitter, a retry or the previous run.
    Pending,
    Running,
    Succeeded,
    Failed,
    /// The run overlapped with another, or does not apply to the VM in its current state.
    Skipped,
    /// The run could not start in time.
    Missed,
}

impl RunState {
    pub const fn is_finished(self) -> bool {
        !matches!(self, Self::Pending | Self::Running)
    }
}

/// Identifies a run among those of its schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RunKey {
    /// The time that matched the expression, or the time of a user's request.
    pub due: Timestamp,
    pub vm: Option<VmId>,
    pub manual: bool,
}

/// One run, or a series of runs with the same result, such as those missed in an outage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleRun {
    /// Identifies the run, or the last of the series.
    pub key: RunKey,
    /// Number of runs in the series.
    pub count: u32,
    pub state: RunState,
    pub attempts: u32,
    /// The start of the first attempt.
    pub started_at: Option<Timestamp>,
    pub finished_at: Option<Timestamp>,
    pub output: String,
}

impl ScheduleRun {
    pub fn pending(key: RunKey) -> Self {
        let (state, output) = (RunState::Pending, String::new());
        Self { key, count: 1, state, attempts: 0, started_at: None, finished_at: None, output }
    }

    /// Ends the run at time `at`.
    #[must_use]
    pub fn finish(mut self, state: RunState, at: Timestamp, output: &str) -> Self {
        self.set_output(output);
        Self { state, finished_at: Some(at), ..self }
    }

    /// Keeps the last [`RUN_OUTPUT_LEN_MAX`] bytes of `text`, because errors come at the end.
    pub fn set_output(&mut self, text: &str) {
        let mut starts = text.len().saturating_sub(RUN_OUTPUT_LEN_MAX)..text.len();
        self.output = starts.find_map(|start| text.get(start..)).unwrap_or_default().to_owned();
    }
}

/// An agent's report on a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunReport {
    pub schedule: ObjectId,
    pub run: ScheduleRun,
}

crate::impl_tagged!(RunReport);

/// A schedule that selects VMs on a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DesiredSchedule {
    pub id: ObjectId,
    pub name: Name,
    /// The settings without their selector.
    pub settings: ScheduleSettings,
    pub repository: Option<ObjectId>,
    /// The time of the latest request to run now.
    pub requested_at: Option<Timestamp>,
    /// The selected VMs, each with the time after which its runs belong to this host.
    pub vms: BTreeMap<VmId, Timestamp>,
}

/// Numbers of finished runs since a schedule was created.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RunTotals {
    pub succeeded: u64,
    pub failed: u64,
    pub skipped: u64,
    pub missed: u64,
}

impl RunTotals {
    /// Changes the number of runs in `state`, unless that state is unfinished.
    pub fn adjust(&mut self, state: RunState, change: i64) {
        let total = match state {
            RunState::Succeeded => &mut self.succeeded,
            RunState::Failed => &mut self.failed,
            RunState::Skipped => &mut self.skipped,
            RunState::Missed => &mut self.missed,
            RunState::Pending | RunState::Running => return,
        };
        *total = total.saturating_add_signed(change);
    }

    /// Successful runs in percent of those that were not skipped, rounded down.
    pub fn success_percent(&self) -> Option<u64> {
        (100 * self.succeeded).checked_div(self.succeeded + self.failed + self.missed)
    }
}
