//! Raft commands for rollouts and Git sources.

use novacron_protocol::blueprint::{ResourceName, RolloutAction};
use novacron_protocol::{ImageId, LogIndex, ObjectId, VmId};
use serde::{Deserialize, Serialize};

use crate::resources::blueprint::Release;

/// A change to a rollout, a deployment or the status of a Git source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlueprintCommand {
    /// A user's request.
    Steer {
        blueprint: ObjectId,
        action: RolloutAction,
    },
    /// Advances a rollout, if the blueprint still has the generation `expected`.
    Rollout {
        blueprint: ObjectId,
        expected: LogIndex,
        step: RolloutStep,
    },
    /// Advances a deployment, if it still has the generation `expected`.
    Deploy {
        deployment: ObjectId,
        expected: LogIndex,
        step: DeploymentStep,
    },
    RequestSync {
        source: ObjectId,
    },
    /// Records the commit that was applied, or else why none was. `requests` is the source's count
    /// when the sync began.
    RecordSync {
        source: ObjectId,
        requests: u32,
        result: Result<String, String>,
    },
}

/// A decision about a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutStep {
    /// Takes these deployments into the current wave.
    Admit(Vec<ObjectId>),
    NextWave,
    Finish,
    Halt(String),
}

/// A decision about a deployment, or the result of work on it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeploymentStep {
    /// Starts an attempt instead of the current one. `None` only ends that.
    Begin(Option<Release>),
    /// Ends `Planning`.
    Planned(DeploymentPlan),
    /// Ends `Waiting`.
    Proceed,
    /// Ends `Updating`.
    Updated {
        resources: Vec<ResourceName>,
        vms: Vec<(VmId, Option<ImageId>)>,
    },
    /// Ends `Restarting`.
    Restarted,
    /// Withdraws the rebuilds that no host has confirmed, and returns to `Restarting`.
    Defer,
    Pass,
    Fail(String),
    Note(String),
    SetDrift(Vec<String>),
}

/// What an attempt has to do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeploymentPlan {
    pub resources: Vec<ResourceName>,
    pub has_changes: bool,
    /// Whether any of the changes is to an existing resource.
    pub is_disruptive: bool,
    /// The VMs to rebuild, with their next images.
    pub rebuilds: Vec<(VmId, ImageId)>,
}
