//! Creates, repairs and removes the bonds, VLANs and bridges of the host's spec.
//!
//! The operating system keeps configuring the NICs. The topmost bond or bridge above a NIC takes over its
//! addresses and routes, and gives them back before it is deleted. All that is needed to undo a change is
//! in the kernel, so the service can be killed at any step.

mod checks;

use std::cmp::Reverse;

use novacron_protocol::limits::{INTERFACE_ADDRESSES_MAX, OBSERVED_LINKS_MAX};
use novacron_protocol::network::interface::{
    BondMode, HostAddress, HostInterface, InterfaceLink, ObservedLink,
};
use serde::{Deserialize, Serialize};

pub(super) use self::checks::check;
use super::iproute::{Interface, InterfaceAddress, KernelState, OWNER_ID, ip};
use super::links::ipv6_sysctl;
use crate::network::backend::InterfaceSurvey;
use crate::network::command::{NetworkError, has_sysctl};

const ETHERNET_MTU: u32 = 1500;

/// How a managed interface was made. Its alias holds this as JSON.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Provenance {
    link: InterfaceLink,
    /// The NIC whose addresses and routes the interface has.
    origin: Option<String>,
}

impl Provenance {
    fn of(link: &Interface) -> Option<Self> {
        serde_json::from_str(&link.ifalias).ok().filter(|_| link.is_managed())
    }

    fn store(&self, name: &str) -> Result<(), NetworkError> {
        let json = serde_json::to_string(self).map_err(std::io::Error::from)?;
        ip(&format!("link set dev {name} alias {json}"))
    }
}

/// Makes the managed interfaces equal `wanted`, as far as that is possible, and updates `kernel`.
pub(super) fn set_up(kernel: &mut KernelState, wanted: &[HostInterface]) -> InterfaceSurvey {
    let mut layers = Vec::from_iter(wanted);
    layers.sort_by_key(|it| it.link.layer());
    let mut error = None;
    // A failed step must not keep the others from running: they may restore the host's address.
    let mut step = |step: &dyn Fn(&KernelState) -> Result<bool, NetworkError>| {
        let result = step(kernel);
        let read = match result {
            Ok(false) => Ok(()),
            _ => KernelState::read().map(|current| *kernel = current),
        };
        error = error.take().or(result.and(read).err());
    };
    step(&|kernel| release_ports(kernel, wanted));
    step(&|kernel| remove_stale(kernel, wanted));
    layers.iter().for_each(|it| step(&|kernel| create(kernel, it)));
    layers.iter().for_each(|it| step(&|kernel| configure(kernel, it)));
    layers.iter().for_each(|it| step(&|kernel| take_over(kernel, wanted, it)));
    layers.iter().for_each(|it| step(&|kernel| attach_ports(kernel, wanted, it)));
    InterfaceSurvey {
        links: list(kernel),
        error: error.map(|it| it.to_string()),
        fault: checks::fault(kernel, wanted),
    }
}

/// Describes the managed interfaces that the kernel has, sorted by name.
pub(in crate::network) fn existing_interfaces() -> Vec<HostInterface> {
    let describe = |link: &Interface| {
        let made = Provenance::of(link)?.link;
        let has_mtu = !matches!(made, InterfaceLink::Bridge { .. }) && link.mtu != ETHERNET_MTU;
        Some(HostInterface {
            name: link.ifname.parse().ok()?,
            link: made,
            mtu: link.mtu.try_into().ok().filter(|_| has_mtu),
            addresses: own_addresses(link),
        })
    };
    let links = KernelState::read().map(|it| it.links).unwrap_or_default();
    let mut all = Vec::from_iter(links.iter().filter_map(describe));
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all
}

/// Whether the managed `link` can stay. A bridge also stays for another port, because guests use it.
fn is_kept(link: &Interface, wanted: &[HostInterface]) -> bool {
    let wanted = wanted.iter().find(|it| it.name.as_str() == link.ifname);
    wanted.zip(Provenance::of(link)).is_some_and(|(wanted, made)| {
        let is_bridge = |link| matches!(link, &InterfaceLink::Bridge { .. });
        wanted.link == made.link || (is_bridge(&wanted.link) && is_bridge(&made.link))
    })
}

