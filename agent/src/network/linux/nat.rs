//! The nftables rules for NAT and port forwards, and those that keep DHCP and DNS within the host.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use novacron_protocol::network::{DesiredForward, ForwardProtocol};

use super::iproute::KernelState;
use crate::network::backend::{NetworkFault, NetworkFaults};
use crate::network::command::{NetworkError, nft, run};
use crate::network::config::{NetworkConfig, bridge_name, server_addresses, uplink_name};

/// Replaces both tables. A forward of a port that the host itself uses is
/// left out and added to `faults`.
pub(super) fn load(config: &NetworkConfig, faults: &mut NetworkFaults) -> Result<(), NetworkError> {
    let has_forwards = config.networks.iter().any(|network| !network.forwards.is_empty());
    let used = if has_forwards { listening_ports()? } else { Vec::new() };
    let has_nat = config.networks.iter().any(|network| network.link.has_nat());
    let has_uplinks = config.networks.iter().any(|network| network.link.spans_hosts());
    let nat = table("inet novacron_nat", has_nat.then(|| nat_chains(config, &used, faults)));
    nft(&(nat + &table("bridge novacron_local", has_uplinks.then(|| local_chains(config)))))
}

/// Makes running UDP flows follow the forwards that differ between `known` and `config`, and updates
/// `known`. Only a flow's first packet passes the NAT rules, and the flow lasts while packets arrive.
pub(super) fn redirect_flows(
    kernel: &KernelState,
    config: &NetworkConfig,
    known: &mut Vec<DesiredForward>,
) -> Result<(), NetworkError> {
    let all = config.networks.iter().flat_map(|network| &network.forwards);
    let current = Vec::from_iter(all.filter(|it| it.protocol == ForwardProtocol::Udp).copied());
    let changed =
        known.iter().chain(&current).filter(|it| known.contains(it) != current.contains(it));
    for port in BTreeSet::from_iter(changed.map(|forward| forward.host_port)) {
        // Flows to the same port of other machines keep their translation.
        let outside =
            kernel.links.iter().filter(|it| !it.is_owned() && !it.ifname.starts_with("nct"));
        for address in outside.flat_map(|link| &link.addr_info) {
            let (address, port) = (address.local.to_string(), port.to_string());
            match run(
                "conntrack",
                &["--delete", "--proto=udp", "--orig-dst", &address, "--dport", &port],
            ) {
                // The exit status does not tell a lack of matches from an error.
                Err(error) if !error.to_string().contains(" 0 flow entries") => return Err(error),
                _ => {}
            }
        }
    }
    *known = current;
    Ok(())
}

fn table(name: &str, chains: Option<String>) -> String {
    match chains {
        Some(chains) => {
            format!("add table {name}\nflush table {name}\ntable {name} {{{chains}}}\n")
        }
        None => format!("add table {name}\ndelete table {name}\n"),
    }
}

