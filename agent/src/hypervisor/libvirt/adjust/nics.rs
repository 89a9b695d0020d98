//! NIC hot-plug.

use std::thread;
use std::time::Instant;

use novacron_protocol::LocalName;
use novacron_protocol::network::mac::MacAddress;
use virt::domain::{Domain, DomainState};
use virt::sys;

use super::{DETACH_TIMEOUT, GUEST_POLL, attribute};
use crate::hypervisor::libvirt::connection::Connection;
use crate::hypervisor::libvirt::{CallError, CallResult, network};
use crate::hypervisor::{DomainNic, DomainSpec, NicLink, domain_xml};

/// Start of the alias that marks a NIC as hot-plugged by NovaCron.
const ALIAS_PREFIX: &str = "ua-nic-";

/// Detaches and attaches NICs to match `spec`. `bridge` is the host's default bridge. NICs that
/// were hot-plugged outside NovaCron stay.
pub(super) fn change(
    connection: &Connection,
    domain: &Domain,
    spec: &DomainSpec,
    bridge: Option<&LocalName>,
) -> CallResult<()> {
    let defined = domain.xml_desc(sys::VIR_DOMAIN_XML_INACTIVE)?;
    let mut xml = domain.xml_desc(0)?;
    let mut detached = Vec::new();
    for (mac, live) in interfaces(&xml) {
        let is_stale = match spec.nics.iter().find(|nic| nic.mac == mac) {
            Some(nic) => changes_managed_network(live, nic),
            None => live.contains(ALIAS_PREFIX) || has_nic(&defined, mac),
        };
        if is_stale {
            require_running(domain)?;
            domain.detach_device_flags(live, sys::VIR_DOMAIN_AFFECT_LIVE)?;
            detached.push(mac);
        }
    }
    let deadline = Instant::now() + DETACH_TIMEOUT;
    while let Some(mac) = detached.iter().find(|mac| has_nic(&xml, **mac)) {
        if Instant::now() > deadline {
            return Err(CallError::Refused(format!("the guest did not release NIC {mac}")));
        }
        thread::sleep(GUEST_POLL);
        xml = domain.xml_desc(0)?;
    }
    for nic in spec.nics.iter().filter(|nic| !has_nic(&xml, nic.mac)) {
        require_running(domain)?;
        let link = network::resolve_link(connection, &nic.link, bridge)?;
        let digits = nic.mac.to_string().replace(':', "");
        let end = format!("<alias name='{ALIAS_PREFIX}{digits}'/></interface>");
        let device = |pci_slot| {
            let nic = DomainNic { link: link.clone(), pci_slot, ..nic.clone() };
            domain_xml::interface(&nic, spec).replace("</interface>", &end)
        };
        // A guest with pending changes may still have another device at the NIC's PCI address.
        if domain.attach_device_flags(&device(nic.pci_slot), sys::VIR_DOMAIN_AFFECT_LIVE).is_err() {
            super::attach_anywhere(domain, &xml, &device(None), nic.pci_slot)?;
        }
    }
    Ok(())
}

/// A paused guest cannot respond to a hot-plug event.
fn require_running(domain: &Domain) -> CallResult<()> {
    match domain.state()?.0 == DomainState::Running.into() {
        true => Ok(()),
        false => Err(CallError::Refused("the guest is paused".to_owned())),
    }
}

/// Whether the NIC joins or leaves a managed network. That cannot wait for a restart, because its
/// old addresses are released and filtered at once.
fn changes_managed_network(live: &str, nic: &DomainNic) -> bool {
    let wanted = match &nic.link {
        NicLink::Managed { bridge, .. } => Some(bridge.as_str()),
        _ => None,
    };
    let [old, new] = [attribute(live, "source", "bridge"), wanted]
        .map(|bridge| bridge.filter(|name| name.starts_with("ncb")));
    old != new
}

fn has_nic(xml: &str, mac: MacAddress) -> bool {
    interfaces(xml).any(|(other, _)| other == mac)
}

/// Returns each `interface` element of domain XML formatted by libvirt, with its MAC address.
fn interfaces(xml: &str) -> impl Iterator<Item = (MacAddress, &str)> {
    const END: &str = "</interface>";
    xml.match_indices("<interface ").filter_map(|(at, _)| {
        let element = &xml[at..at + xml[at..].find(END)? + END.len()];
        Some((attribute(element, "mac", "address")?.parse().ok()?, element))
    })
}
