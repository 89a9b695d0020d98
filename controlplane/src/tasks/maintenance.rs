//! The leader's loop that runs queued maintenance tasks and deletes backups.
//!
//! All work is idempotent, so a new leader starts the unfinished tasks again.

mod control_plane;
pub mod retention;
mod steps;
mod upkeep;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use novacron_controlplane_core::command::{RepositoryCommand, TaskSummary};
use novacron_controlplane_core::resources::backup::repository::QueuedTask;
use novacron_protocol::backup::repository::MaintenanceTask;
use novacron_protocol::{Name, ObjectId, OperationId};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

pub use self::worker::MaintenanceContext;
use self::worker::{RETRY_PAUSE, Result, bounded};
use super::{LeaderTask, TaskRuns};
use crate::cluster::ClusterHandle;

/// Minimum time between passes, so that a busy cluster does not pay for each change.
const PASS_INTERVAL: Duration = Duration::from_millis(50);
/// Tasks that run on the leader at once, so that they leave CPU time for Raft. Checks and the tasks
/// on hosts do not count.
const LOCAL_TASKS_MAX: usize = 2;

/// A repository's deletions run beside its task, so that they do not wait for a long verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    Task { operation: OperationId, is_local: bool },
    Deletions(ObjectId),
    Upkeep(ObjectId),
}

impl LeaderTask for MaintenanceContext {
    const NAME: &str = "repositories";
    const RUNS_IN_RECOVERY_MODE: bool = true;

    fn cluster(&self) -> &ClusterHandle {
        &self.source.cluster
    }

    async fn lead(&self, runs: &TaskRuns) {
        maintain(self, runs).await;
    }
}

async fn maintain(context: &MaintenanceContext, runs: &TaskRuns) {
    let mut states = context.source.cluster.watch();
    let (mut tasks, mut running) = (JoinSet::new(), BTreeMap::<Job, AbortHandle>::new());
    let turn = Arc::default();
    loop {
        running.retain(|_, handle| !handle.is_finished());
        let state = states.borrow_and_update().clone();
        let deleting: BTreeSet<_> = state.deleting_backups().map(|it| it.spec.repository).collect();
        let is_current = state.recovery_mode().is_none();
        let mut wanted = BTreeSet::new();
        for repository in state.repositories() {
            let (id, name) = (repository.meta.id, &repository.meta.name);
            if repository.status.ready && is_current {
                wanted.insert(Job::Upkeep(id));
                let start = || tasks.spawn(upkeep::run(context.clone(), id, Arc::clone(&turn)));
                running.entry(Job::Upkeep(id)).or_insert_with(start);
            }
            if deleting.contains(&id) && is_current {
                wanted.insert(Job::Deletions(id));
                let start = || tasks.spawn(delete_backups(context.clone(), name.clone()));
                running.entry(Job::Deletions(id)).or_insert_with(start);
            }
            let Some(queued) = state.maintenance_queue(id).next() else { continue };
            let is_local = !repository.spec.settings.is_maintained_by_host()
                && queued.task != MaintenanceTask::Check;
            let job = Job::Task { operation: queued.operation, is_local };
            wanted.insert(job);
            let local = running.keys().filter(|it| matches!(it, Job::Task { is_local: true, .. }));
            if !running.contains_key(&job) && (!is_local || local.count() < LOCAL_TASKS_MAX) {
                let task = run_task(context.clone(), id, name.clone(), queued.clone());
                running.insert(job, tasks.spawn(task));
            }
        }
        running.iter().filter(|(job, _)| !wanted.contains(job)).for_each(|(_, it)| it.abort());
        drop(state);
        // A failure belongs to its repository, and is recorded in the operation.
        runs.record_success();
        sleep(PASS_INTERVAL).await;
        tokio::select! {
            changed = states.changed() => if changed.is_err() {
                return;
            },
            Some(_) = tasks.join_next() => {}
        }
    }
}

async fn run_task(context: MaintenanceContext, id: ObjectId, name: Name, queued: QueuedTask) {
    let result = match Box::pin(execute(&context, &name, &queued.task)).await {
        Ok(summary) => Ok(TaskSummary { message: bounded(&summary.message), ..summary }),
        Err(error) => Err(bounded(&error.to_string())),
    };
    let finish = RepositoryCommand::Finish { repository: id, operation: queued.operation, result };
    while let Err(error) = context.propose(finish.clone()).await {
        tracing::warn!(repository = %name, %error, "cannot record the result of maintenance");
        sleep(RETRY_PAUSE).await;
    }
}

async fn execute(
    context: &MaintenanceContext,
    name: &Name,
    task: &MaintenanceTask,
) -> Result<TaskSummary> {
    let worker = context.worker(name).await?;
    match *task {
        MaintenanceTask::Check => worker.check().await,
        MaintenanceTask::Scan => worker.scan().await,
        MaintenanceTask::Prune { immediate } => worker.prune(immediate).await,
        MaintenanceTask::Verify => worker.verify().await,
        MaintenanceTask::Sync { ref to } => worker.sync(&context.worker(to).await?).await,
        MaintenanceTask::BackUpControlPlane { images } => {
            worker.back_up_control_plane(images).await
        }
    }
}

async fn delete_backups(context: MaintenanceContext, name: Name) {
    let work = async { context.worker(&name).await?.delete_marked().await };
    if let Err(error) = Box::pin(work).await {
        tracing::warn!(repository = %name, %error, "cannot delete backups");
        sleep(RETRY_PAUSE).await;
    }
}
