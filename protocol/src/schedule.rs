//! Schedules: actions that run at the times of a cron expression.
//!
//! A schedule has one *job* for each VM that it selects, which the VM's agent runs, or a single job
//! that the leader runs. Both use [`JobState`] to decide when to start a *run*.

mod cron;
mod job;
mod run;
mod spec;

pub use self::cron::{CronError, CronTimes};
pub use self::job::{
    AttemptError, AttemptResult, AttemptStatus, JobActions, JobState, ScheduledJob,
};
pub use self::run::{DesiredSchedule, RunKey, RunReport, RunState, RunTotals, ScheduleRun};
pub use self::spec::{MissedRunPolicy, OverlapPolicy, ScheduleAction, ScheduleSettings};
