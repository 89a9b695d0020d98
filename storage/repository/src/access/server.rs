//! Runs maintenance steps on a host. The leader polls for results, so a step outlives a lost link.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::ObjectId;
use novacron_protocol::backup::maintenance::{StepRequest, StepStatus};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::open::StoreClient;
use super::step::run_step;

/// Time that a request waits for its step to end.
const POLL_TIME: Duration = Duration::from_secs(2);
/// Time without a request after which a step is cancelled, or its result dropped.
const ABANDONED_AFTER: Duration = Duration::from_secs(300);

/// Serves [`StepRequest`]s. The leader runs one step per repository at a time.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("StepServer(..)")]
pub struct StepServer {
    client: StoreClient,
    steps: Arc<Mutex<BTreeMap<ObjectId, RunningStep>>>,
}

#[derive(Clone)]
struct RunningStep {
    status: watch::Receiver<StepStatus>,
    polled: Arc<Notify>,
}

impl StepServer {
    pub fn new(client: StoreClient) -> Self {
        Self { client, steps: Arc::default() }
    }

    pub fn client(&self) -> &StoreClient {
        &self.client
    }

    /// Starts the requested step if it is new, and waits briefly for its result.
    pub async fn handle(&self, request: &StepRequest) -> StepStatus {
        let Some(mut step) = self.find_or_start(request) else { return StepStatus::Unknown };
        step.polled.notify_one();
        let _ = timeout(POLL_TIME, step.status.changed()).await;
        let status = step.status.borrow().clone();
        if status != StepStatus::Running {
            self.steps.lock().remove(&request.id);
        }
        status
    }

    fn find_or_start(&self, request: &StepRequest) -> Option<RunningStep> {
        let mut steps = self.steps.lock();
        if let Some(known) = steps.get(&request.id) {
            return Some(known.clone());
        }
        let (access, step) = request.start.clone()?;
        let (status_tx, status) = watch::channel(StepStatus::Running);
        let (server, id, polled) = (self.clone(), request.id, Arc::new(Notify::new()));
        steps.insert(id, RunningStep { status, polled: Arc::clone(&polled) });
        tokio::spawn(async move {
            let work = async {
                let result = run_step(access, step, server.client).await;
                status_tx.send_replace(match result {
                    Ok(output) => StepStatus::Done(Box::new(output)),
                    Err(error) => StepStatus::Failed(error.to_string()),
                });
                status_tx.closed().await;
            };
            let abandoned =
                async { while timeout(ABANDONED_AFTER, polled.notified()).await.is_ok() {} };
            tokio::select! {
                () = work => {}
                () = abandoned => {
                    server.steps.lock().remove(&id);
                }
            }
        });
        steps.get(&id).cloned()
    }
}
