//! Managed networks, and the record of what their hosts were told.

use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdMap;
use novacron_protocol::limits::{
    HOSTS_PER_NETWORK_MAX, NETWORK_LIST_MAX, PORTS_PER_NETWORK_MAX, SITE_OBJECTS_MAX,
};
use novacron_protocol::network::Cidr;
use novacron_protocol::network::interface::InterfaceReport;
use novacron_protocol::network::mac::MacAddress;
use novacron_protocol::network::{
    DesiredSubnet, NetworkHealth, NetworkPort, NetworkReport, NetworkSpec, StaticConfig, Subnet,
};
use novacron_protocol::version::Version;
use novacron_protocol::{ByteCount, HostId, Name, ObjectId, VmId};
use serde::{Deserialize, Serialize};

use super::mesh::Mesh;
use crate::resources::host::Host;
use crate::resources::vm::Vm;
use crate::store::{Object, Spec};

// Upper bounds of encoded sizes in a desired set. A forward has one entry per address family.
const REMOTE_PORT_BYTES: usize = 240;
const PEER_BYTES: usize = 40;
const TUNNEL_PEER_BYTES: usize = 260;
const FORWARD_BYTES: usize = 160;

/// A managed network.
pub type Network = Object<NetworkSpec>;

impl Spec for NetworkSpec {
    type Id = ObjectId;
    type Status = StoredNetworkStatus;
    type Key = ();
    const NOUN: &str = "network";
    const LIMIT: usize = SITE_OBJECTS_MAX;
    const SINCE: Version = Version::FIRST;
}

/// The settings of a network that the control plane chooses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredNetworkStatus {
    /// The VNI, and the suffix of the network's interface names.
    pub number: u32,
}

/// State shared by all networks. Comparing with it shows which hosts need a new desired set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NetworkLedger {
    pub(crate) last_number: u32,
    /// Whether any host has reported a network service. The first one causes the default network.
    pub(crate) has_seen_service: bool,
    /// The VMs with ports on networks that span hosts.
    pub(crate) vms: OrdMap<VmId, Arc<PublishedVm>>,
    /// The endpoints of the hosts with VMs on each overlay network.
    pub(crate) peers: OrdMap<ObjectId, Vec<IpAddr>>,
    /// Takes the place of `peers` for each encrypted overlay.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) meshes: OrdMap<ObjectId, Arc<Mesh>>,
}

/// The properties of a VM that affect the desired sets of other hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PublishedVm {
    pub(crate) name: Name,
    pub(crate) ports: Vec<NetworkPort>,
    pub(crate) hosts: Vec<HostId>,
}

/// Returns the name of the network for NICs that name none.
pub(crate) fn default_network() -> Name {
    "default".parse().expect("the constant is a valid name")
}

impl Network {
    pub(crate) fn selects(&self, host: &Host) -> bool {
        self.spec.host_selector.first_missing_on_host(&host.meta.labels).is_none()
    }

    pub(crate) fn desired_subnets(&self) -> Vec<DesiredSubnet> {
        let resolve = |subnet: &Subnet| DesiredSubnet {
            cidr: subnet.cidr,
            gateway: self.spec.gateway(subnet),
            server: self.spec.server(subnet),
        };
        self.spec.subnets.iter().map(resolve).collect()
    }

    /// Builds a port with the network's current settings.
    pub(crate) fn port(&self, slot: u8, mac: MacAddress, addresses: Vec<IpAddr>) -> NetworkPort {
        let static_config = (!self.spec.dhcp && !addresses.is_empty()).then(|| {
            let dns_servers = self.spec.dns_servers.clone();
            Box::new(StaticConfig { subnets: self.desired_subnets(), dns_servers })
        });
        NetworkPort {
            slot,
            network: self.meta.id,
            network_name: self.meta.name.clone(),
            number: self.status.number,
            mtu: self.spec.effective_mtu(),
            mac,
            addresses,
            static_config,
        }
    }

    /// Returns the most that the network's remote ports, peers and forwards can add to the desired
    /// set of a host with VMs on it. While the network has VMs, only a subnet's size changes it.
    pub(crate) fn reserved_bytes(&self) -> ByteCount {
        let sizes = self.spec.subnets.iter().map(|subnet| subnet.cidr.usable().count());
        let ports = sizes.fold(PORTS_PER_NETWORK_MAX as u64, u64::min) as usize;
        let link = &self.spec.link;
        let bytes = usize::from(link.spans_hosts()) * ports * REMOTE_PORT_BYTES
            + usize::from(link.is_overlay()) * HOSTS_PER_NETWORK_MAX * PEER_BYTES
            + usize::from(self.spec.encryption.is_some())
                * HOSTS_PER_NETWORK_MAX
                * TUNNEL_PEER_BYTES
            + usize::from(link.has_nat()) * NETWORK_LIST_MAX * FORWARD_BYTES;
        ByteCount(bytes as u64)
    }
}

impl Vm {
    pub(crate) fn ports_on(&self, network: ObjectId) -> impl Iterator<Item = &NetworkPort> {
        self.status.ports.iter().filter(move |port| port.network == network)
    }
}

impl Host {
    pub(crate) fn network_report(&self) -> Option<&NetworkReport> {
        self.status.inventory.as_ref()?.managed_networks.as_deref()
    }

    /// Returns `None` unless the host's network service runs.
    pub fn interface_report(&self) -> Option<&InterfaceReport> {
        self.network_report()?.interfaces.as_deref()
    }

    /// Returns the host's address in `subnet`, if its interface has a carrier.
    pub(crate) fn address_in(&self, subnet: Cidr) -> Option<IpAddr> {
        let links = self.interface_report()?.links.iter().filter(|it| it.has_carrier);
        links.flat_map(|it| &it.addresses).map(|it| it.ip()).find(|ip| subnet.contains(*ip))
    }

    pub(crate) fn network_health(&self, network: ObjectId) -> Option<&NetworkHealth> {
        self.network_report()?.networks.get(&network)
    }

    pub(crate) fn vxlan_endpoint(&self) -> Option<IpAddr> {
        let reported = self.network_report().and_then(|report| report.endpoint);
        reported.or_else(|| Some(self.address()?.ip()))
    }
}
