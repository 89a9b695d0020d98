//! Maps a migrating guest's NICs to the destination's networks.
//!
//! A bridge or network named in the VM's spec has the same name on every host. Other NICs use the
//! host's default network, which the destination reports to the source together with its storage
//! paths.

use novacron_protocol::vm::MacAddress;
use roxmltree::{Document, Node};

use crate::hypervisor::xml::{element, elements};
use crate::hypervisor::{DomainNic, NicLink, domain_xml};

/// Key under which a migration destination reports its default network to the source. The entry is
/// sent in the same key-value list as the destination's storage paths.
const DEFAULT: &str = "default-network";
/// Child elements of libvirt's `interface` element that describe the NIC's attachment to a host
/// network.
const OF_LINK: [&str; 3] = ["source", "target", "virtualport"];

/// Encodes this host's default network as a key-value pair for the migration source. Returns `None`
/// for user-mode networking, to which a migrating NIC cannot switch.
pub(crate) fn default_link_entry(link: &NicLink) -> Option<(String, String)> {
    let text = match link {
        NicLink::Bridge(name) => format!("bridge {name}"),
        NicLink::OpenVswitch(name) => format!("openvswitch {name}"),
        NicLink::Network(name) => format!("network {name}"),
        NicLink::HostDefault | NicLink::Managed { .. } | NicLink::User => return None,
    };
    Some((DEFAULT.to_owned(), text))
}

/// Selects the NICs that use the host's default network, which may be different on the migration
/// destination. Returns `(MAC address, destination's default network)` for each of them.
pub(crate) fn moves(nics: &[DomainNic], places: &[(String, String)]) -> Vec<(MacAddress, NicLink)> {
    let Some(link) = default_of(places) else { return Vec::new() };
    let on_default = nics.iter().filter(|nic| nic.link == NicLink::HostDefault);
    on_default.map(|nic| (nic.mac, link.clone())).collect()
}

fn default_of(places: &[(String, String)]) -> Option<NicLink> {
    let (_, text) = places.iter().find(|(name, _)| name == DEFAULT)?;
    let (kind, name) = text.split_once(' ')?;
    let link = match kind {
        "bridge" => NicLink::Bridge,
        "openvswitch" => NicLink::OpenVswitch,
        "network" => NicLink::Network,
        _ => return None,
    };
    name.parse().ok().map(link)
}

/// Rewrites the NICs in the domain `xml` to use the migration destination's networks. `moves` maps
/// each NIC's MAC address to its new network.
///
/// Only NICs that are attached to this host's default network, `from`, are rewritten. This excludes
/// a NIC that uses user-mode networking, or that stays on another network until a spec change takes
/// effect at the VM's next start.
pub(crate) fn replug(
    xml: &str,
    from: &str,
    moves: &[(MacAddress, NicLink)],
) -> Result<String, roxmltree::Error> {
    let document = Document::parse(xml)?;
    let is_default =
        |it: Node<'_, '_>| it.attribute("network").or(it.attribute("bridge")) == Some(from);
    let is_plugged =
        |it: &Node<'_, '_>| it.has_tag_name("interface") && it.children().any(is_default);
    let (mut out, mut done) = (String::with_capacity(xml.len()), 0);
    for nic in document.descendants().filter(is_plugged) {
        let mac = element(nic, "mac");
        let mac = mac.and_then(|mac| mac.attribute("address")?.parse::<MacAddress>().ok());
        let Some((_, link)) = moves.iter().find(|(moved, _)| Some(*moved) == mac) else { continue };
        let stays = |part: &Node<'_, '_>| !OF_LINK.contains(&part.tag_name().name());
        let parts = elements(nic).filter(stays);
        let rest: String = parts.map(|part| &xml[part.range()]).collect();
        out += &xml[done..nic.range().start];
        out += &domain_xml::nic_on(link, &rest);
        done = nic.range().end;
    }
    Ok(out + &xml[done..])
}

#[cfg(test)]
mod tests {
    use novacron_protocol::vm::NicModel;

    use super::*;

    #[test]
    fn default_nics_move_to_destination_default() {
        let mac = |number: u8| format!("52:54:00:00:00:0{number}");
        let nic = |number, link| DomainNic {
            mac: mac(number).parse().unwrap(),
            link,
            vlan: None,
            model: NicModel::Virtio,
            pci_slot: None,
        };
        let named = NicLink::Bridge("br0".parse().unwrap());
        let nics = [nic(1, NicLink::HostDefault), nic(2, named), nic(3, NicLink::HostDefault)];
        let xml = |kind: &str, number, link: &str| {
            let mac = mac(number);
            format!(
                "<interface type='{kind}'>{link}<mac address='{mac}'/><address bus='1'/></interface>"
            )
        };
        let on_br0 = |number| xml("bridge", number, "<source bridge='br0'/><virtualport/>");
        let not_yet = xml("bridge", 3, "<source bridge='br1'/>");
        let domain = |first: &str| format!("<domain>{first}{}{not_yet}</domain>", on_br0(2));

        let theirs = [default_link_entry(&NicLink::Network("default".parse().unwrap())).unwrap()];
        let there = replug(&domain(&on_br0(1)), "br0", &moves(&nics, &theirs)).unwrap();
        let there: String = there.lines().map(str::trim).collect();
        assert_eq!(there, domain(&xml("network", 1, "<source network='default'/>")));
        assert_eq!(moves(&nics, &[]), [], "the destination reports no default");
    }
}
