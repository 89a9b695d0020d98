//! The replicated state of the rebalancer. A new leader continues from it.

use novacron_protocol::scheduling::rebalance::{PlannedMove, RebalancerSettings};
use novacron_protocol::{ByteCount, Millis, Timestamp};
use serde::{Deserialize, Serialize};

/// The period of the budgets.
const HOUR: Millis = Millis(3_600_000);

/// The rebalancer's settings, its plan in progress, and its use of the budgets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RebalancerState {
    pub settings: RebalancerSettings,
    pub plan: Option<ActivePlan>,
    /// Why the latest plan ended early, if it did.
    pub stopped_because: Option<String>,
    /// Migrations started since the cluster was created, and their estimated size.
    pub moves_total: u64,
    pub bytes_total: ByteCount,
    /// The start and size of the last hour's migrations.
    recent: Vec<(Timestamp, ByteCount)>,
}

/// A plan in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActivePlan {
    pub moves: Vec<PlannedMove>,
    /// How many of `moves` have started.
    pub started: usize,
    pub accepted_at: Timestamp,
    /// Whether the leader applied the plan by itself.
    pub is_automatic: bool,
}

/// How much the rebalancer may still migrate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MoveBudget {
    pub moves: u32,
    pub bytes: ByteCount,
}

impl MoveBudget {
    /// What remains after a migration of `bytes`, or `None` if the budget does not cover it.
    pub(crate) fn after(self, bytes: ByteCount) -> Option<Self> {
        let bytes = ByteCount(self.bytes.0.checked_sub(bytes.0)?);
        Some(Self { moves: self.moves.checked_sub(1)?, bytes })
    }
}

impl RebalancerState {
    /// The hourly budgets, less the migrations that started in the hour before `at`.
    pub fn budget(&self, at: Timestamp) -> MoveBudget {
        let spent = self.recent.iter().filter(|(start, _)| at < *start + HOUR).map(|it| it.1);
        MoveBudget {
            moves: self.settings.moves_per_hour.saturating_sub(spent.clone().count() as u32),
            bytes: self.settings.bytes_per_hour.saturating_sub(spent.sum()),
        }
    }

    /// Records that the next move of the plan has started.
    pub(crate) fn record_start(&mut self, at: Timestamp, bytes: ByteCount) {
        self.recent.retain(|(start, _)| at < *start + HOUR);
        self.recent.push((at, bytes));
        self.moves_total += 1;
        self.bytes_total += bytes;
        if let Some(plan) = &mut self.plan {
            plan.started += 1;
        }
    }
}
