//! Instance groups and their instances.

use novacron_protocol::group::{GroupScaling, InstanceHealth};
use novacron_protocol::limits::GROUPS_MAX;
use novacron_protocol::version::Version;
use novacron_protocol::{Digest, Name, ObjectId};
use serde::{Deserialize, Serialize};

use crate::store::{Object, Spec};

pub use novacron_protocol::group::InstanceGroupSpec;

/// A set of VMs that are created from one template.
pub type InstanceGroup = Object<InstanceGroupSpec>;

impl Spec for InstanceGroupSpec {
    type Id = ObjectId;
    type Status = InstanceGroupStatus;
    type Key = ();
    const NOUN: &str = "instance group";
    const LIMIT: usize = GROUPS_MAX;
    const SINCE: Version = Version::FIRST;
    const IN_PROJECT: bool = true;

    fn version(&self) -> Version {
        self.template.version()
    }
}

/// The control plane's record of an instance group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InstanceGroupStatus {
    /// Digest of the instance spec when it last changed. Unlike a counter, it lets a rollback keep
    /// the instances that were not replaced yet.
    pub revision: Option<Digest>,
    /// The number in the name of the newest instance.
    pub last_number: u64,
    /// Instances that failed to start since one last succeeded or the spec changed.
    pub failed_starts: u32,
    /// The autoscaler's latest decision. Cleared when a user changes the size.
    pub scaling: Option<GroupScaling>,
    /// Why the last attempt to create or remove an instance failed.
    pub problem: Option<String>,
}

/// Marks a VM as an instance of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupMembership {
    pub group: ObjectId,
    /// Position of the instance in the order of creation.
    pub number: u64,
    /// The group's [`InstanceGroupStatus::revision`] when the instance was created.
    pub revision: Option<Digest>,
    pub health: InstanceHealth,
    /// The data disks that the instance was created with.
    pub template_disks: Vec<Name>,
}

impl InstanceGroup {
    /// Returns the number of instances that the group should have.
    pub fn desired_size(&self) -> u32 {
        let Some(policy) = self.spec.autoscale else { return self.spec.size };
        let chosen = self.status.scaling.as_ref().map_or(self.spec.size, |scaling| scaling.to);
        chosen.max(policy.min).min(policy.max)
    }
}
