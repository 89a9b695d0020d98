//! The hosts of an encrypted overlay, and which of them exchange packets directly.
//!
//! Hosts of one site always do. A hub does so with everyone, and the active hub routes between the other
//! sites. Without a hub, the sites must reach each other's addresses.

use std::net::{IpAddr, SocketAddr};

use novacron_protocol::network::wireguard::{
    DesiredTunnel, OverlayEncryption, TunnelPeer, WireGuardKey,
};
use novacron_protocol::{HostId, Name};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mesh {
    pub(crate) nodes: Vec<MeshNode>,
    pub(crate) active_hub: Option<HostId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MeshNode {
    pub(crate) host: HostId,
    pub(crate) name: Name,
    pub(crate) site: Option<String>,
    pub(crate) key: WireGuardKey,
    /// Determines the address in the tunnel, and stays the same while the host is in the mesh.
    pub(crate) slot: u16,
    pub(crate) address: IpAddr,
    /// The address for other sites, if the host is a hub.
    pub(crate) hub_address: Option<IpAddr>,
    pub(crate) has_ports: bool,
}

impl Mesh {
    pub(crate) fn node(&self, host: HostId) -> Option<&MeshNode> {
        self.nodes.iter().find(|node| node.host == host)
    }

    /// Returns the VXLAN endpoints to which `host` floods frames.
    pub(crate) fn vxlan_peers(&self, spec: &OverlayEncryption, host: HostId) -> Vec<IpAddr> {
        let floods = self.node(host).is_some_and(|own| own.has_ports);
        let others = self.nodes.iter().filter(|it| floods && it.has_ports && it.host != host);
        others.map(|node| spec.tunnel_address(node.slot).into()).collect()
    }

    pub(crate) fn tunnel(&self, spec: &OverlayEncryption, host: HostId) -> DesiredTunnel {
        let mut tunnel = DesiredTunnel { port: spec.port, address: None, peers: Vec::new() };
        let Some(own) = self.node(host) else { return tunnel };
        tunnel.address = Some(spec.tunnel_address(own.slot));
        let (mut routed, mut hub_at) = (Vec::new(), None);
        for other in self.nodes.iter().filter(|node| node.host != host) {
            let (endpoint, keep_alive) = match other.hub_address {
                _ if other.site == own.site => (Some(other.address), false),
                Some(address) => (Some(address), true),
                None if own.hub_address.is_some() => (None, false),
                None if self.active_hub.is_none() => (Some(other.address), false),
                None => {
                    routed.push(spec.tunnel_address(other.slot));
                    continue;
                }
            };
            if Some(other.host) == self.active_hub {
                hub_at = Some(tunnel.peers.len());
            }
            tunnel.peers.push(TunnelPeer {
                host: other.name.clone(),
                key: other.key,
                endpoint: endpoint.map(|address| SocketAddr::new(address, spec.port)),
                keep_alive,
                addresses: vec![spec.tunnel_address(other.slot)],
            });
        }
        if let Some(at) = hub_at {
            tunnel.peers[at].addresses.extend(routed);
        }
        tunnel
    }
}
