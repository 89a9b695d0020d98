//! Cluster-wide high availability settings, and failure drills.

pub mod drill;

use novacron_protocol::Timestamp;
use serde::{Deserialize, Serialize};

/// Records that an operator has suspended failover and self-fencing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disarmed {
    pub reason: String,
    pub since: Timestamp,
}
