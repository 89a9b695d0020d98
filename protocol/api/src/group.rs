//! Instance groups and their instances.

use novacron_protocol::group::{GroupScaling, InstanceGroupSpec, InstanceHealth};
use novacron_protocol::vm::VmStatus;
use novacron_protocol::{Name, ObjectId, UtcTime, VmId};
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// An instance group and a summary of its instances.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct InstanceGroupView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: InstanceGroupSpec,
    /// The size in the spec, or the one that the autoscaler chose.
    pub desired_size: u32,
    /// Number of instances, including terminating ones.
    pub instances: u32,
    /// Number of instances that are healthy and running.
    pub available: u32,
    /// Number of instances that were created from the current template.
    pub updated: u32,
    /// Why the last attempt to create or remove an instance failed, such as a quota.
    pub problem: Option<String>,
    pub last_scaling: Option<GroupScaling>,
}

/// Response to `GET /instance-groups/{name}/instances`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct InstanceList {
    /// The instances, oldest first.
    pub items: Vec<InstanceView>,
}

/// A VM of an instance group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct InstanceView {
    pub id: VmId,
    pub name: Name,
    pub host: Option<Name>,
    pub state: VmStatus,
    pub health: InstanceHealth,
    /// Whether the instance was created from the current template.
    pub updated: bool,
    pub created_at: UtcTime,
}
