//! The status of networks and their ports.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::address::Cidr;
use super::mac::MacAddress;
use crate::Name;

/// The use of a network, and its state on the connected hosts that must set it up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SubnetUsage {
    pub cidr: Cidr,
    pub assigned: u64,
    /// Number of addresses that VMs can have, capped at 2^32 - 1.
    pub size: u32,
}

/// The reason why a host cannot set up a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NetworkFailure {
    pub host: Name,
    pub error: String,
}

/// A NIC on a managed network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PortView {
    /// The NIC's `slot`.
    pub slot: u8,
    pub network: Name,
    pub mac: MacAddress,
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<IpAddr>,
    /// The name that guests on the network resolve; `null` if hosts serve no DNS there.
    pub dns_name: Option<String>,
}
