//! Maps a migrating guest's NICs to the destination's networks.
//!
//! A bridge or network named in the VM's spec has the same name on every host. Other NICs use the
//! host's default network, which the destination reports to the source together with its storage
//! paths. A destination in another cluster reports the network of every NIC.

use novacron_protocol::network::mac::MacAddress;
use roxmltree::{Document, Node};

use crate::hypervisor::xml::{element, elements};
use crate::hypervisor::{DomainNic, NicLink, domain_xml};

/// Key under which a migration destination reports its default network to the source. The entry is
/// sent in the same key-value list as the destination's storage paths.
const DEFAULT: &str = "default-network";
/// Child elements of libvirt's `interface` element that describe the NIC's attachment to a host
/// network.
const OF_LINK: [&str; 3] = ["source", "target", "virtualport"];

/// Start of the key under which a destination reports the network of one NIC.
const NIC: &str = "nic/";

/// The networks of a guest's NICs on the migration destination, by MAC address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NicMoves {
    /// The listed NICs move from this host's default network to the destination's.
    Default(Vec<(MacAddress, NicLink)>),
    /// Every NIC moves, because the destination is in another cluster. A bridge with the same name
    /// may belong to another network there, so a NIC that is not listed is an error.
    All(Vec<(MacAddress, NicLink)>),
}

impl Default for NicMoves {
    fn default() -> Self {
        Self::Default(Vec::new())
    }
}

/// Error rewriting the NICs of a domain or snapshot.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReplugError {
    #[error(transparent)]
    Xml(#[from] roxmltree::Error),
    #[error(
        "the guest or one of its snapshots has a NIC that is not in the VM's spec; restart the VM \
         or delete the snapshot"
    )]
    UnknownNic,
    #[error(
        "the guest or one of its snapshots uses user-mode networking, and the destination does not; \
         give the NIC a network and restart the VM, or delete the snapshot"
    )]
    UserModeNic,
}

/// Encodes this host's default network as a key-value pair for the migration source. Returns `None`
/// for user-mode networking, to which a migrating NIC cannot switch.
pub(crate) fn default_link_entry(link: &NicLink) -> Option<(String, String)> {
    let is_named = !matches!(link, NicLink::HostDefault | NicLink::Managed { .. } | NicLink::User);
    is_named.then(|| (DEFAULT.to_owned(), encode(link)))
}

/// Encodes the network of one NIC as a key-value pair for a migration source in another cluster.
pub(crate) fn nic_entry(mac: MacAddress, link: &NicLink) -> (String, String) {
    (format!("{NIC}{mac}"), encode(link))
}

/// Decodes the results of [`nic_entry`] among the key-value pairs from a migration destination.
pub(crate) fn all_of(places: &[(String, String)]) -> Vec<(MacAddress, NicLink)> {
    let entry = |(key, text): &(String, String)| {
        Some((key.strip_prefix(NIC)?.parse().ok()?, decode(text)?))
    };
    places.iter().filter_map(entry).collect()
}

fn encode(link: &NicLink) -> String {
    match link {
        NicLink::Bridge(name) => format!("bridge {name}"),
        NicLink::OpenVswitch(name) => format!("openvswitch {name}"),
        NicLink::Network(name) => format!("network {name}"),
        NicLink::Managed { bridge, tap, mtu } => format!("managed {bridge} {tap} {mtu}"),
        NicLink::HostDefault | NicLink::User => "user".to_owned(),
    }
}

fn decode(text: &str) -> Option<NicLink> {
    Some(match Vec::from_iter(text.split(' '))[..] {
        ["bridge", name] => NicLink::Bridge(name.parse().ok()?),
        ["openvswitch", name] => NicLink::OpenVswitch(name.parse().ok()?),
        ["network", name] => NicLink::Network(name.parse().ok()?),
        ["managed", bridge, tap, mtu] => {
            NicLink::Managed { bridge: bridge.into(), tap: tap.into(), mtu: mtu.parse().ok()? }
        }
        ["user"] => NicLink::User,
        _ => return None,
    })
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
    decode(text)
}

/// Rewrites the NICs in the domain `xml` to use the migration destination's networks.
///
/// [`NicMoves::Default`] rewrites only NICs that are attached to this host's default network,
/// `from`. This excludes a NIC that uses user-mode networking, or that stays on another network
/// until a spec change takes effect at the VM's next start.
pub(crate) fn replug(xml: &str, from: &str, moves: &NicMoves) -> Result<String, ReplugError> {
    let (NicMoves::Default(links) | NicMoves::All(links)) = moves;
    let moves_all = matches!(moves, NicMoves::All(_));
    let document = Document::parse(xml)?;
    let is_default =
        |it: Node<'_, '_>| it.attribute("network").or(it.attribute("bridge")) == Some(from);
    let is_plugged = |it: &Node<'_, '_>| {
        it.has_tag_name("interface") && (moves_all || it.children().any(is_default))
    };
    let (mut out, mut done) = (String::with_capacity(xml.len()), 0);
    for nic in document.descendants().filter(is_plugged) {
        let mac = element(nic, "mac");
        let mac = mac.and_then(|mac| mac.attribute("address")?.parse::<MacAddress>().ok());
        let link = match links.iter().find(|(moved, _)| Some(*moved) == mac) {
            Some((_, link)) => link,
            None if moves_all => return Err(ReplugError::UnknownNic),
            None => continue,
        };
        // QEMU migrates the state of user-mode networking, and no other backend can load it.
        if nic.attribute("type") == Some("user") && *link != NicLink::User {
            return Err(ReplugError::UserModeNic);
        }
        // The `mtu` element stays, because the guest sees it and libvirt refuses to change it.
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
        let on_default = NicMoves::Default(moves(&nics, &theirs));
        let there = replug(&domain(&on_br0(1)), "br0", &on_default).unwrap();
        let there: String = there.lines().map(str::trim).collect();
        assert_eq!(there, domain(&xml("network", 1, "<source network='default'/>")));
        assert_eq!(moves(&nics, &[]), [], "the destination reports no default");
    }

    #[test]
    fn every_nic_moves_to_another_cluster_and_keeps_its_mtu() {
        let mac = "52:54:00:00:00:01";
        let nic = |bridge| {
            format!(
                "<interface type='bridge'><source bridge='{bridge}'/><target dev='nct1'/>\
                 <mac address='{mac}'/><mtu size='1450'/></interface>"
            )
        };
        let link = NicLink::Managed { bridge: "ncb7".into(), tap: "nct1".into(), mtu: 1500 };
        let theirs = NicMoves::All(all_of(&[nic_entry(mac.parse().unwrap(), &link)]));
        let there = replug(&nic("ncb1"), "br0", &theirs).unwrap();
        assert_eq!(there.lines().map(str::trim).collect::<String>(), nic("ncb7"));
        let unlisted = replug(&nic("ncb1"), "br0", &NicMoves::All(Vec::new()));
        assert_eq!(unlisted, Err(ReplugError::UnknownNic));
        let user = format!("<interface type='user'><mac address='{mac}'/></interface>");
        assert_eq!(replug(&user, "br0", &theirs), Err(ReplugError::UserModeNic));
    }
}
