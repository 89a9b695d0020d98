//! Detects VM disks that were replaced outside NovaCron.
//!
//! After an external snapshot or a pivoted block copy, the guest writes to a different file and the
//! original is stale. Booting from the original would lose the newer writes and corrupt any overlay
//! that it backs.

use std::path::Path;

use novacron_protocol::vm::serial_of;
use roxmltree::{Document, Node};
use virt::error::ErrorNumber;
use virt::sys;

use super::connection::Connection;
use super::{CallError, CallResult};
use crate::hypervisor::{DiskKind, DomainDisk, DomainSpec};

impl Connection {
    /// Fails if a disk in `spec` was switched to a different file outside NovaCron, for example by
    /// an external snapshot. Checks both the live and the persistent domain XML.
    pub(super) fn check_disks(&self, spec: &DomainSpec) -> CallResult<()> {
        let domain = match self.domain(spec.vm) {
            Err(error) if error.is(ErrorNumber::NoDomain) => return Ok(()),
            domain => domain?,
        };
        for flags in [0, sys::VIR_DOMAIN_XML_INACTIVE] {
            check(&domain.xml_desc(flags)?, spec).map_err(CallError::Refused)?;
        }
        Ok(())
    }
}

/// Fails if the domain `xml` shows that a disk in `spec` was switched to a different file, for
/// example by an external snapshot.
pub(super) fn check(xml: &str, spec: &DomainSpec) -> Result<(), String> {
    let document = Document::parse(xml).map_err(|error| error.to_string())?;
    let found = document.descendants().filter(|node| node.has_tag_name("disk"));
    let found: Vec<AttachedDisk<'_>> = found.filter_map(AttachedDisk::read).collect();
    let own = || spec.disks.iter().filter(|disk| disk.kind == DiskKind::Writable);
    let known = spec.locations();
    for disk in
        own().filter(|disk| found.iter().all(|it| Some(it.file) != disk.location.any_file()))
    {
        let is_known = |file: &Path| known.iter().any(|other| other.any_file() == Some(file));
        // Ignore disks in the XML whose files no longer exist. Such an entry is left over from a
        // detached disk, and could wrongly match a new disk of the same name.
        let is_there = |file: &Path| file.try_exists().unwrap_or(true);
        let instead =
            found.iter().find(|it| it.matches(disk) && !is_known(it.file) && is_there(it.file));
        if let Some(AttachedDisk { file, .. }) = instead {
            return Err(format!(
                "the domain uses {} in place of its disk {}, which is now stale: merge it \
                 back with `virsh blockcommit` or `virsh blockcopy`, or discard the newer \
                 data with `virsh undefine`",
                file.display(),
                disk.location
            ));
        }
    }
    Ok(())
}

/// A writable disk found in domain XML.
struct AttachedDisk<'a> {
    file: &'a Path,
    device: &'a str,
    serial: Option<&'a str>,
}

impl<'a> AttachedDisk<'a> {
    fn read(disk: Node<'a, '_>) -> Option<Self> {
        let child = |tag| disk.children().find(|node| node.has_tag_name(tag));
        if child("readonly").is_some() {
            return None;
        }
        Some(Self {
            file: Path::new(child("source")?.attribute("file")?),
            device: child("target")?.attribute("dev")?,
            serial: child("serial").and_then(|serial| serial.text()),
        })
    }

    /// Returns whether this disk from the domain XML corresponds to `disk` from the VM's spec.
    ///
    /// A data disk is matched by serial number. In a domain that was created outside NovaCron, a
    /// data disk may have no usable serial number. It is then matched by target name, such as
    /// `vdb`.
    ///
    /// The root disk has no serial number, so it matches any disk in the XML that has none.
    fn matches(&self, disk: &DomainDisk) -> bool {
        match (&disk.name, self.serial) {
            (Some(name), Some(serial)) => serial_of(name) == serial || name.as_str() == self.device,
            (Some(name), None) => name.as_str() == self.device,
            (None, serial) => serial.is_none(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hypervisor::testing::domain_spec;

    #[test]
    fn replaced_disk_is_distinguished_from_detached_disk() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| dir.path().join(name);
        let newer = file("mail.snapshot");
        std::fs::write(&newer, "newer guest data").unwrap();
        let disk = |file: &Path, serial: &str| {
            let file = file.display();
            format!("<disk><source file='{file}'/><target dev='vda'/>{serial}</disk>")
        };
        let domain = |disks: &str| format!("<domain><devices>{disks}</devices></domain>");
        let named = |name: &str, file: std::path::PathBuf| DomainDisk {
            name: Some(name.parse().unwrap()),
            ..DomainDisk::writable(file.into())
        };
        let spec = |disk| DomainSpec { disks: vec![disk], ..domain_spec(1) };
        let (adopted, root) =
            (spec(named("vda", file("mail"))), spec(DomainDisk::writable(file("disk").into())));

        let moved = check(&domain(&disk(&newer, "")), &adopted).unwrap_err();
        assert!(moved.contains("mail.snapshot in place of"), "{moved}");
        assert!(check(&domain(&disk(&newer, "<serial>vda</serial>")), &adopted).is_err());
        assert!(check(&domain(&disk(&newer, "<serial>WD_1</serial>")), &adopted).is_err());
        assert!(check(&domain(&disk(&newer, "")), &root).is_err());

        let unmoved = disk(&file("mail"), "") + &disk(&newer, "<serial>more</serial>");
        assert_eq!(
            check(&domain(&unmoved), &adopted),
            Ok(()),
            "an additional disk is not a replacement"
        );
        assert_eq!(check(&domain(""), &adopted), Ok(()), "the first disk is being added");
        let gone = disk(&file("gone"), "");
        assert_eq!(check(&domain(&gone), &adopted), Ok(()), "the previous disk became a volume");
        let detached = DomainSpec { detaching: vec![newer.clone().into()], ..adopted };
        assert_eq!(check(&domain(&disk(&newer, "")), &detached), Ok(()));
    }
}
