//! Commands of rolling upgrades. [`super::ClusterCommand::Upgrade`] finalizes one.

use novacron_protocol::cluster::upgrade::{
    HealthSample, UpgradeNodeId, UpgradeNodeState, UpgradeRequest,
};
use novacron_protocol::{MemberId, ObjectId, Timestamp};
use serde::{Deserialize, Serialize};

/// A change to the cluster's upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpgradeCommand {
    /// Plans and starts an upgrade. `members` are in the order in which they are upgraded.
    Start { id: ObjectId, request: UpgradeRequest, members: Vec<MemberRelease> },
    /// Holds or releases the next wave.
    SetPaused(bool),
    /// Restores the previous version on all nodes, or stops a rolling reboot.
    RollBack,
    /// Records a decision of the leader, unless the upgrade has moved on from `step`.
    Progress { id: ObjectId, step: u32, progress: UpgradeProgress },
}

/// The software that a member runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRelease {
    pub id: MemberId,
    pub version: String,
    pub architecture: String,
}

/// A decision of the upgrade controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpgradeProgress {
    /// Sets the state of nodes, each with a reason.
    Mark(Vec<(UpgradeNodeId, UpgradeNodeState, String)>),
    /// Records what delays the phase.
    Waiting(String),
    /// Ends `preparing` with the wave's baseline.
    Measured(HealthSample),
    /// Ends any other phase successfully.
    Next,
    /// Rolls back, or stops if there is nothing to roll back.
    Fail(String),
    /// Moves the wave's hosts whose sites allow no maintenance at this time to a new wave after it.
    Postpone(Timestamp),
}
