//! Networks and ports as the leader sends them to agents, and the agents' reports.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::address::Cidr;
use super::hostname::GuestHostname;
use super::interface::InterfaceReport;
use super::mac::MacAddress;
use super::spec::{ForwardProtocol, NetworkLink};
use super::wireguard::{DesiredTunnel, WireGuardKey};
use crate::{Name, ObjectId};

/// The connection of one NIC to a managed network. It stays the same on every host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkPort {
    /// The NIC's [`slot`](crate::vm::Nic::slot).
    pub slot: u8,
    pub network: ObjectId,
    pub network_name: Name,
    /// The network's [`DesiredNetwork::number`].
    pub number: u32,
    /// The network's MTU in bytes.
    pub mtu: u16,
    pub mac: MacAddress,
    /// One address from each subnet of the network.
    pub addresses: Vec<IpAddr>,
    /// Set if the network has subnets but no DHCP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub static_config: Option<Box<StaticConfig>>,
}

impl NetworkPort {
    /// Returns the name of the NIC's tap device: `nct` and the digits of the MAC address.
    pub fn tap_name(&self) -> String {
        format!("nct{}", self.mac.to_string().replace(':', ""))
    }
}

/// The settings that cloud-init gives a NIC in place of DHCP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StaticConfig {
    pub subnets: Vec<DesiredSubnet>,
    pub dns_servers: Vec<IpAddr>,
}

/// A network that a host must set up. Its local ports are in
/// [`DesiredVm::ports`](crate::wire::desired::DesiredVm::ports).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredNetwork {
    pub id: ObjectId,
    /// Unique in the cluster and below 2^24. It is the VNI, and part of the interface names.
    pub number: u32,
    pub name: Name,
    pub link: NetworkLink,
    /// The guests' MTU in bytes.
    pub mtu: u16,
    pub subnets: Vec<DesiredSubnet>,
    /// Whether to serve DHCP and DNS. Always false without subnets.
    pub dhcp: bool,
    /// Upstream DNS servers; empty for the host's resolvers.
    pub dns_servers: Vec<IpAddr>,
    /// A VM's DNS name is `VM.PROJECT.DOMAIN`, and its search domain is `PROJECT.DOMAIN`.
    pub domain: GuestHostname,
    /// The ports of VMs that are not on this host. Empty if the host has no port on the network,
    /// or if the network does not span hosts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remote_ports: Vec<RemotePort>,
    /// The VXLAN endpoints of the other hosts that have ports. Empty if this host has none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<IpAddr>,
    /// Set if the overlay is encrypted. `peers` are then addresses in this tunnel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tunnel: Option<DesiredTunnel>,
    /// Forwards to the VMs on this host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub forwards: Vec<DesiredForward>,
}

/// A subnet with its defaults resolved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredSubnet {
    pub cidr: Cidr,
    /// The guests' default router. With NAT it equals `server`.
    pub gateway: Option<IpAddr>,
    /// The address of DHCP and DNS, which is the same on every host. Unused without DHCP and NAT.
    pub server: IpAddr,
}

/// The name and addresses of a NIC on another host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemotePort {
    pub vm: Name,
    pub project: Name,
    pub mac: MacAddress,
    pub addresses: Vec<IpAddr>,
}

/// Forwards `host_port` on the host's addresses of the same family to `address` and `port`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredForward {
    pub protocol: ForwardProtocol,
    pub host_port: u16,
    pub address: IpAddr,
    pub port: u16,
    /// Whether the guest sees the gateway as the client, because it may route a reply to any other
    /// address through another NIC.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub snat: bool,
}

/// The state of a host's network service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkReport {
    /// The host's VXLAN endpoint. Defaults to the IP of the inventory's `address`.
    pub endpoint: Option<IpAddr>,
    /// Whether the agent's configuration names a bridge for NICs that name no network.
    pub has_default_bridge: bool,
    /// Set once the host has had an encrypted overlay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wireguard_key: Option<WireGuardKey>,
    /// The networks that the host has tried to set up.
    pub networks: BTreeMap<ObjectId, NetworkHealth>,
    /// `None` until the network service has answered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interfaces: Option<Box<InterfaceReport>>,
}

/// The result of setting up a network on a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NetworkHealth {
    Ready,
    /// The cause, in at most [`NETWORK_ERROR_LEN_MAX`](crate::limits::NETWORK_ERROR_LEN_MAX) bytes.
    Failed(String),
    /// The network is ready, but a port forward or a tunnel is not. The cause is bounded as for `Failed`.
    ForwardFailed(String),
}
