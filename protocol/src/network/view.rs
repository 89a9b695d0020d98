//! Networks and their ports as the API shows them.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::address::Cidr;
use super::spec::NetworkSpec;
use crate::api::resource::ResourceMeta;
use crate::vm::MacAddress;
use crate::{Name, ObjectId};

/// A managed network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NetworkView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: NetworkSpec,
    pub status: NetworkStatus,
}

/// The use of a network, and its state on the connected hosts that must set it up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NetworkStatus {
    /// The VXLAN network identifier, and the suffix of the network's interface names.
    pub number: u32,
    pub vms: u64,
    pub subnets: Vec<SubnetUsage>,
    pub hosts_ready: u32,
    pub hosts_pending: u32,
    pub hosts_failed: u32,
    /// The errors of up to 20 failed hosts.
    pub failures: Vec<NetworkFailure>,
    /// Up to 20 problems that do not keep VMs from starting, such as a port forward without effect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The use of a subnet's addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SubnetUsage {
    pub cidr: Cidr,
    pub assigned: u64,
    /// Number of addresses that VMs can have, capped at 2^32 - 1.
    pub size: u32,
}

/// The reason why a host cannot set up a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NetworkFailure {
    pub host: Name,
    pub error: String,
}

/// A network as the users of a project see it, without details of hosts or other projects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProjectNetwork {
    pub name: Name,
    pub subnets: Vec<Cidr>,
    /// Whether VMs on different hosts reach each other.
    pub spans_hosts: bool,
}

/// A NIC on a managed network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PortView {
    /// The NIC's `slot`.
    pub slot: u8,
    pub network: Name,
    pub mac: MacAddress,
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub addresses: Vec<IpAddr>,
    /// The name that guests on the network resolve; `null` if hosts serve no DNS there.
    pub dns_name: Option<String>,
}

/// A VM with its NICs on one network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VmPorts {
    pub project: Name,
    pub vm: Name,
    pub ports: Vec<PortView>,
}
