//! What a guest's network cards are plugged into on the host that it comes to.
//!
//! A bridge or network that its spec names is the same on every host. A card that names none is on the default of its
//! host, which that tells among its [places](super::places).

use novacron_protocol::vm::MacAddress;
use roxmltree::{Document, Node};

use crate::hypervisor::xml::{element, elements};
use crate::hypervisor::{CardLink, DomainCard, domain_xml};

/// The name of that place.
const DEFAULT: &str = "default-network";
/// Elements of an `interface` that say what it is plugged into.
const OF_LINK: [&str; 3] = ["source", "target", "virtualport"];

/// The place that tells of a host whose default is `link`. None for QEMU's own network, which no card can change to.
pub(super) fn place(link: &CardLink) -> Option<(String, String)> {
    let text = match link {
        CardLink::Bridge(name) => format!("bridge {name}"),
        CardLink::OpenVswitch(name) => format!("openvswitch {name}"),
        CardLink::Network(name) => format!("network {name}"),
        CardLink::HostDefault | CardLink::User => return None,
    };
    Some((DEFAULT.to_owned(), text))
}

/// Those of `cards` that are on their host's default, with that of a host which has told of `places`.
pub(super) fn moves(
    cards: &[DomainCard],
    places: &[(String, String)],
) -> Vec<(MacAddress, CardLink)> {
    let Some(link) = default_of(places) else { return Vec::new() };
    let on_default = cards.iter().filter(|card| card.link == CardLink::HostDefault);
    on_default.map(|card| (card.mac, link.clone())).collect()
}

fn default_of(places: &[(String, String)]) -> Option<CardLink> {
    let (_, text) = places.iter().find(|(name, _)| name == DEFAULT)?;
    let (kind, name) = text.split_once(' ')?;
    let link = match kind {
        "bridge" => CardLink::Bridge,
        "openvswitch" => CardLink::OpenVswitch,
        "network" => CardLink::Network,
        _ => return None,
    };
    name.parse().ok().map(link)
}

/// A domain's `xml` with the cards of `moves` on their links, as far as they are on the bridge or network `from`, this
/// host's default. Any other waits for the next start to be what the spec says, or is on QEMU's own network, which every
/// host has.
pub(crate) fn replug(
    xml: &str,
    from: &str,
    moves: &[(MacAddress, CardLink)],
) -> Result<String, roxmltree::Error> {
    let document = Document::parse(xml)?;
    let is_default =
        |it: Node<'_, '_>| it.attribute("network").or(it.attribute("bridge")) == Some(from);
    let is_plugged =
        |it: &Node<'_, '_>| it.has_tag_name("interface") && it.children().any(is_default);
    let (mut out, mut done) = (String::with_capacity(xml.len()), 0);
    for card in document.descendants().filter(is_plugged) {
        let mac = element(card, "mac");
        let mac = mac.and_then(|mac| mac.attribute("address")?.parse::<MacAddress>().ok());
        let Some((_, link)) = moves.iter().find(|(moved, _)| Some(*moved) == mac) else { continue };
        let stays = |part: &Node<'_, '_>| !OF_LINK.contains(&part.tag_name().name());
        let parts = elements(card).filter(stays);
        let rest: String = parts.map(|part| &xml[part.range()]).collect();
        out += &xml[done..card.range().start];
        out += &domain_xml::card_on(link, &rest);
        done = card.range().end;
    }
    Ok(out + &xml[done..])
}

#[cfg(test)]
mod tests {
    use novacron_protocol::vm::CardModel;

    use super::*;

    #[test]
    fn cards_on_the_default_go_to_that_of_the_other_host_and_keep_all_else() {
        let mac = |number: u8| format!("52:54:00:00:00:0{number}");
        let card = |number, link| DomainCard {
            mac: mac(number).parse().unwrap(),
            link,
            vlan: None,
            model: CardModel::Virtio,
        };
        let named = CardLink::Bridge("br0".parse().unwrap());
        let cards =
            [card(1, CardLink::HostDefault), card(2, named), card(3, CardLink::HostDefault)];
        let xml = |kind: &str, number, link: &str| {
            let mac = mac(number);
            format!(
                "<interface type='{kind}'>{link}<mac address='{mac}'/><address bus='1'/></interface>"
            )
        };
        let on_br0 = |number| xml("bridge", number, "<source bridge='br0'/><virtualport/>");
        let not_yet = xml("bridge", 3, "<source bridge='br1'/>");
        let domain = |first: &str| format!("<domain>{first}{}{not_yet}</domain>", on_br0(2));

        let theirs = [place(&CardLink::Network("default".parse().unwrap())).unwrap()];
        let there = replug(&domain(&on_br0(1)), "br0", &moves(&cards, &theirs)).unwrap();
        let there: String = there.lines().map(str::trim).collect();
        assert_eq!(there, domain(&xml("network", 1, "<source network='default'/>")));
        assert_eq!(moves(&cards, &[]), [], "an older agent tells of none");
    }
}
