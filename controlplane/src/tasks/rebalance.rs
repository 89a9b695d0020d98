//! Runs the rebalancer while this member is the leader.

use std::sync::Arc;
use std::time::Duration;

use novacron_controlplane_core::controllers::rebalance;
use novacron_controlplane_core::scheduler::rebalance::PlanInputs;
use novacron_controlplane_core::{Command, Envelope, State};
use novacron_daemon::Clock;
use novacron_protocol::{LogIndex, Timestamp};
use tokio::time::Instant;

use super::{LeaderTask, TaskRuns};
use crate::cluster::ClusterHandle;
use crate::peers::PeerSessions;
use crate::secrets::Keyring;
use crate::telemetry::query::QueryService;
use crate::threads::run_blocking;

const TICK: Duration = Duration::from_millis(500);
/// The pause after planning, in multiples of the time that it took.
const PAUSE_FACTOR: u32 = 100;
/// Bounds of that pause.
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// The rebalancer's background task.
#[derive(Debug)]
pub struct RebalanceService {
    pub cluster: ClusterHandle,
    pub queries: QueryService,
    pub peers: PeerSessions,
    pub keyring: Keyring,
    pub clock: Clock,
}

impl LeaderTask for RebalanceService {
    const NAME: &str = "rebalancer";

    fn cluster(&self) -> &ClusterHandle {
        &self.cluster
    }

    async fn lead(&self, runs: &TaskRuns) {
        let (mut plan_at, mut planned_from) = (Instant::now(), (LogIndex(0), Timestamp(0)));
        loop {
            let (state, at) = (self.cluster.state(), self.clock.timestamp());
            let inputs = (state.applied(), self.queries.forecasts().at());
            let (rebalancer, started) = (state.rebalancer(), Instant::now());
            // Cooldowns and budgets also change with time alone.
            let is_due = started
                >= plan_at + if inputs == planned_from { PAUSE_MAX } else { Duration::ZERO };
            let mut command = rebalance::advance(&state, at);
            if is_due && rebalancer.plan.is_none() && rebalancer.settings.is_automatic_at(at) {
                command = self.plan(Arc::clone(&state), at).await;
                plan_at = started + (started.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
                planned_from = inputs;
            }
            match command {
                None => runs.record_success(),
                // A host whose desired state cannot be decrypted would not learn of a migration.
                Some(_) if !self.keyring.locked_keys(&state).0.is_empty() => {
                    runs.record(Err("the leader cannot decrypt all data keys"));
                }
                Some(command) => {
                    runs.record(
                        self.cluster.propose(Envelope::system(at, command)).await.map(drop),
                    );
                }
            }
            drop(state);
            tokio::time::sleep(TICK).await;
        }
    }
}

impl RebalanceService {
    async fn plan(&self, state: Arc<State>, at: Timestamp) -> Option<Command> {
        let (forecasts, peers) = (self.queries.forecasts(), self.peers.clone());
        run_blocking(move || {
            let bandwidth = &|host| peers.predicted_bandwidth(host);
            rebalance::propose(&state, &PlanInputs { at, forecasts: &forecasts, bandwidth })
        })
        .await
    }
}
