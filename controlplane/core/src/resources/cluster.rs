//! Cluster-wide high availability settings.

use bincode::{Decode, Encode};
use novacron_protocol::Timestamp;

/// Records that an operator has suspended failover and self-fencing.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Disarmed {
    pub reason: String,
    pub since: Timestamp,
}
