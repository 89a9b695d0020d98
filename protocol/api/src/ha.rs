//! The cluster-wide switch for automatic failover (HA).

use novacron_protocol::UtcTime;
use serde::{Deserialize, Serialize};

/// Response to `GET /ha`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HaView {
    /// Whether VMs with an `ha` policy are started elsewhere when their host is lost.
    pub armed: bool,
    /// Why automatic VM failover was turned off; `null` while it is on.
    pub reason: Option<String>,
    pub since: Option<UtcTime>,
}

/// Request body of `POST /ha/disarm`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DisarmHa {
    /// Human-readable reason for turning off automatic VM failover: 1 to 1,024 bytes without
    /// control characters.
    pub reason: String,
}
