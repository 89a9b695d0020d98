//! Digests of a domain definition, used to detect which parts were changed outside NovaCron.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};
use novacron_protocol::Digest;
use roxmltree::{Document, Node};

use super::usb::UsbAddress;
use super::xml::{element, elements};

/// Hashes of a domain's XML: one per element type (`memory`, `disk`, `interface`), and one per
/// hot-pluggable device type of the running guest (`live disk`).
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct DefinitionDigest(BTreeMap<String, Digest>);

/// Element that holds the agent's own annotations; ignored when comparing definitions.
const METADATA: &str = "metadata";
const DEVICES: &str = "devices";
const LIVE: &str = "live ";
/// Hot-pluggable device types, as `(device element, child element, attribute)`. The attribute
/// identifies a device, such as a NIC by its MAC address. Only the number of devices and their
/// identifiers are compared, because libvirt changes other details at run time.
const PLUGGED: [(&str, &str, &str); 3] =
    [("disk", "target", "dev"), ("hostdev", "alias", "name"), ("interface", "mac", "address")];

impl DefinitionDigest {
    /// Hashes each part of the domain XML. Hashing the raw text is sufficient because libvirt
    /// formats unchanged parts identically.
    ///
    /// # Errors
    /// If `xml` is malformed.
    pub fn of(xml: &str) -> Result<Self, roxmltree::Error> {
        let document = Document::parse(xml)?;
        let is_device = |part: &Node<'_, '_>| part.tag_name().name() == DEVICES;
        let parts = document.root_element().children();
        let devices = parts.clone().filter(is_device).flat_map(|devices| devices.children());
        let mut texts: BTreeMap<&str, String> = BTreeMap::new();
        for part in parts.filter(|part| !is_device(part)).chain(devices).filter(Node::is_element) {
            texts.entry(part.tag_name().name()).or_default().push_str(&xml[part.range()]);
        }
        texts.remove(METADATA);
        let digests =
            texts.into_iter().map(|(tag, text)| (tag.to_owned(), Digest::of(text.as_bytes())));
        Ok(Self(digests.collect()))
    }

    /// Adds hashes of the guest's vCPU count and hot-pluggable devices, so that hot-plug changes
    /// made outside NovaCron can be detected.
    ///
    /// `xml` is the live domain XML of a running guest, or the persistent XML of a guest that is
    /// about to start.
    ///
    /// # Errors
    /// If `xml` is malformed.
    pub fn with_guest(mut self, xml: &str) -> Result<Self, roxmltree::Error> {
        let document = Document::parse(xml)?;
        let domain = document.root_element();
        let cpus =
            element(domain, "vcpu").and_then(|cpus| cpus.attribute("current").or(cpus.text()));
        self.0.insert(format!("{LIVE}vcpu"), Digest::of(cpus.unwrap_or_default().as_bytes()));
        for (tag, part, attribute) in PLUGGED {
            let devices = element(domain, DEVICES).into_iter().flat_map(elements);
            let name = |device| element(device, part).and_then(|it| it.attribute(attribute));
            let mut names: Vec<&str> = devices
                // The agent's USB devices come and go with their cables.
                .filter(|it| it.has_tag_name(tag) && UsbAddress::of(*it).is_none())
                .map(|it| name(it).unwrap_or(tag))
                .collect();
            names.sort_unstable();
            self.0.insert(format!("{LIVE}{tag}"), Digest::of(names.join(" ").as_bytes()));
        }
        Ok(self)
    }

    /// Returns the names of the domain XML elements that differ between `before` and `self`. The
    /// running guest's devices are compared only if [`Self::with_guest`] was called on both values.
    pub fn changes_since<'a>(&'a self, before: &'a Self) -> Vec<&'a str> {
        let tags = self.0.keys().chain(before.0.keys().filter(|tag| !self.0.contains_key(*tag)));
        let has_changed = |tag: &&String| match (self.0.get(*tag), before.0.get(*tag)) {
            (Some(now), Some(before)) => now != before,
            _ => !tag.starts_with(LIVE),
        };
        tags.filter(has_changed).map(String::as_str).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn definition(memory: u32, devices: &str) -> DefinitionDigest {
        let xml = format!(
            "<domain type='kvm'>\n  <metadata>{memory}{devices}</metadata>\n  <memory unit='KiB'>{memory}</memory>\n  \
             <devices>\n    <disk><source file='/a'/></disk>\n    {devices}\n  </devices>\n</domain>"
        );
        DefinitionDigest::of(&xml).unwrap()
    }

    #[test]
    fn parts_that_were_changed_added_or_taken_out_are_named() {
        let before = definition(1, "<interface/>");
        assert_eq!(before.changes_since(&definition(1, "\n\n<interface/>")), Vec::<&str>::new());
        assert_eq!(definition(2, "<interface/>").changes_since(&before), ["memory"]);
        let other = definition(1, "<disk><source file='/b'/></disk><hostdev/>");
        assert_eq!(other.changes_since(&before), ["disk", "hostdev", "interface"]);
        assert!(DefinitionDigest::of("<domain").is_err());
    }

    #[test]
    fn live_digest_covers_hotplug_but_not_runtime_details() {
        let bare = definition(1, "");
        let guest = |cpus: &str, devices: &str| {
            let xml = format!("<domain>{cpus}<devices>{devices}</devices></domain>");
            bare.clone().with_guest(&xml).unwrap()
        };
        let (two, disk) = ("<vcpu>2</vcpu>", "<disk><target dev='vda'/></disk>");
        let before = guest(two, disk);
        let started = guest(two, "<disk><alias name='a'/><target dev='vda'/></disk><console/>");
        assert_eq!(started.changes_since(&before), Vec::<&str>::new());
        let usb = UsbAddress { bus: 1, device: 2 }.to_xml();
        assert_eq!(guest(two, &format!("{disk}{usb}")), before);
        let other = guest("<vcpu current='1'>2</vcpu>", "<hostdev/>");
        assert_eq!(other.changes_since(&before), ["live disk", "live hostdev", "live vcpu"]);
        assert_eq!(bare.changes_since(&before), Vec::<&str>::new(), "the domain is off");
        assert_eq!(before.changes_since(&bare), Vec::<&str>::new(), "no live digest was recorded");
    }
}