/// Returns the topmost bond or bridge above the port `name`.
fn top_of<'a>(wanted: &'a [HostInterface], name: &str) -> Option<&'a str> {
    let master = HostInterface::master_of(wanted, name)?.name.as_str();
    Some(top_of(wanted, master).unwrap_or(master))
}

fn release_ports(kernel: &KernelState, wanted: &[HostInterface]) -> Result<bool, NetworkError> {
    let mut is_changed = false;
    for (link, made) in kernel.links.iter().filter_map(|it| Some((it, Provenance::of(it)?))) {
        for port in made.link.ports().iter().filter_map(|it| kernel.link(it.as_str())) {
            let name = &port.ifname;
            let stays = is_kept(link, wanted)
                && HostInterface::master_of(wanted, name)
                    .is_some_and(|it| it.name.as_str() == link.ifname);
            if port.master.as_ref() == Some(&link.ifname) && !stays {
                // A bond takes a port down when it releases it.
                ip(&format!("link set dev {name} nomaster"))?;
                if !port.is_managed() && has_ipv6("default") {
                    ipv6_sysctl(name, "disable_ipv6", "0")?;
                }
                ip(&format!("link set dev {name} up"))?;
                is_changed = true;
            }
        }
    }
    Ok(is_changed)
}

fn remove_stale(kernel: &KernelState, wanted: &[HostInterface]) -> Result<bool, NetworkError> {
    let mut managed = Vec::from_iter(kernel.links.iter().filter(|it| it.is_managed()));
    // Deleting a bond also deletes its VLANs.
    managed.sort_by_key(|it| Reverse(Provenance::of(it).map(|made| made.link.layer())));
    let mut is_changed = false;
    for link in managed {
        let (name, stays) = (link.ifname.as_str(), is_kept(link, wanted));
        if let Some(Provenance { link: made, origin: Some(origin) }) = Provenance::of(link)
            && !(stays && top_of(wanted, &origin) == Some(name))
        {
            if kernel.link(&origin).is_some() {
                move_addresses(kernel, link, &origin)?;
            }
            Provenance { link: made, origin: None }.store(name)?;
            is_changed = true;
        }
        if !stays {
            ip(&format!("link delete dev {name}"))?;
            is_changed = true;
        }
    }
    Ok(is_changed)
}

fn create(kernel: &KernelState, wanted: &HostInterface) -> Result<bool, NetworkError> {
    let name = wanted.name.as_str();
    if checks::managed_link(kernel, name)?.is_some() {
        return Ok(false);
    }
    let options = match &wanted.link {
        InterfaceLink::Bond { ports, mode } => {
            // The neighbours know the host's address by the MAC address of its NIC.
            let origins =
                Vec::from_iter(kernel.links.iter().filter_map(|it| Provenance::of(it)?.origin));
            let ports = ports.iter().filter_map(|it| kernel.link(it.as_str()));
            let first =
                ports.min_by_key(|it| !has_host_address(it) && !origins.contains(&it.ifname));
            let mac = first.map(|it| format!("address {}", it.address)).unwrap_or_default();
            let mode = match mode {
                BondMode::ActiveBackup => "active-backup",
                BondMode::Lacp => "802.3ad lacp_rate fast xmit_hash_policy layer3+4",
            };
            format!("{mac} type bond miimon 100 mode {mode}")
        }
        InterfaceLink::Vlan { parent, vlan } => format!("link {parent} type vlan id {vlan}"),
        InterfaceLink::Bridge { .. } => "type bridge mcast_snooping 0".to_owned(),
    };
    ip(&format!("link add name {name} group {OWNER_ID} {options}"))?;
    Ok(true)
}