fn nat_chains(
    config: &NetworkConfig,
    used: &[(String, u16)],
    faults: &mut NetworkFaults,
) -> String {
    let [mut masquerade, mut forwards, mut hidden_clients, mut hairpins] =
        [const { String::new() }; 4];
    for network in config.networks.iter().filter(|network| network.link.has_nat()) {
        let bridge = bridge_name(network.number);
        for cidr in network.subnets.iter().map(|subnet| subnet.cidr) {
            let family = if cidr.is_ipv4() { "ip" } else { "ip6" };
            let outbound = format!("{family} saddr {cidr} oifname != \"{bridge}\"");
            // NFS servers trust the host's privileged source ports, so guests must not get them.
            masquerade += &format!(
                "{outbound} meta l4proto {{ tcp, udp }} masquerade to :1024-65535\n\
                 {outbound} masquerade\n"
            );
            // A reply to a guest on the same bridge would bypass the translation. With the address that
            // it dialled as the source, it looks like a guest of any other host to security groups.
            hairpins +=
                &format!("{family} saddr {cidr} snat {family} to ct original {family} daddr\n");
        }
        for forward in &network.forwards {
            let DesiredForward { protocol, host_port, address, port, snat } = *forward;
            if used.contains(&(protocol.to_string(), host_port)) {
                let text = format!("cannot forward {protocol} port {host_port}: the host uses it");
                faults.insert(network.id, NetworkFault::Forward(text));
                continue;
            }
            let (version, family) = if address.is_ipv4() { (4, "ip") } else { (6, "ip6") };
            forwards += &format!(
                "meta nfproto ipv{version} {protocol} dport {host_port} dnat {family} to {}\n",
                SocketAddr::new(address, port)
            );
            if snat {
                hidden_clients +=
                    &format!("{family} daddr {address} {protocol} dport {port} masquerade\n");
            }
        }
    }
    // Guests use forwards only at the host's outside addresses. Otherwise one could pose as a gateway.
    let servers = config.networks.iter().flat_map(server_addresses).map(|server| {
        format!(
            "iifname \"ncb*\" {} daddr {server} return",
            if server.is_ipv4() { "ip" } else { "ip6" }
        )
    });
    let servers = Vec::from_iter(servers).join("\n");
    format!(
        r#"
        chain forwards {{
            {forwards}
        }}
        chain prerouting {{
            type nat hook prerouting priority -100
            {servers}
            fib daddr type local jump forwards
        }}
        chain output {{
            type nat hook output priority -100
            ip daddr != 127.0.0.0/8 fib daddr type local jump forwards
            ip6 daddr != ::1 fib daddr type local jump forwards
        }}
        chain forwarded {{
            {hidden_clients}
            {hairpins}
        }}
        chain postrouting {{
            type nat hook postrouting priority 100
            oifname "ncb*" ct status dnat jump forwarded
            {masquerade}
        }}
        "#
    )
}

/// Every host has the same server addresses, so it may exchange packets only with its own guests.
fn local_chains(config: &NetworkConfig) -> String {
    let mut rules = String::new();
    for network in config.networks.iter().filter(|network| network.link.spans_hosts()) {
        let uplink = uplink_name(network.number);
        for server in server_addresses(network) {
            let (lookup, dhcp_port) = match server {
                IpAddr::V4(it) => (format!("arp daddr ip {it}"), 67),
                // The target address of a neighbour solicitation (RFC 4861, section 4.3).
                IpAddr::V6(it) => {
                    (format!("icmpv6 type nd-neighbor-solicit @th,64,128 {:#x}", it.to_bits()), 547)
                }
            };
            rules += &format!("oifname \"{uplink}\" {lookup} drop\n");
            if network.dhcp {
                rules += &format!("oifname \"{uplink}\" udp dport {dhcp_port} drop\n");
            }
        }
    }
    format!(
        r#"
        chain discovery {{
            {rules}
        }}
        chain forward {{
            type filter hook forward priority -300
            meta pkttype {{ broadcast, multicast }} oifname "ncu*" jump discovery
        }}
        chain input {{
            type filter hook input priority -300
            iifname "ncu*" drop
        }}
        chain output {{
            type filter hook output priority -300
            oifname "ncu*" drop
        }}
        "#
    )
}

/// Returns the ports on which programs such as sshd or a member accept other machines' traffic.
fn listening_ports() -> Result<Vec<(String, u16)>, NetworkError> {
    let listed = run("ss", &["--no-header", "--listening", "--numeric", "--tcp", "--udp"])?;
    let parse = |line: &str| {
        let mut columns = line.split_whitespace();
        let (protocol, (address, port)) = (columns.next()?, columns.nth(3)?.rsplit_once(':')?);
        let is_loopback = address.starts_with("127.") || address == "[::1]";
        port.parse().ok().filter(|_| !is_loopback).map(|port| (protocol.to_owned(), port))
    };
    Ok(listed.lines().filter_map(parse).collect())
}
