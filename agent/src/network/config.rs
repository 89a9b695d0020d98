//! The part of a host's desired state that the network service needs. It contains no secrets.

use std::net::IpAddr;

use novacron_protocol::network::interface::HostInterface;
use novacron_protocol::network::security::DesiredFirewall;
use novacron_protocol::network::{DesiredNetwork, NetworkPort};
use novacron_protocol::vm::TargetState;
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm};
use novacron_protocol::{Name, VmId};
use serde::{Deserialize, Serialize};

/// The networks, ports and firewall rules of one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkConfig {
    pub networks: Vec<DesiredNetwork>,
    /// The ports of the host's VMs, including stopped and incoming ones.
    pub ports: Vec<LocalPort>,
    pub firewall: DesiredFirewall,
    /// See [`DesiredSet::revoked_hosts`].
    #[serde(default)]
    pub revoked_hosts: Vec<Name>,
    /// See [`DesiredSet::interfaces`].
    #[serde(default)]
    pub interfaces: Option<Vec<HostInterface>>,
    /// Whether VMs would be stopped if the host lost its network for a few seconds.
    #[serde(default)]
    pub needs_lease: bool,
}

/// A port of a VM on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalPort {
    pub vm: VmId,
    /// The VM's name.
    pub name: Name,
    pub project: Name,
    pub allow_spoofing: bool,
    pub port: NetworkPort,
}

impl NetworkConfig {
    pub fn of(set: &DesiredSet) -> Self {
        let vms = set.vms.iter().filter(|vm| vm.target != TargetState::Absent);
        let ports = vms.flat_map(|vm| vm.ports.iter().map(|port| LocalPort::new(vm, port)));
        let is_leased = |vm: &DesiredVm| {
            vm.spec.needs_lease()
                && !matches!(vm.target, TargetState::Stopped | TargetState::Absent)
        };
        Self {
            networks: set.networks.clone(),
            ports: ports.collect(),
            firewall: set.firewall.clone(),
            revoked_hosts: set.revoked_hosts.clone(),
            interfaces: set.interfaces.clone(),
            needs_lease: !set.disarmed && set.vms.iter().any(is_leased),
        }
    }

    /// Returns the local ports of `network`.
    pub fn ports_on(&self, network: &DesiredNetwork) -> impl Iterator<Item = &LocalPort> {
        self.ports.iter().filter(|local| local.port.network == network.id)
    }
}

impl LocalPort {
    fn new(vm: &DesiredVm, port: &NetworkPort) -> Self {
        let nic = vm.spec.networks.iter().find(|nic| nic.slot == Some(port.slot));
        Self {
            vm: vm.id,
            name: vm.name.clone(),
            project: vm.project.clone().unwrap_or_else(|| "default".parse().expect("a valid name")),
            allow_spoofing: nic.is_some_and(|nic| nic.allow_spoofing),
            port: port.clone(),
        }
    }
}

/// Returns the name of the bridge of network `number`.
pub fn bridge_name(number: u32) -> String {
    format!("ncb{number}")
}

/// Returns the name of the bridge port that leads out of the host: a VLAN, VXLAN or veth device.
pub fn uplink_name(number: u32) -> String {
    format!("ncu{number}")
}

/// Returns the name of the WireGuard interface of network `number`.
pub fn tunnel_name(number: u32) -> String {
    format!("ncw{number}")
}

/// Returns the addresses at which the host serves its guests on `network`.
pub fn server_addresses(network: &DesiredNetwork) -> impl Iterator<Item = IpAddr> {
    let is_served = network.dhcp || network.link.has_nat();
    network.subnets.iter().filter(move |_| is_served).map(|subnet| subnet.server)
}
