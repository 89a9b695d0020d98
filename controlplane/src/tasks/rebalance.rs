//! Runs the rebalancer while this member is the leader.
//!
//! This work is separate from the leader loop, so planning delays no lease or failover.

use std::sync::Arc;
use std::time::Duration;

use novacron_controlplane_core::controllers::rebalance;
use novacron_controlplane_core::scheduler::rebalance::PlanInputs;
use novacron_controlplane_core::{Command, Envelope, State};
use novacron_daemon::Clock;
use novacron_protocol::{LogIndex, Timestamp};
use tokio::time::Instant;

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

/// The rebalancer's background task. Every member runs it, but only the leader acts.
#[derive(Debug)]
pub struct RebalanceService {
    pub cluster: ClusterHandle,
    pub queries: QueryService,
    pub peers: PeerSessions,
    pub keyring: Keyring,
    pub clock: Clock,
}

impl RebalanceService {
    /// Runs until Raft stops.
    pub async fn run(self) {
        let mut status = self.cluster.watch_status();
        let (mut plan_at, mut planned_from) = (Instant::now(), (LogIndex(0), Timestamp(0)));
        while status.wait_for(|it| it.ready).await.is_ok() && status.has_changed().is_ok() {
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
            // A host whose desired state cannot be decrypted would not learn of a migration.
            if let Some(command) = command
                && self.keyring.locked_keys(&state).0.is_empty()
                && let Err(error) = self.cluster.propose(Envelope::system(at, command)).await
            {
                tracing::debug!(%error, "cannot propose a command of the rebalancer");
            }
            drop(state);
            tokio::time::sleep(TICK).await;
        }
    }

    async fn plan(&self, state: Arc<State>, at: Timestamp) -> Option<Command> {
        let (forecasts, peers) = (self.queries.forecasts(), self.peers.clone());
        run_blocking(move || {
            let bandwidth = &|host| peers.predicted_bandwidth(host);
            rebalance::propose(&state, &PlanInputs { at, forecasts: &forecasts, bandwidth })
        })
        .await
    }
}
