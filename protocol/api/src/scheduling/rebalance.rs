//! The rebalancer and its plans.

use novacron_protocol::ByteCount;
use novacron_protocol::scheduling::rebalance::{PlannedMove, RebalancerSettings, ReviewedMove};
use serde::{Deserialize, Serialize};

use crate::operation::OperationRef;

/// Request body of `POST /rebalancer/apply`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ApplyRebalance {
    /// If set, the request fails unless the current plan has exactly these moves.
    pub moves: Option<Vec<ReviewedMove>>,
}

/// The settings and activity of the rebalancer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RebalancerView {
    pub settings: RebalancerSettings,
    /// The moves of the plan in progress that have started, in order.
    pub started: Vec<PlannedMove>,
    /// Its remaining moves.
    pub queued: Vec<PlannedMove>,
    /// Why the latest plan ended early, if it did.
    pub stopped_because: Option<String>,
    /// What remains of `moves_per_hour`.
    pub moves_left: u32,
    /// What remains of `bytes_per_hour`.
    pub bytes_left: ByteCount,
    /// The operation of the running or latest plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<OperationRef>,
}
