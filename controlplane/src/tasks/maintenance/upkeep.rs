//! The maintenance that a repository gets without a request or schedule.

use std::sync::Arc;
use std::time::Duration;

use novacron_controlplane_core::command::RepositoryCommand;
use novacron_protocol::{ObjectId, OperationId};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::worker::MaintenanceContext;
use crate::random;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Readers without a report of their own, such as file restores, only leave marks in the repository.
const DAMAGE_INTERVAL: Duration = Duration::from_secs(3_600);
const RETRY_DELAY: Duration = Duration::from_secs(300);

/// Queues the tasks that are due, and enters the damage that readers have found in the catalog.
pub(super) async fn run(context: MaintenanceContext, id: ObjectId, turn: Arc<Mutex<()>>) {
    let (mut examined, mut examine_at) = (None, Instant::now());
    let mut save_at = Instant::now();
    let current = || context.state().repository(id).cloned();
    while let Some(repository) = current() {
        let (name, now) = (&repository.meta.name, context.source.clock.timestamp());
        // Whether a task is due depends on what other repositories have queued.
        let own_turn = turn.lock().await;
        let due = context.state().due_maintenance(&repository, now);
        if let Some(task) = due {
            let operation = OperationId::from_uuid(random::uuid(now));
            let start = RepositoryCommand::Start { repository: id, task, operation };
            if let Err(error) = Box::pin(context.propose(start)).await {
                tracing::warn!(repository = %name, %error, "cannot queue maintenance");
            }
        }
        drop(own_turn);
        if save_at <= Instant::now() && context.state().unsaved_protections(id).next().is_some() {
            let work = async { context.worker(name).await?.save_protections().await };
            if let Err(error) = Box::pin(work).await {
                tracing::warn!(repository = %name, %error, "cannot save the protection of backups");
                save_at = Instant::now() + RETRY_DELAY;
            }
        }
        if examined != repository.status.suspected_in || examine_at <= Instant::now() {
            (examined, examine_at) =
                (repository.status.suspected_in, Instant::now() + DAMAGE_INTERVAL);
            let work = async { context.worker(name).await?.find_damage().await };
            if let Err(error) = Box::pin(work).await {
                tracing::warn!(repository = %name, %error, "cannot look for damaged backups");
                examine_at = Instant::now() + RETRY_DELAY;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}
