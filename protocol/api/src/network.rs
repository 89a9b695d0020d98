//! Networks, security groups and the ports of VMs.

use novacron_protocol::network::NetworkSpec;
use novacron_protocol::network::address::Cidr;
use novacron_protocol::network::security::SecurityGroupSpec;
use novacron_protocol::network::status::{NetworkStatus, PortView};
use novacron_protocol::{Name, ObjectId};
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// A security group and the VMs to which it applies.
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SecurityGroupView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: SecurityGroupSpec,
    /// Number of selected VMs.
    pub vms: u32,
    /// Reasons why the group is not fully in force.
    pub warnings: Vec<String>,
}

/// A managed network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NetworkView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: NetworkSpec,
    pub status: NetworkStatus,
}

/// A network as the users of a project see it, without details of hosts or other projects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ProjectNetwork {
    pub name: Name,
    pub subnets: Vec<Cidr>,
    /// Whether VMs on different hosts reach each other.
    pub spans_hosts: bool,
}

/// A VM with its NICs on one network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct VmPorts {
    pub project: Name,
    pub vm: Name,
    pub ports: Vec<PortView>,
}
