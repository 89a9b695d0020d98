//! Measures the time by which trash entries expire.

use std::time::Duration;

use novacron_controlplane_core::Envelope;
use novacron_controlplane_core::command::TrashCommand;
use novacron_daemon::Clock;
use tokio::time::{Instant, sleep};

use super::{LeaderTask, TaskRuns};
use crate::cluster::ClusterHandle;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Adds to the age of the trash after each tick of the monotonic clock.
#[derive(Debug)]
pub struct TrashTimer {
    pub cluster: ClusterHandle,
    pub clock: Clock,
}

impl LeaderTask for TrashTimer {
    const NAME: &str = "trash";

    fn cluster(&self) -> &ClusterHandle {
        &self.cluster
    }

    async fn lead(&self, runs: &TaskRuns) {
        let mut began = Instant::now();
        runs.record_success();
        loop {
            sleep(POLL_INTERVAL).await;
            let tick = self.cluster.state().trash().tick();
            if !self.cluster.state().trash().is_ageing() {
                began = Instant::now();
            } else if began.elapsed() >= Duration::from(tick) {
                // A proposal that seems to fail may have been applied, so it is never repeated.
                began = Instant::now();
                let envelope =
                    Envelope::system(self.clock.timestamp(), TrashCommand::Age(tick).into());
                runs.record(self.cluster.propose(envelope).await.map(drop));
            }
        }
    }
}
