//! Upgrades, failure drills and object counts of a whole cluster.

pub mod drill;
pub mod upgrade;

use serde::{Deserialize, Serialize};

/// Number of objects of each kind in the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ClusterCounts {
    pub members: u32,
    pub voters: u32,
    pub hosts: u32,
    pub hosts_connected: u32,
    pub vms: u32,
    pub vms_running: u32,
    pub images: u32,
    pub operations_open: u32,
}
