//! Runs the schedule controller, and the attempts of the leader's own jobs.

mod action;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use novacron_controlplane_core::controllers::schedule;
use novacron_controlplane_core::{Command, State};
use novacron_daemon::attempt::AttemptTask;
use novacron_protocol::ObjectId;
use novacron_protocol::schedule::AttemptStatus;
use tokio::time::sleep;

use super::{LeaderTask, TaskRuns};
use crate::cluster::ClusterHandle;

pub use self::action::ClusterActions;

const STEP_INTERVAL: Duration = Duration::from_secs(1);

impl LeaderTask for ClusterActions {
    const NAME: &str = "schedules";

    fn cluster(&self) -> &ClusterHandle {
        &self.cluster
    }

    async fn lead(&self, runs: &TaskRuns) {
        let mut attempts = BTreeMap::new();
        loop {
            let state = self.cluster.state();
            runs.record(step(self, &state, &mut attempts).await);
            drop(state);
            sleep(STEP_INTERVAL).await;
        }
    }
}

async fn step(
    actions: &ClusterActions,
    state: &State,
    attempts: &mut BTreeMap<ObjectId, AttemptTask>,
) -> Result<(), &'static str> {
    let mut result = Ok(());
    attempts.retain(|id, _| state.schedule_activity(*id).is_some_and(|it| it.job.is_running()));
    let (now, mut proposals) = (actions.clock.timestamp(), Vec::new());
    for (object, activity) in state.schedules() {
        let Ok(times) = object.spec.settings.times() else {
            tracing::error!(schedule = %object.meta.name, "unknown time zone; update tzdata");
            result = Err("a schedule has an unknown time zone; update tzdata");
            continue;
        };
        let id = object.meta.id;
        let attempt = attempts.get(&id).map_or(AttemptStatus::Absent, AttemptTask::status);
        for (command, start) in schedule::reconcile(state, object, &times, now, attempt) {
            if start.is_some() {
                // If the proposal's outcome is unknown, the old result must not pass for the new.
                attempts.remove(&id);
            }
            proposals.push(async move {
                // After a failure, the controller returns the command again if it is still needed.
                actions.commit(Command::Schedule(command)).await.ok()?;
                let repository = activity.review.repository;
                let attempt = actions.clone().perform(object.clone(), repository, start?);
                Some((id, AttemptTask::spawn(attempt)))
            });
        }
    }
    attempts.extend(join_all(proposals).await.into_iter().flatten());
    result
}
