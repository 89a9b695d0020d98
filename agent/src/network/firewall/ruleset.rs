//! Translates ports and security groups into nftables sets and rules.
//!
//! A NIC adds only set elements, so the number of rules does not depend on the number of NICs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use novacron_protocol::network::mac::MacAddress;
use novacron_protocol::network::security::{
    DesiredFirewall, DesiredSecurityGroup, RuleProtocol, SecurityRule,
};
use novacron_protocol::network::{DesiredNetwork, NetworkPort};
use novacron_protocol::{Name, VmId};

use super::script::{Ruleset, bridge, inet};
use crate::network::config::{bridge_name, tunnel_name, uplink_name};

/// The bit of the packet mark that carries the connection state to the bridge table.
const ESTABLISHED_MARK: u32 = 1 << 28;
/// The headers that contain addresses, with the type of those.
const HEADERS: [(&str, &str); 3] =
    [("ip", "ipv4_addr"), ("ip6", "ipv6_addr"), ("ether", "ether_addr")];

/// A NIC of a VM that is on this host or migrating to it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GuestPort<'a> {
    pub(crate) vm: VmId,
    pub(crate) project: &'a Name,
    pub(crate) port: &'a NetworkPort,
    pub(crate) allow_spoofing: bool,
}

/// The kernel module that tracks bridged connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TrackingModule {
    /// `nf_conntrack_bridge`, since Linux 5.3.
    BridgeConntrack,
    /// `br_netfilter`, with which only the inet table can read the state.
    BrNetfilter,
}

pub(super) fn build(
    networks: &[DesiredNetwork],
    ports: &[GuestPort<'_>],
    desired: &DesiredFirewall,
    tracking: Option<TrackingModule>,
) -> Ruleset {
    let mut seen = BTreeSet::new();
    let ports: Vec<_> = ports.iter().copied().filter(|it| seen.insert(it.port.mac)).collect();
    let mut out = Ruleset::default();
    let mut taps: BTreeMap<VmId, Vec<String>> = BTreeMap::new();
    for guest in &ports {
        let tap = quoted_tap(guest);
        add_port(&mut out, guest, &tap, desired);
        taps.entry(guest.vm).or_default().push(tap);
    }
    for network in networks {
        add_network(&mut out, network);
    }
    isolate_projects(&mut out, networks, &ports);
    for group in &desired.groups {
        add_group(&mut out, group, &taps);
    }
    if let Some(module) = tracking {
        track_connections(&mut out, module, networks, &ports);
    }
    out
}

fn quoted_tap(guest: &GuestPort<'_>) -> String {
    format!("\"{}\"", guest.port.tap_name())
}

fn header_of(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "ip" } else { "ip6" }
}

/// Adds `address` to the set `PREFIX_ip` or `PREFIX_ip6`.
fn add_address(out: &mut Ruleset, prefix: &str, address: IpAddr) {
    out.element([prefix, "_", header_of(address)].concat(), address.to_string());
}

/// Returns the link-local address with the modified EUI-64 of `mac` (RFC 4291, appendix A).
fn link_local(mac: MacAddress) -> IpAddr {
    let mac = mac.octets();
    let id = u64::from_be_bytes([mac[0] ^ 2, mac[1], mac[2], 0xff, 0xfe, mac[3], mac[4], mac[5]]);
    Ipv6Addr::from_bits((0xfe80 << 112) | u128::from(id)).into()
}

fn add_port(out: &mut Ruleset, guest: &GuestPort<'_>, tap: &str, desired: &DesiredFirewall) {
    let NetworkPort { mac, addresses, .. } = guest.port;
    out.element(bridge("macs"), format!("{tap} . {mac}"));
    out.element(bridge("projects"), format!("{tap} : jump project_{}", guest.project));
    for address in addresses.iter().copied().chain([link_local(*mac)]) {
        out.element(bridge("sources_") + header_of(address), format!("{tap} . {address}"));
        if let IpAddr::V6(address) = address {
            out.element(bridge("targets"), format!("{tap} . {:#x}", address.to_bits()));
        }
    }
    for (set, is_member) in [
        ("taps", true),
        ("any_address", addresses.is_empty()),
        ("may_spoof", guest.allow_spoofing),
        ("open_ingress", !desired.restricted_ingress.contains(&guest.vm)),
        ("open_egress", !desired.restricted_egress.contains(&guest.vm)),
        ("migrated", desired.migrated.contains(&guest.vm)),
    ] {
        if is_member {
            out.element(bridge(set), tap);
        }
    }
}

fn add_network(out: &mut Ruleset, network: &DesiredNetwork) {
    let device = format!("\"{}\"", bridge_name(network.number));
    out.element(inet("same_bridge"), format!("{device} . {device}"));
    if network.dhcp {
        out.element(inet("served"), &device);
    }
    if network.link.has_nat() {
        out.element(inet("routed"), device);
    }
    if network.link.is_overlay() {
        out.element(inet("overlays"), network.number.to_string());
    }
    if network.tunnel.is_some() {
        let tunnel = format!("\"{}\"", tunnel_name(network.number));
        let frames = format!("udp dport 4789 @th,96,24 {}", network.number);
        out.rule(inet("tunnels"), format!("{frames} iifname {tunnel} accept"));
        out.rule(inet("tunnels"), format!("{frames} counter drop"));
        out.element(inet("same_bridge"), format!("{tunnel} . {tunnel}"));
    }
    // Addresses in a tunnel must not admit packets to the host's other overlays.
    for peer in network.peers.iter().filter(|_| network.tunnel.is_none()) {
        add_address(out, &inet("endpoints"), *peer);
    }
    for subnet in network.subnets.iter().filter(|_| network.dhcp) {
        add_address(out, &bridge("servers"), subnet.server);
    }
}

