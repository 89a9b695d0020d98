//! The background task that makes one attempt of a scheduled run.

use std::sync::{Arc, OnceLock};

use novacron_protocol::schedule::{AttemptResult, AttemptStatus};
use tokio::task::JoinHandle;

/// An attempt in flight, or its result. Dropping it cancels the attempt.
#[derive(Debug)]
pub struct AttemptTask {
    task: JoinHandle<()>,
    result: Arc<OnceLock<AttemptResult>>,
}

impl AttemptTask {
    pub fn spawn(attempt: impl Future<Output = AttemptResult> + Send + 'static) -> Self {
        let result = Arc::new(OnceLock::new());
        let shared = Arc::clone(&result);
        Self { task: tokio::spawn(async move { drop(shared.set(attempt.await)) }), result }
    }

    pub fn status(&self) -> AttemptStatus {
        self.result.get().cloned().map_or(AttemptStatus::Running, AttemptStatus::Finished)
    }
}

impl Drop for AttemptTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}
