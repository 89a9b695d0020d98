//! Raft commands that start and record the runs of schedules.

use novacron_protocol::schedule::{JobState, RunReport, ScheduleRun};
use novacron_protocol::{HostId, ObjectId, Timestamp, VmId};
use serde::{Deserialize, Serialize};

/// A change to the activity of a schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleCommand {
    /// Requests a run outside the schedule's times.
    RunNow { schedule: ObjectId },
    /// Checks the author's permissions and the repository again.
    Review { schedule: ObjectId },
    /// Advances the leader's job if it still equals `old`, so that two leaders cannot both start a
    /// run.
    Step { schedule: ObjectId, old: Box<JobState>, new: Box<JobState>, runs: Vec<ScheduleRun> },
    /// Records the runs that an agent reported.
    Report { host: HostId, reports: Vec<RunReport> },
    /// Records for each VM the due time of a run that its host should have reported by now.
    MarkMissing { schedule: ObjectId, runs: Vec<(VmId, Timestamp)> },
    /// Records the runs that a host had not reported when a VM left it, unless the host has since
    /// reported more than `through`.
    CloseTarget {
        schedule: ObjectId,
        ended: (Timestamp, VmId),
        through: Timestamp,
        missed: Option<ScheduleRun>,
    },
}
