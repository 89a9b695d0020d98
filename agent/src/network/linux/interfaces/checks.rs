//! Checks that bonds, VLANs and bridges fit the host.

use novacron_protocol::network::interface::{HostInterface, InterfaceLink};

use super::{ETHERNET_MTU, Provenance, has_host_address, is_kept, is_own, top_of};
use crate::network::command::NetworkError;
use crate::network::linux::iproute::{Interface, KernelState, Route};

/// Checks that the host can change to `wanted` without harm to what else uses its interfaces.
pub(in crate::network::linux) fn check(
    kernel: &KernelState,
    wanted: &[HostInterface],
) -> Result<(), NetworkError> {
    for link in kernel.links.iter().filter(|it| it.is_managed()) {
        check_removable(kernel, wanted, link)?;
    }
    for interface in wanted {
        managed_link(kernel, interface.name.as_str())?;
        origin(kernel, wanted, interface.name.as_str())?;
        for name in
            interface.link.lower().iter().filter(|it| wanted.iter().all(|own| own.name != **it))
        {
            let lower = kernel.host_link(name.as_str())?;
            if lower.is_managed() {
                return invalid(format!("cannot delete {name}: {} is on it", interface.name));
            }
            if !interface.link.ports().is_empty() {
                check_port(kernel, lower)?;
            }
            if matches!(interface.link, InterfaceLink::Bond { .. }) {
                check_bond_port(kernel, interface, lower)?;
            }
        }
        for address in &interface.addresses {
            let has_it = |link: &&Interface| {
                link.addr_info.iter().any(|it| it.local == address.ip() && !is_own(it))
            };
            if let Some(link) = kernel.links.iter().find(has_it) {
                return invalid(format!(
                    "the host has the address {address} on {} already",
                    link.ifname
                ));
            }
        }
    }
    Ok(())
}

/// Checks that nothing is lost if the managed `link` is deleted, made anew or given other ports.
fn check_removable(
    kernel: &KernelState,
    wanted: &[HostInterface],
    link: &Interface,
) -> Result<(), NetworkError> {
    let (name, stays) = (&link.ifname, is_kept(link, wanted));
    let Some(Provenance { link: made, origin }) = Provenance::of(link) else { return Ok(()) };
    if let Some(origin) = origin.filter(|it| kernel.link(it).is_none())
        && !(stays && top_of(wanted, &origin) == Some(name))
    {
        return invalid(format!(
            "{name} has the addresses of {origin}, which is missing; configure them on another of its NICs, and reboot"
        ));
    }
    // A VLAN goes with the bond below it.
    let loses_parent = matches!(made, InterfaceLink::Vlan { .. })
        && made
            .lower()
            .iter()
            .filter_map(|it| kernel.link(it.as_str()))
            .any(|it| it.is_managed() && !is_kept(it, wanted));
    if stays && !loses_parent {
        return Ok(());
    }
    // Managed networks attach themselves again to a successor.
    let has_successor =
        wanted.iter().any(|it| it.name.as_str() == name && it.link.layer() == made.layer());
    let is_user = |it: &&Interface| {
        let is_attached = it.master.as_ref() == Some(name)
            || it.link.as_ref() == Some(name)
            || link.master.as_ref() == Some(&it.ifname);
        let is_restored = it.is_managed() || (it.is_owned() && has_successor);
        is_attached && !is_restored && made.ports().iter().all(|port| port.as_str() != it.ifname)
    };
    match kernel.links.iter().find(is_user) {
        Some(user) => invalid(format!(
            "cannot delete or replace {name}: a VM or network uses it through {}",
            user.ifname
        )),
        None => Ok(()),
    }
}

/// Looks up the managed interface `name`. Fails if another one has the name.
pub(super) fn managed_link<'a>(
    kernel: &'a KernelState,
    name: &str,
) -> Result<Option<&'a Interface>, NetworkError> {
    match kernel.link(name) {
        Some(link) if !link.is_managed() => {
            invalid(format!("interface {name} exists and does not belong to NovaCron"))
        }
        link => Ok(link),
    }
}

/// Returns the NIC below `top` to which the operating system has given addresses.
pub(super) fn origin<'a>(
    kernel: &'a KernelState,
    wanted: &[HostInterface],
    top: &str,
) -> Result<Option<&'a Interface>, NetworkError> {
    let taken = Vec::from_iter(kernel.links.iter().filter_map(|it| Provenance::of(it)?.origin));
    let is_origin = |it: &&Interface| {
        !it.is_managed()
            && top_of(wanted, &it.ifname) == Some(top)
            && (has_host_address(it) || taken.contains(&it.ifname))
    };
    match Vec::from_iter(kernel.links.iter().filter(is_origin))[..] {
        [] => Ok(None),
        [nic] => Ok(Some(nic)),
        [a, b, ..] => invalid(format!(
            "both {} and {} have addresses; only one port of {top} may",
            a.ifname, b.ifname
        )),
    }
}

/// Checks that a bond or bridge may take `port`.
pub(super) fn check_port(kernel: &KernelState, port: &Interface) -> Result<(), NetworkError> {
    let name = &port.ifname;
    if let Some(master) =
        port.master.as_ref().filter(|it| kernel.link(it).is_none_or(|it| !it.is_managed()))
    {
        return invalid(format!("{name} is a port of the host's own {master}"));
    }
    if port.link_type != "ether" || port.is_kind("bridge") {
        return invalid(format!("{name} is not an Ethernet NIC"));
    }
    // The DHCP client would keep running on the port, where it receives nothing.
    if port.addr_info.iter().any(|it| it.details.dynamic && it.local.is_ipv4()) {
        return invalid(format!("{name} has its address from DHCP; give it a static one first"));
    }
    if kernel.routes.iter().flat_map(|it| &it.nexthops).any(|it| it.dev == *name) {
        return invalid(format!("{name} is part of a multipath route"));
    }
    let routes = kernel.routes.iter().filter(|it| it.dev == *name && it.is_static());
    if let Some(option) = routes.filter_map(Route::immovable_option).next() {
        return invalid(format!(
            "{name} has a route with the option `{option}`, which cannot be moved"
        ));
    }
    Ok(())
}

fn check_bond_port(
    kernel: &KernelState,
    bond: &HostInterface,
    port: &Interface,
) -> Result<(), NetworkError> {
    let name = &port.ifname;
    if let Some(upper) = kernel
        .links
        .iter()
        .find(|it| it.link.as_ref() == Some(name) && !it.is_managed() && !it.is_kind("veth"))
    {
        return invalid(format!(
            "{name} carries the interface {}, which would not fail over",
            upper.ifname
        ));
    }
    if port.master.is_none() && bond.mtu.is_none() && port.mtu != ETHERNET_MTU {
        return invalid(format!("{name} has the MTU {}; set the MTU of {}", port.mtu, bond.name));
    }
    Ok(())
}

/// Describes the first NIC below `wanted` that is missing or has no link.
pub(super) fn fault(kernel: &KernelState, wanted: &[HostInterface]) -> Option<String> {
    let mut pairs =
        wanted.iter().flat_map(|it| it.link.lower().iter().map(move |lower| (&it.name, lower)));
    pairs.find_map(|(upper, name)| match kernel.link(name.as_str()) {
        None => Some(format!("{name} of {upper} is missing")),
        Some(link) => (!link.is_managed() && !link.has_carrier())
            .then(|| format!("{name} of {upper} has no link")),
    })
}

fn invalid<T>(message: String) -> Result<T, NetworkError> {
    Err(NetworkError::Invalid(message))
}
