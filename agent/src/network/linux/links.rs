//! Creates, repairs and removes the interfaces, addresses and routes of managed networks.
//!
//! Each network has a bridge of its own, with the same MAC and IP addresses on every host, so a
//! guest's neighbour cache stays valid when it migrates.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

use novacron_protocol::network::{DesiredNetwork, DesiredSubnet, NetworkLink};
use serde_json::Value;

use super::iproute::{Interface, InterfaceAddress, KernelState, OWNER_ID, Route, ip, query};
use crate::network::command::{NetworkError, run, sysctl};
use crate::network::config::{NetworkConfig, bridge_name, tunnel_name, uplink_name};

/// The forwarding entry that a VXLAN device uses for broadcasts and unknown destinations.
const FLOOD_MAC: &str = "00:00:00:00:00:00";
/// The bridge's link-local address, from which it sends router advertisements.
const LINK_LOCAL: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0x4e, 0x43ff, 0xfe00, 0);

/// Removes what NovaCron owns and `config` does not need. Returns whether there was anything.
pub(super) fn remove_stale(
    kernel: &KernelState,
    config: &NetworkConfig,
) -> Result<bool, NetworkError> {
    let mut commands = Vec::new();
    let subnets = || config.networks.iter().flat_map(policy_routed);
    for source in &kernel.rule_sources {
        if !subnets().any(|subnet| subnet.server == *source) {
            commands.push(rule("delete", *source));
        }
    }
    let routes = kernel.routes.iter().filter(|route| route.table.as_deref() == Some(OWNER_ID));
    for cidr in routes.filter_map(Route::destination) {
        if !subnets().any(|subnet| subnet.cidr == cidr) {
            commands.push(format!("route delete {cidr} table {OWNER_ID}"));
        }
    }
    // Deleting a veth device also deletes its peer, and deleting a tunnel the VXLAN device on it, which
    // is newer.
    let links = kernel.links.iter().rev();
    for link in links.filter(|it| it.is_owned() && !it.ifname.starts_with("ncp")) {
        let name = &link.ifname;
        if let Some(network) = config.networks.iter().find(|it| bridge_name(it.number) == *name) {
            let wanted = addresses(network);
            for it in link.addr_info.iter().rev().filter(|it| !wanted.contains(it)) {
                commands.push(format!("address delete {}/{} dev {name}", it.local, it.prefixlen));
            }
        } else if !config.networks.iter().any(|it| is_uplink_of(link, it) || is_tunnel_of(link, it))
        {
            commands.push(format!("link delete dev {name}"));
        }
    }
    commands.iter().try_for_each(|command| ip(command))?;
    Ok(!commands.is_empty())
}

/// Sets up the bridge of `network` and its addresses. Returns whether an address was added.
pub(super) fn set_up_bridge(
    kernel: &KernelState,
    config: &NetworkConfig,
    network: &DesiredNetwork,
) -> Result<bool, NetworkError> {
    let name = bridge_name(network.number);
    let bridge = kernel.owned_link(&name)?;
    if bridge.is_none() {
        let mac = mac("02:4e:43", network.number);
        ip(&format!(
            "link add {name} group {OWNER_ID} address {mac} type bridge mcast_snooping 0"
        ))?;
    }
    let wanted = addresses(network);
    // The host takes no configuration from guests, and answers ARP only for the bridge's address.
    sysctl(&format!("net/ipv4/conf/{name}/arp_ignore"), "1")?;
    ipv6_sysctl(&name, "accept_ra", "0")?;
    ipv6_sysctl(&name, "addr_gen_mode", "1")?;
    let has_ipv6 = wanted.iter().any(|address| address.local.is_ipv6());
    ipv6_sysctl(&name, "disable_ipv6", if has_ipv6 { "0" } else { "1" })?;
    bring_up(kernel, &name, network.mtu.into(), None)?;
    let missing = |it: &&InterfaceAddress| bridge.is_none_or(|link| !link.addr_info.contains(it));
    let missing: Vec<_> = wanted.iter().filter(missing).collect();
    for InterfaceAddress { local, prefixlen, noprefixroute, .. } in &missing {
        let dad = if local.is_ipv6() { "nodad" } else { "" };
        let route = if *noprefixroute { "noprefixroute" } else { "" };
        ip(&format!("address replace {local}/{prefixlen} dev {name} {dad} {route}"))?;
    }
    set_up_routing(kernel, network, &name)?;
    for tap in config.ports_on(network).filter_map(|local| kernel.link(&local.port.tap_name())) {
        // A tap that is down is still being attached by libvirt. One that fails here has vanished.
        // One on another bridge belongs to a NIC that changed networks while the guest kept it.
        if tap.is_up() && tap.master.as_ref() != Some(&name) {
            let _ = ip(&format!("link set dev {} master {name}", tap.ifname));
        }
    }
    Ok(!missing.is_empty())
}