/// Sets the alias, MTU, state and own addresses of an interface.
fn configure(kernel: &KernelState, wanted: &HostInterface) -> Result<bool, NetworkError> {
    let name = wanted.name.as_str();
    let Some(link) = checks::managed_link(kernel, name)? else { return Ok(false) };
    let stored = Provenance::of(link);
    let made =
        Provenance { link: wanted.link.clone(), origin: stored.clone().and_then(|it| it.origin) };
    let is_new = stored.as_ref() != Some(&made);
    if is_new {
        made.store(name)?;
    }
    if made.origin.is_none() {
        // The host takes no address from a network that is only meant for guests or transfers.
        let has_ipv6 = wanted.addresses.iter().any(|it| it.ip().is_ipv6());
        ipv6_sysctl(name, "accept_ra", "0")?;
        ipv6_sysctl(name, "disable_ipv6", if has_ipv6 { "0" } else { "1" })?;
    }
    let mut commands = Vec::new();
    let mtu = match &wanted.link {
        InterfaceLink::Bond { .. } => wanted.mtu.map_or(ETHERNET_MTU, u32::from),
        InterfaceLink::Vlan { parent, .. } => {
            let parent = kernel.host_link(parent.as_str())?;
            commands
                .extend((!parent.is_up()).then(|| format!("link set dev {} up", parent.ifname)));
            wanted.mtu.map_or(parent.mtu, u32::from)
        }
        // By itself, it would keep the lowest MTU of the guests and networks on it.
        InterfaceLink::Bridge { port } => {
            port.as_ref().and_then(|it| kernel.link(it.as_str())).unwrap_or(link).mtu
        }
    };
    commands.extend((link.mtu != mtu).then(|| format!("link set dev {name} mtu {mtu}")));
    commands.extend((!link.is_up()).then(|| format!("link set dev {name} up")));
    let own = own_addresses(link);
    for address in own.iter().rev().filter(|it| !wanted.addresses.contains(it)) {
        commands.push(format!("address delete {address} dev {name}"));
    }
    // Deleting the first IPv4 address of a subnet also deletes the others.
    if own.len() != wanted.addresses.len() || wanted.addresses.iter().any(|it| !own.contains(it)) {
        commands.extend(
            wanted.addresses.iter().map(|it| add_address(*it, name, &format!("metric {OWNER_ID}"))),
        );
    }
    commands.iter().try_for_each(|command| ip(command))?;
    Ok(is_new || !commands.is_empty())
}

/// Moves the addresses and routes of the NICs below `top` to it.
fn take_over(
    kernel: &KernelState,
    wanted: &[HostInterface],
    top: &HostInterface,
) -> Result<bool, NetworkError> {
    let name = top.name.as_str();
    let Some(link) = checks::managed_link(kernel, name)? else { return Ok(false) };
    let Some(nic) = checks::origin(kernel, wanted, name)? else { return Ok(false) };
    if !has_host_address(nic) {
        return Ok(false);
    }
    checks::check_port(kernel, nic)?;
    Provenance { link: top.link.clone(), origin: Some(nic.ifname.clone()) }.store(&link.ifname)?;
    for value in ["1", "2"] {
        if has_sysctl(&format!("net/ipv6/conf/{}/accept_ra", nic.ifname), value) {
            ipv6_sysctl(name, "accept_ra", value)?;
        }
    }
    move_addresses(kernel, nic, name)?;
    Ok(true)
}

fn attach_ports(
    kernel: &KernelState,
    wanted: &[HostInterface],
    master: &HostInterface,
) -> Result<bool, NetworkError> {
    let name = master.name.as_str();
    let Some(link) = checks::managed_link(kernel, name)? else { return Ok(false) };
    let attach = |port: &Interface| {
        let dev = &port.ifname;
        checks::check_port(kernel, port)?;
        if !port.is_managed() && port.addr_info.iter().any(is_inherited) {
            let top = top_of(wanted, dev).unwrap_or(name);
            return Err(NetworkError::Invalid(format!(
                "cannot move the addresses of {dev} to {top}"
            )));
        }
        // Otherwise the port keeps routes from router advertisements, on which no response arrives.
        ipv6_sysctl(dev, "disable_ipv6", "1")?;
        if port.master.as_deref() == Some(name) && port.is_up() {
            return Ok(false);
        }
        match master.link {
            InterfaceLink::Bond { .. } => ip(&format!("link set dev {dev} down"))?,
            // A bridge would otherwise change its MAC address as guests come and go.
            _ if link.address != port.address => {
                ip(&format!("link set dev {name} address {}", port.address))?;
            }
            _ => {}
        }
        ip(&format!("link set dev {dev} master {name}"))?;
        ip(&format!("link set dev {dev} up")).map(|()| true)
    };
    // A bond works without one of its NICs.
    let ports = master.link.ports().iter().filter_map(|it| kernel.link(it.as_str()));
    let results = Vec::from_iter(ports.map(attach));
    results.into_iter().try_fold(false, |is_changed, result| Ok(result? || is_changed))
}

