//! Checks that a network fits the host's interfaces and routes.

use std::net::IpAddr;

use novacron_protocol::network::{DesiredNetwork, DesiredSubnet, NetworkLink};

use super::iproute::{Interface, KernelState, Route, query};
use crate::network::command::{NetworkError, has_sysctl};
use crate::network::config::{bridge_name, server_addresses, tunnel_name, uplink_name};

pub(super) fn check(kernel: &KernelState, network: &DesiredNetwork) -> Result<(), NetworkError> {
    kernel.owned_link(&bridge_name(network.number))?;
    kernel.owned_link(&uplink_name(network.number))?;
    kernel.owned_link(&tunnel_name(network.number))?;
    check_link(kernel, network)?;
    if network.link.has_nat() {
        network.subnets.iter().try_for_each(|subnet| check_routed(kernel, subnet))?;
    }
    for server in server_addresses(network) {
        let mut addresses = host_links(kernel).flat_map(|link| &link.addr_info);
        if addresses.any(|it| it.local == server)
            || kernel.routes.iter().any(|route| route.gateway == Some(server))
        {
            return invalid(format!(
                "the DHCP and DNS address {server} belongs to the host or to one of its routers"
            ));
        }
    }
    Ok(())
}

fn check_link(kernel: &KernelState, network: &DesiredNetwork) -> Result<(), NetworkError> {
    match &network.link {
        NetworkLink::Nat => Ok(()),
        NetworkLink::Bridge { bridge } => match kernel.host_link(bridge.as_str())? {
            link if link.is_kind("bridge") => check_mtu(network, link, 0),
            _ => invalid(format!("interface {bridge} is not a Linux bridge")),
        },
        NetworkLink::Vlan { uplink, vlan } => {
            let parent = kernel.host_link(uplink.as_str())?;
            match host_links(kernel).find(|link| link.is_vlan(uplink.as_str(), *vlan)) {
                Some(Interface { ifname, .. }) => {
                    invalid(format!("the host's interface {ifname} uses VLAN {vlan} on {uplink}"))
                }
                None if !parent.is_up() => invalid(format!("uplink {uplink} is down")),
                None => check_mtu(network, parent, 0),
            }
        }
        // WireGuard fragments what is too large for the path, so any MTU works.
        NetworkLink::Vxlan { .. } if network.tunnel.is_some() => Ok(()),
        NetworkLink::Vxlan { .. } => {
            let peer = network.peers.first();
            if network.peers.iter().any(|it| Some(it.is_ipv6()) != peer.map(IpAddr::is_ipv6)) {
                return invalid("the hosts of the overlay mix IPv4 and IPv6 addresses".to_owned());
            }
            let route = peer.and_then(|it| query::<Route>("ip", &format!("route get {it}")).ok());
            let routed = route.and_then(|found| kernel.link(&found.first()?.dev));
            // Without a peer, any interface with an address might carry the overlay.
            let addressed = |it: &&Interface| it.ifname != "lo" && !it.addr_info.is_empty();
            let widest = || host_links(kernel).filter(addressed).max_by_key(|it| it.mtu);
            let Some(link) = routed.or_else(widest) else { return Ok(()) };
            let mut own = host_links(kernel).filter(addressed).flat_map(|it| &it.addr_info);
            let is_ipv6 = peer.map_or_else(|| own.all(|it| it.local.is_ipv6()), IpAddr::is_ipv6);
            // The IP, UDP, VXLAN and inner Ethernet headers (RFC 7348, section 5).
            check_mtu(network, link, if is_ipv6 { 70 } else { 50 })
        }
    }
}

fn check_mtu(
    network: &DesiredNetwork,
    link: &Interface,
    overhead: u32,
) -> Result<(), NetworkError> {
    let (mtu, max) = (network.mtu, link.mtu.saturating_sub(overhead));
    if u32::from(mtu) <= max {
        return Ok(());
    }
    invalid(format!("MTU {mtu} is too large: interface {} allows at most {max}", link.ifname))
}

/// Checks a subnet for which the host is the router.
fn check_routed(kernel: &KernelState, subnet: &DesiredSubnet) -> Result<(), NetworkError> {
    let cidr = subnet.cidr;
    let is_host_route = |route: &&Route| kernel.link(&route.dev).is_none_or(|it| !it.is_owned());
    for route in kernel.routes.iter().filter(is_host_route) {
        let dev = &route.dev;
        // A wider route through a router is only a summary, like the default route.
        if let Some(other) = route.destination().filter(|other| other.overlaps(cidr))
            && (route.gateway.is_none() || other.prefix_len() >= cidr.prefix_len())
        {
            return invalid(format!("subnet {cidr} overlaps the host's route to {other} on {dev}"));
        }
        // Forwarding makes the kernel ignore router advertisements, unless `accept_ra` is 2.
        if !cidr.is_ipv4()
            && route.protocol == "ra"
            && has_sysctl(&format!("net/ipv6/conf/{dev}/accept_ra"), "1")
        {
            return invalid(format!(
                "IPv6 NAT would remove the host's routes on {dev}; set its sysctl accept_ra to 2"
            ));
        }
    }
    Ok(())
}

fn host_links(kernel: &KernelState) -> impl Iterator<Item = &Interface> {
    kernel.links.iter().filter(|link| !link.is_owned() && !link.ifname.starts_with("nct"))
}

fn invalid(message: String) -> Result<(), NetworkError> {
    Err(NetworkError::Invalid(message))
}
