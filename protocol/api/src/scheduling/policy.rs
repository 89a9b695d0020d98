//! Scheduling policies and host groups.

use novacron_protocol::ObjectId;
use novacron_protocol::host::ResourceAmounts;
use novacron_protocol::scheduling::host_group::HostGroupSpec;
use novacron_protocol::scheduling::policy::SchedulingPolicySpec;
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// A host group and the totals of its hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostGroupView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: HostGroupSpec,
    /// Number of hosts in the group.
    pub hosts: u32,
    /// Resources that the scheduler may allocate, including overcommit.
    pub capacity: ResourceAmounts,
    pub allocated: ResourceAmounts,
}

/// A scheduling policy. It replaces a built-in policy of the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SchedulingPolicyView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: SchedulingPolicySpec,
}