/// Gives each local project a chain that drops frames from and to other projects' guests. IP
/// addresses count as well, because a router replaces the MAC addresses.
fn isolate_projects(out: &mut Ruleset, networks: &[DesiredNetwork], ports: &[GuestPort<'_>]) {
    let projects: BTreeSet<&Name> = ports.iter().map(|guest| guest.project).collect();
    for project in &projects {
        let chain = format!("project_{project}");
        out.chains.insert(bridge(&chain));
        for (header, kind) in HEADERS {
            let own = format!("{chain}_{header}");
            out.sets.insert(bridge(&own), kind);
            for field in ["saddr", "daddr"].map(|field| format!("{header} {field}")) {
                let rule = format!("{field} @guests_{header} {field} != @{own} counter drop");
                out.rule(bridge(&chain), rule);
            }
        }
    }
    let local = ports.iter().map(|it| (it.project, it.port.mac, &it.port.addresses));
    let remote = networks.iter().flat_map(|network| &network.remote_ports);
    let remote = remote.map(|it| (&it.project, it.mac, &it.addresses));
    for (project, mac, addresses) in local.chain(remote) {
        let own = projects.contains(project).then(|| bridge("project_") + project.as_str());
        for prefix in own.into_iter().chain([bridge("guests")]) {
            for address in addresses {
                add_address(out, &prefix, *address);
            }
            out.element(prefix + "_ether", mac.to_string());
        }
    }
}

fn add_group(out: &mut Ruleset, group: &DesiredSecurityGroup, taps: &BTreeMap<VmId, Vec<String>>) {
    let name = format!("group_{}_{}", group.name, group.id);
    out.sets.insert(bridge(&name), "ifname");
    for tap in group.vms.iter().filter_map(|vm| taps.get(vm)).flatten() {
        out.element(bridge(&name), tap);
    }
    let selectors = group.spec.peer_selectors();
    for at in 0..selectors.len() {
        let prefix = bridge(&format!("{name}_{at}"));
        let sets = HEADERS[..2].iter().map(|(header, kind)| (format!("{prefix}_{header}"), *kind));
        out.sets.extend(sets);
        for address in group.peers.get(at).into_iter().flatten() {
            add_address(out, &prefix, *address);
        }
    }
    let (ingress, egress) = (&*group.spec.ingress, group.spec.egress.as_deref().unwrap_or(&[]));
    for (parent, rules, device, peer, port) in [
        ("groups_ingress", ingress, "oifname", "saddr", "dport"),
        ("groups_egress", egress, "iifname", "daddr", "dport"),
        ("replies_ingress", ingress, "iifname", "daddr", "sport"),
        ("replies_egress", egress, "oifname", "saddr", "sport"),
    ] {
        let chain = format!("{name}_{parent}");
        out.chains.insert(bridge(&chain));
        out.rule(bridge(parent), format!("{device} @{name} jump {chain}"));
        for rule in rules {
            let selector = selectors.iter().position(|it| Some(*it) == rule.selector.as_ref());
            for header in ["ip", "ip6"] {
                let peers = match (rule.cidr, selector) {
                    (Some(cidr), _) if header_of(cidr.network()) != header => continue,
                    (Some(cidr), _) if cidr.prefix_len() > 0 => format!("{header} {peer} {cidr}"),
                    (None, Some(at)) => format!("{header} {peer} @{name}_{at}_{header}"),
                    _ => format!("ether type {header}"),
                };
                out.rule(bridge(&chain), format!("{peers} {} accept", service(rule, header, port)));
            }
        }
    }
}

/// Returns the match for the protocol and ports of `rule`. `field` is `sport` or `dport`.
fn service(rule: &SecurityRule, header: &str, field: &str) -> String {
    match (rule.protocol, rule.port, rule.end_port) {
        (RuleProtocol::Any, ..) => String::new(),
        (RuleProtocol::Icmp, ..) => format!("meta l4proto {}", if header == "ip" { 1 } else { 58 }),
        (protocol, None, _) => format!("meta l4proto {protocol}"),
        (protocol, Some(port), Some(end)) if end > port => {
            format!("{protocol} {field} {port}-{end}")
        }
        (protocol, Some(port), _) => format!("{protocol} {field} {port}"),
    }
}

fn track_connections(
    out: &mut Ruleset,
    module: TrackingModule,
    networks: &[DesiredNetwork],
    ports: &[GuestPort<'_>],
) {
    let (known, mark) = ("ct state established,related", ESTABLISHED_MARK);
    // The rules decide on every SYN, even if it reuses the ports of a tracked connection.
    out.rule(bridge("established"), "tcp flags & (syn | ack) == syn return");
    let zones = match module {
        TrackingModule::BridgeConntrack => {
            out.rule(bridge("established"), format!("{known} accept"));
            bridge("zones")
        }
        TrackingModule::BrNetfilter => {
            out.rule(inet("copy_state"), format!("meta mark set meta mark & {:#x}", !mark));
            out.rule(inet("copy_state"), format!("{known} meta mark set meta mark | {mark:#x}"));
            out.rule(bridge("established"), format!("meta mark & {mark:#x} != 0 accept"));
            inet("zones")
        }
    };
    // Guests that choose their own addresses must not create connection state for other networks.
    for number in networks.iter().filter(|it| it.subnets.is_empty()).map(|it| it.number) {
        let mut devices = vec![bridge_name(number), uplink_name(number)];
        devices.extend(ports.iter().filter(|it| it.port.number == number).map(quoted_tap));
        let (devices, zone) = (devices.join(", "), number % u32::from(u16::MAX) + 1);
        out.rule(zones.clone(), format!("iifname {{ {devices} }} ct zone set {zone}"));
    }
}
