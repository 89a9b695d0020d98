//! Raft commands of the instance group controller.

use novacron_protocol::group::InstanceHealth;
use novacron_protocol::{LogIndex, ObjectId, VmId};
use serde::{Deserialize, Serialize};

/// A change to an instance group. Every command is safe to repeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupCommand {
    /// Creates, stops and deletes the instances that the state calls for when this is applied.
    Reconcile { group: ObjectId },
    /// Records the health of an instance, if the VM still has the generation `expected`.
    SetHealth { vm: VmId, health: InstanceHealth, reason: String, expected: LogIndex },
    /// Sets the size of an autoscaled group, if it still has the generation `expected`.
    Scale { group: ObjectId, to: u32, reason: String, expected: LogIndex },
}
