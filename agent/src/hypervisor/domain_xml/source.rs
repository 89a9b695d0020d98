//! Writes and reads the `source` element of a disk, which names a file or an RBD image.

use std::path::Path;
use std::sync::Arc;

use roxmltree::{Document, Node};

use crate::backend::rbd::pool::RbdPool;
use crate::disk::DiskLocation;
use crate::hypervisor::xml::{XmlWriter, element};

/// Returns the `type` attribute of the `disk` element.
pub(crate) const fn disk_type(location: &DiskLocation) -> &'static str {
    match location {
        DiskLocation::File(_) => "file",
        DiskLocation::Rbd(_) => "network",
    }
}

/// Writes the element. `is_shared` keeps libvirt from changing the owner of a file.
pub(in crate::hypervisor) fn render(xml: &mut XmlWriter, location: &DiskLocation, is_shared: bool) {
    let DiskLocation::Rbd(image) = location else {
        let file = location.to_string();
        if !is_shared {
            return xml.empty("source", &[("file", &file)]);
        }
        xml.open("source", &[("file", &file)]);
        xml.empty("seclabel", &[("model", "dac"), ("relabel", "no")]);
        return xml.close("source");
    };
    xml.open("source", &[("protocol", "rbd"), ("name", &image.to_string())]);
    for monitor in &image.pool.monitors {
        let split = monitor.rsplit_once(':').filter(|_| !monitor.ends_with(']'));
        let host = split.map_or(monitor.as_str(), |(host, _)| host);
        let mut attributes = vec![("name", host.trim_matches(['[', ']']))];
        attributes.extend(split.map(|(_, port)| ("port", port)));
        xml.empty("host", &attributes);
    }
    xml.open("auth", &[("username", &image.pool.user)]);
    xml.empty("secret", &[("type", "ceph"), ("uuid", &image.pool.id.to_string())]);
    xml.close("auth");
    xml.close("source");
}

/// Returns the source of a `disk` or `mirror` element. An RBD image lacks its monitors, so it can
/// be compared and operated on, but not rendered.
pub(crate) fn of_node(disk: Node<'_, '_>) -> Option<DiskLocation> {
    let source = element(disk, "source")?;
    if source.attribute("protocol") != Some("rbd") {
        return source.attribute("file").map(|file| DiskLocation::File(file.into()));
    }
    let (pool, image) = source.attribute("name")?.split_once('/')?;
    let auth = element(source, "auth").or_else(|| element(disk, "auth"))?;
    let pool = Arc::new(RbdPool {
        id: element(auth, "secret")?.attribute("uuid")?.parse().ok()?,
        monitors: Vec::new(),
        name: pool.to_owned(),
        user: auth.attribute("username")?.to_owned(),
    });
    Some(DiskLocation::Rbd(pool.image(image)))
}

/// Returns the file of a `disk` element, if it was rendered as shared.
pub(crate) fn shared_file<'a>(disk: Node<'a, '_>) -> Option<&'a Path> {
    let source = element(disk, "source").filter(|_| disk.has_tag_name("disk"))?;
    let label = element(source, "seclabel")?;
    let is_shared = label.attribute("model")? == "dac" && label.attribute("relabel")? == "no";
    source.attribute("file").filter(|_| is_shared).map(Path::new)
}

/// Like [`of_node`], for the text of one element.
pub(crate) fn of_disk(xml: &str) -> Option<DiskLocation> {
    of_node(Document::parse(xml).ok()?.root_element())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hypervisor::DomainDisk;
    use crate::hypervisor::domain_xml::{self, DomainType};
    use crate::hypervisor::testing::domain_spec;

    #[test]
    fn rbd_source_is_valid_and_read_back_from_libvirt() {
        let pool = Arc::new(RbdPool {
            id: "0191e7a0-0000-7000-8000-000000000009".parse().unwrap(),
            monitors: ["a.example", "[fd00::1]", "[fd00::2]:3300"].map(str::to_owned).into(),
            name: "vms".to_owned(),
            user: "novacron".to_owned(),
        });
        let (location, mut spec) = (DiskLocation::Rbd(pool.image("disk")), domain_spec(77));
        spec.disks = vec![DomainDisk::writable(location.clone())];
        let libvirt = virt::connect::Connect::open(Some("test:///default")).unwrap();
        let xml = domain_xml::render(&spec, DomainType::Test);
        let domain =
            libvirt.define_domain_xml_flags(&xml, virt::sys::VIR_DOMAIN_DEFINE_VALIDATE).unwrap();
        let xml = domain.xml_desc(0).unwrap();
        domain.undefine().unwrap();
        for part in ["type='raw'", "name='fd00::1'/>", "name='fd00::2' port='3300'/>"] {
            assert!(xml.contains(part), "{part} is not in {xml}");
        }
        assert_eq!(Document::parse(&xml).unwrap().descendants().find_map(of_node), Some(location));
    }
}
