//! Writes and reads the `source` element of a disk, which names a file or a native disk.

use std::path::Path;

use roxmltree::{Document, Node};

use crate::backend;
use crate::disk::DiskLocation;
use crate::disk::native::{NativeDisk, NativeSource, NetworkSource};
use crate::disk::passphrase::PassphraseId;
use crate::hypervisor::DomainDisk;
use crate::hypervisor::xml::{XmlWriter, element};

/// Returns the `type` attribute of the `disk` element.
pub(crate) fn disk_type(location: &DiskLocation) -> &'static str {
    match location.native().map(NativeDisk::source) {
        None | Some(NativeSource::File(_)) => "file",
        Some(NativeSource::Device(_)) => "block",
        Some(NativeSource::Network(_)) => "network",
    }
}

/// Writes the element. libvirt must not change the owner of a shared file.
pub(in crate::hypervisor) fn render(xml: &mut XmlWriter, disk: &DomainDisk) {
    let DomainDisk { location, is_shared, .. } = disk;
    let (name, passphrase) =
        (location.to_string(), location.native().and_then(NativeDisk::passphrase));
    match location.native().map(NativeDisk::source) {
        None if !is_shared => return xml.empty("source", &[("file", &name)]),
        None | Some(NativeSource::File(_)) => {
            xml.open("source", &[("file", &name)]);
            xml.empty("seclabel", &[("model", "dac"), ("relabel", "no")]);
        }
        Some(NativeSource::Device(device)) if passphrase.is_none() => {
            return xml.empty("source", &[("dev", &device.to_string_lossy())]);
        }
        Some(NativeSource::Device(device)) => {
            xml.open("source", &[("dev", &device.to_string_lossy())]);
        }
        Some(NativeSource::Network(source)) => open_network(xml, &source),
    }
    if let Some(passphrase) = passphrase {
        xml.open("encryption", &[("format", "luks")]);
        xml.empty("secret", &[("type", "passphrase"), ("uuid", &passphrase.to_string())]);
        xml.close("encryption");
        xml.close("source");
        // libvirt would otherwise follow the header, which the storage can change, to a file of the host.
        return xml.empty("backingStore", &[]);
    }
    xml.close("source");
}

fn open_network(xml: &mut XmlWriter, source: &NetworkSource) {
    xml.open("source", &[("protocol", &source.protocol), ("name", &source.name)]);
    for address in &source.hosts {
        let split = address.rsplit_once(':').filter(|_| !address.ends_with(']'));
        let host = split.map_or(address.as_str(), |(host, _)| host);
        let mut attributes = vec![("name", host.trim_matches(['[', ']']))];
        attributes.extend(split.map(|(_, port)| ("port", port)));
        xml.empty("host", &attributes);
    }
    xml.open("auth", &[("username", &source.user)]);
    xml.empty("secret", &[("type", &source.secret_type), ("uuid", &source.secret.to_string())]);
    xml.close("auth");
}

/// Returns the source of a `disk` or `mirror` element. A network disk lacks its hosts, so it can
/// be compared and operated on, but not rendered.
pub(crate) fn of_node(disk: Node<'_, '_>) -> Option<DiskLocation> {
    let source = element(disk, "source")?;
    let encryption = element(source, "encryption").or_else(|| element(disk, "encryption"));
    let passphrase =
        encryption.and_then(|it| element(it, "secret")?.attribute("uuid")?.parse().ok());
    let locate = |source| backend::locate(&source, passphrase.map(PassphraseId));
    if let Some(device) = source.attribute("dev") {
        return locate(NativeSource::Device(Path::new(device)));
    }
    let Some(protocol) = source.attribute("protocol") else {
        return locate(NativeSource::File(Path::new(source.attribute("file")?)));
    };
    let auth = element(source, "auth").or_else(|| element(disk, "auth"))?;
    let secret = element(auth, "secret")?;
    locate(NativeSource::Network(NetworkSource {
        protocol: protocol.to_owned(),
        name: source.attribute("name")?.to_owned(),
        hosts: Vec::new(),
        user: auth.attribute("username")?.to_owned(),
        secret_type: secret.attribute("type")?.to_owned(),
        secret: secret.attribute("uuid")?.parse().ok()?,
    }))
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
    use crate::hypervisor::testing::{defined_xml, domain_spec};

    /// Defines a domain with the disk `location`, checks that it is read back, and returns its XML.
    fn define(location: &DiskLocation) -> String {
        let mut spec = domain_spec(77);
        spec.disks = vec![DomainDisk::writable(location.clone())];
        let xml = defined_xml(&spec);
        let found = Document::parse(&xml).unwrap().descendants().find_map(of_node).unwrap();
        let passphrase = |it: &DiskLocation| it.native().and_then(NativeDisk::passphrase);
        assert_eq!((&found, passphrase(&found)), (location, passphrase(location)));
        xml
    }

    #[test]
    fn native_sources_are_valid_and_read_back_from_libvirt() {
        let source = NetworkSource {
            protocol: "rbd".to_owned(),
            name: "vms/disk".to_owned(),
            hosts: ["a.example", "[fd00::1]", "[fd00::2]:3300"].map(str::to_owned).into(),
            user: "novacron".to_owned(),
            secret_type: "ceph".to_owned(),
            secret: "0191e7a0-0000-7000-8000-000000000009".parse().unwrap(),
        };
        let (pool, network) = (source.secret, NativeSource::Network(source));
        let xml = define(&backend::locate(&network, None).unwrap());
        for part in ["type='raw'", "name='fd00::1'/>", "name='fd00::2' port='3300'/>"] {
            assert!(xml.contains(part), "{part} is not in {xml}");
        }
        let (file, device) =
            ("/nas/vm/disk.qcow2", format!("/dev/novacron/san/{pool}/vm/disk.qcow2"));
        for source in
            [network, NativeSource::File(Path::new(file)), NativeSource::Device(Path::new(&device))]
        {
            let xml = define(&backend::locate(&source, Some(PassphraseId(pool))).unwrap());
            assert!(
                xml.contains("type='qcow2'") && xml.contains("<encryption format='luks'"),
                "{xml}"
            );
        }
    }
}