/// Moves the static addresses and routes that the operating system has configured. The host has each
/// address throughout, so its connections survive.
fn move_addresses(kernel: &KernelState, from: &Interface, to: &str) -> Result<(), NetworkError> {
    if has_ipv6(&from.ifname) {
        ipv6_sysctl(to, "disable_ipv6", "0")?;
    }
    let moved = from.addr_info.iter().filter(|it| is_inherited(it));
    let moved = Vec::from_iter(moved.filter_map(|it| Some((to_address(it)?, it.details.metric))));
    for (address, metric) in &moved {
        ip(&add_address(
            *address,
            to,
            &metric.map(|it| format!("metric {it}")).unwrap_or_default(),
        ))?;
    }
    let mut routes =
        Vec::from_iter(kernel.routes.iter().filter(|it| it.dev == from.ifname && it.is_static()));
    // A router must be reachable before a route can lead through it.
    routes.sort_by_key(|it| it.gateway.is_some());
    routes.iter().try_for_each(|route| ip(&route.moved_to(to)))?;
    moved
        .iter()
        .rev()
        .try_for_each(|(it, _)| ip(&format!("address delete {it} dev {}", from.ifname)))
}

fn add_address(address: HostAddress, dev: &str, options: &str) -> String {
    let family_option = if address.ip().is_ipv4() { "broadcast +" } else { "nodad" };
    format!("address replace {address} dev {dev} {family_option} {options}")
}

fn has_ipv6(dev: &str) -> bool {
    has_sysctl(&format!("net/ipv6/conf/{dev}/disable_ipv6"), "0")
}

/// Whether `address` is from the host's spec. Its metric marks it.
fn is_own(address: &InterfaceAddress) -> bool {
    address.details.metric.is_some_and(|it| it.to_string() == OWNER_ID)
}

fn own_addresses(link: &Interface) -> Vec<HostAddress> {
    link.addr_info.iter().filter(|it| is_own(it)).filter_map(to_address).collect()
}

fn is_inherited(address: &InterfaceAddress) -> bool {
    address.details.scope == "global" && !address.details.dynamic && !is_own(address)
}

fn has_host_address(link: &Interface) -> bool {
    link.addr_info.iter().any(|it| it.details.scope == "global")
}

fn to_address(address: &InterfaceAddress) -> Option<HostAddress> {
    HostAddress::new(address.local, address.prefixlen)
}

/// Lists the interfaces apart from those of guests, containers and managed networks.
fn list(kernel: &KernelState) -> Vec<ObservedLink> {
    let observe = |link: &Interface| {
        let kind = link.linkinfo["info_kind"].as_str();
        let is_lasting =
            |it: &&InterfaceAddress| it.details.scope == "global" && !it.details.temporary;
        let addresses = link.addr_info.iter().filter(is_lasting).filter_map(to_address);
        let addresses = Vec::from_iter(addresses.take(INTERFACE_ADDRESSES_MAX));
        let is_listed = match kind {
            None => link.link_type == "ether",
            Some(kind) => matches!(kind, "bond" | "vlan" | "bridge"),
        };
        (is_listed || !addresses.is_empty()).then_some(ObservedLink {
            name: link.ifname.parse().ok()?,
            kind: kind.and_then(|it| it.parse().ok()),
            master: link.master.as_ref().and_then(|it| it.parse().ok()),
            mtu: link.mtu,
            has_carrier: link.has_carrier(),
            addresses,
        })
    };
    let mut links = Vec::from_iter(kernel.links.iter().filter(|it| !it.is_owned()));
    links.sort_by_key(|it| (!it.is_managed(), !has_host_address(it)));
    let mut links = Vec::from_iter(links.into_iter().filter_map(observe).take(OBSERVED_LINKS_MAX));
    links.sort_by(|a, b| a.name.cmp(&b.name));
    links
}
