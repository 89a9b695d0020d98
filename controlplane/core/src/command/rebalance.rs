//! Commands of the rebalancer.

use novacron_protocol::scheduling::rebalance::{PlannedMove, RebalancerSettings};
use serde::{Deserialize, Serialize};

/// A change to the rebalancer's settings or to its plan in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RebalanceCommand {
    Configure(RebalancerSettings),
    /// Stores a plan, unless one is in progress.
    Start {
        moves: Vec<PlannedMove>,
        is_automatic: bool,
    },
    /// Starts the plan's next migration or ends the plan, if either is due.
    Advance,
    /// Drops the plan. Migrations in progress continue.
    Cancel,
}
