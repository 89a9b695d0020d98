//! Schedules and their runs.

use novacron_protocol::schedule::{RunState, RunTotals, ScheduleSettings};
use novacron_protocol::{Name, ObjectId, UtcTime};
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// A schedule and a summary of its runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ScheduleView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: ScheduleSettings,
    /// The user with whose permissions the schedule runs.
    pub author: Name,
    /// Number of VMs whose agents run the schedule; `null` if the leader runs it.
    pub vms: Option<u32>,
    /// Why the schedule cannot run.
    pub problem: Option<String>,
    /// The next five times, without jitter. Empty while the schedule is paused or has a problem.
    pub next_runs: Vec<UtcTime>,
    /// The time of the latest request to run now, which is the `due_at` of the resulting runs.
    pub requested_at: Option<UtcTime>,
    /// The state of the latest run. With several VMs, the worst of their states.
    pub last_state: Option<RunState>,
    pub totals: RunTotals,
    /// Successful runs in percent of those that were not skipped.
    pub success_percent: Option<u64>,
}

/// A run, or a series of runs with the same result, such as those missed in an outage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RunView {
    /// The scheduled time of the run, or of the last in the series.
    pub due_at: UtcTime,
    /// Number of runs in the series.
    pub count: u32,
    /// Whether a user requested the run.
    pub manual: bool,
    pub vm: Option<Name>,
    pub state: RunState,
    pub attempts: u32,
    pub started_at: Option<UtcTime>,
    /// Time from the start of the first attempt to the end of the last.
    pub duration_ms: Option<u64>,
    /// The last KiB of the result or error. It may need the permissions of the action.
    pub output: String,
}

/// The retained runs of a schedule, newest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RunList {
    pub items: Vec<RunView>,
}

/// The meaning of a cron expression.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NextRuns {
    /// The expression in English.
    pub description: String,
    /// The next five matching times.
    pub times: Vec<UtcTime>,
}