/// Connects the bridge of `network` to the other hosts.
pub(super) fn set_up_uplink(
    kernel: &KernelState,
    network: &DesiredNetwork,
) -> Result<(), NetworkError> {
    let (number, name) = (network.number, uplink_name(network.number));
    let is_new = kernel.owned_link(&name)?.is_none();
    let create = |kind: String| match is_new {
        true => ip(&format!("link add {name} group {OWNER_ID} {kind}")),
        false => Ok(()),
    };
    match &network.link {
        NetworkLink::Nat => return Ok(()),
        NetworkLink::Bridge { bridge } => {
            // A bridge adopts the lowest MTU and MAC address of its ports. Change neither.
            let (mtu, mac) = (kernel.host_link(bridge.as_str())?.mtu, mac("fe:ff:ff", number));
            let peer = format!("ncp{number}");
            create(format!("type veth peer name {peer} group {OWNER_ID} address {mac}"))?;
            bring_up(kernel, &peer, mtu, Some(bridge.as_str()))?;
        }
        NetworkLink::Vlan { uplink, vlan } => create(format!("link {uplink} type vlan id {vlan}"))?,
        NetworkLink::Vxlan { .. } => {
            // The kernel does not report a device's address family, so its alias records it.
            let (family, local) = underlay(network);
            // Bound to its tunnel, the device cannot send in clear text, whatever the routes say.
            let tunnel = network.tunnel.as_ref().map(|_| format!("dev {}", tunnel_name(number)));
            let tunnel = tunnel.unwrap_or_default();
            create(format!("type vxlan id {number} dstport 4789 local {local} {tunnel}"))?;
            if is_new {
                ip(&format!("link set dev {name} alias {family}"))?;
            }
            set_peers(&name, &network.peers)?;
        }
    }
    bring_up(kernel, &name, network.mtu.into(), Some(&bridge_name(number)))
}

fn is_uplink_of(link: &Interface, network: &DesiredNetwork) -> bool {
    link.ifname == uplink_name(network.number)
        && match &network.link {
            NetworkLink::Nat => false,
            NetworkLink::Bridge { .. } => link.is_kind("veth"),
            NetworkLink::Vlan { uplink, vlan } => link.is_vlan(uplink.as_str(), *vlan),
            NetworkLink::Vxlan { .. } => {
                link.is_kind("vxlan") && link.ifalias == underlay(network).0
            }
        }
}

fn is_tunnel_of(link: &Interface, network: &DesiredNetwork) -> bool {
    network.tunnel.is_some() && link.ifname == tunnel_name(network.number)
}

/// Returns the name and the unspecified address of the family in which the peers are reached.
fn underlay(network: &DesiredNetwork) -> (&'static str, &'static str) {
    match network.peers.first() {
        _ if network.tunnel.is_some() => ("wireguard", "0.0.0.0"),
        Some(IpAddr::V6(_)) => ("ipv6", "::"),
        _ => ("ipv4", "0.0.0.0"),
    }
}

