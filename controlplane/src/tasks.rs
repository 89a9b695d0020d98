//! The leader's background tasks, and their runner.
//!
//! They are separate from the leader's event loop, so that slow work delays no lease or failover.

pub mod alert;
pub mod blueprint;
pub mod forecast;
pub mod git;
pub mod group;
pub mod key_rotation;
pub mod maintenance;
pub mod power_saving;
pub mod rebalance;
pub mod resync;
pub mod schedule;
pub mod trash;
pub mod upgrade;
pub mod volume_move;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use novacron_api::cluster::LeaderTaskView;
use novacron_protocol::Millis;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::cluster::ClusterHandle;

/// Pause before a task that has returned starts again.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Background work that only the leader does.
pub trait LeaderTask: Send + Sync {
    /// The name in the API and in metrics.
    const NAME: &str;
    /// Whether the task is safe on the outdated state of a cluster in recovery mode.
    const RUNS_IN_RECOVERY_MODE: bool = false;

    fn cluster(&self) -> &ClusterHandle;

    /// Does the work of one term, and records each pass in `runs`. The future is dropped when the
    /// term ends, and must then stop everything that it has started.
    fn lead(&self, runs: &TaskRuns) -> impl Future<Output = ()> + Send;
}

/// Runs leader tasks, and knows how each has fared in the current term.
#[derive(Debug, Clone, Default)]
pub struct LeaderTasks(Arc<Mutex<BTreeMap<&'static str, Arc<TaskRuns>>>>);

/// The latest passes of one task.
#[derive(Debug, Default)]
pub struct TaskRuns(Mutex<RunHistory>);

#[derive(Debug, Default)]
struct RunHistory {
    last_run: Option<Instant>,
    /// The start of the current series of failed passes, and the latest error.
    failure: Option<(Instant, String)>,
}

impl TaskRuns {
    /// Records the end of a pass.
    pub fn record(&self, result: Result<(), impl Display>) {
        let (mut history, now) = (self.0.lock(), Instant::now());
        let since = history.failure.take().map_or(now, |(since, _)| since);
        history.failure = result.err().map(|error| (since, error.to_string()));
        history.last_run = Some(now);
    }

    /// Records the end of a pass that cannot fail.
    pub fn record_success(&self) {
        self.record(Ok::<(), &str>(()));
    }
}

impl LeaderTasks {
    /// Runs `task` whenever this member is the leader. Returns when Raft stops.
    pub async fn run<T: LeaderTask>(self, task: T) {
        let mut status = task.cluster().watch_status();
        // `wait_for` accepts the last value even after Raft has stopped.
        while status.has_changed().is_ok() {
            let Ok(term) = status.wait_for(|now| now.ready).await.map(|now| now.term) else {
                return;
            };
            let runs = Arc::new(TaskRuns::default());
            self.0.lock().insert(T::NAME, Arc::clone(&runs));
            let lead = async {
                // Only an offline restore begins recovery mode, so it never interrupts a task.
                while !T::RUNS_IN_RECOVERY_MODE && task.cluster().state().recovery_mode().is_some()
                {
                    sleep(RESTART_DELAY).await;
                }
                Box::pin(task.lead(&runs)).await;
                sleep(RESTART_DELAY).await;
            };
            let deposed =
                async { drop(status.wait_for(|now| !now.ready || now.term != term).await) };
            tokio::select! {
                biased;
                () = deposed => {}
                () = lead => {}
            }
            self.0.lock().remove(T::NAME);
        }
    }

    /// Lists the running tasks by name. Empty unless this member is the leader.
    pub fn views(&self) -> Vec<LeaderTaskView> {
        let age = |at: Instant| Millis(at.elapsed().as_millis().try_into().unwrap_or(u64::MAX));
        let view = |(name, runs): (&&str, &Arc<TaskRuns>)| {
            let RunHistory { last_run, failure } = &*runs.0.lock();
            LeaderTaskView {
                name: (*name).to_owned(),
                last_run_ago_ms: last_run.map(age),
                failing_for_ms: failure.as_ref().map(|(since, _)| age(*since)),
                error: failure.as_ref().map(|(_, error)| error.clone()),
            }
        };
        self.0.lock().iter().map(view).collect()
    }
}