fn set_peers(device: &str, peers: &[IpAddr]) -> Result<(), NetworkError> {
    let change = |verb, mac: &str, peer: IpAddr| {
        run("bridge", &["fdb", verb, mac, "dev", device, "dst", &peer.to_string()]).map(drop)
    };
    let mut missing: BTreeSet<IpAddr> = peers.iter().copied().collect();
    for entry in query::<Value>("bridge", &format!("fdb show dev {device}"))? {
        let peer = entry["dst"].as_str().and_then(|peer| peer.parse().ok());
        let (Some(mac), Some(peer)) = (entry["mac"].as_str(), peer) else { continue };
        if !peers.contains(&peer) {
            // A learned entry may have expired since it was listed.
            let _ = change("del", mac, peer);
        } else if mac == FLOOD_MAC {
            missing.remove(&peer);
        }
    }
    missing.into_iter().try_for_each(|peer| change("append", FLOOD_MAC, peer))
}

pub(super) fn bring_up(
    kernel: &KernelState,
    name: &str,
    mtu: u32,
    master: Option<&str>,
) -> Result<(), NetworkError> {
    let link = kernel.owned_link(name)?;
    if link.is_some_and(|it| it.is_up() && it.mtu == mtu && it.master.as_deref() == master) {
        return Ok(());
    }
    if master.is_some() {
        ipv6_sysctl(name, "disable_ipv6", "1")?;
    }
    let master = master.map_or_else(|| "nomaster".to_owned(), |it| format!("master {it}"));
    ip(&format!("link set dev {name} mtu {mtu} {master} up"))
}

fn set_up_routing(
    kernel: &KernelState,
    network: &DesiredNetwork,
    bridge: &str,
) -> Result<(), NetworkError> {
    for subnet in network.subnets.iter().filter(|_| network.link.has_nat()) {
        match subnet.cidr.is_ipv4() {
            true => sysctl("net/ipv4/ip_forward", "1")?,
            false => sysctl("net/ipv6/conf/all/forwarding", "1")?,
        }
    }
    for DesiredSubnet { cidr, server, .. } in policy_routed(network) {
        if !kernel.routes.iter().any(|it| it.dev == bridge && it.destination() == Some(*cidr)) {
            ip(&format!("route replace {cidr} dev {bridge} table {OWNER_ID}"))?;
        }
        if !kernel.rule_sources.contains(server) {
            ip(&rule("add", *server))?;
        }
    }
    Ok(())
}

/// Returns the subnets that the host serves but does not route. It may reach them by another
/// interface, so only DHCP and DNS responses use the bridge, through a separate routing table.
fn policy_routed(network: &DesiredNetwork) -> &[DesiredSubnet] {
    if network.dhcp && !network.link.has_nat() { &network.subnets } else { &[] }
}

fn rule(verb: &str, source: IpAddr) -> String {
    let family = if source.is_ipv4() { 4 } else { 6 };
    format!("-{family} rule {verb} from {source} iif lo table {OWNER_ID} priority {OWNER_ID}")
}

fn addresses(network: &DesiredNetwork) -> Vec<InterfaceAddress> {
    let mut addresses = Vec::new();
    let mut add = |local, prefixlen, noprefixroute| {
        addresses.push(InterfaceAddress {
            local,
            prefixlen,
            noprefixroute,
            details: <_>::default(),
        });
    };
    for subnet in network.subnets.iter().filter(|_| network.dhcp || network.link.has_nat()) {
        add(subnet.server, subnet.cidr.prefix_len(), !network.link.has_nat());
        if subnet.server.is_ipv6() {
            add(LINK_LOCAL.into(), 64, false);
        }
    }
    addresses
}

fn mac(prefix: &str, number: u32) -> String {
    let [_, high, middle, low] = number.to_be_bytes();
    format!("{prefix}:{high:02x}:{middle:02x}:{low:02x}")
}

/// Sets an IPv6 sysctl of `device`, unless the kernel has no IPv6 on it.
pub(super) fn ipv6_sysctl(device: &str, name: &str, value: &str) -> Result<(), NetworkError> {
    let key = format!("net/ipv6/conf/{device}/{name}");
    if Path::new("/proc/sys").join(&key).exists() { sysctl(&key, value) } else { Ok(()) }
}
