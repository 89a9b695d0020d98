//! Changes the media in the CD drives of a running guest.

use roxmltree::{Document, Node};
use virt::domain::Domain;
use virt::sys;

use crate::hypervisor::DomainSpec;
use crate::hypervisor::xml::{element, elements, escape};

/// Inserts and ejects media to match `spec`. `xml` is the live domain XML. Returns a reason for
/// each drive that could not be changed.
pub(super) fn change(domain: &Domain, xml: &str, spec: &DomainSpec) -> Vec<String> {
    let document = match Document::parse(xml) {
        Ok(document) => document,
        Err(error) => return vec![error.to_string()],
    };
    let mut failures = Vec::new();
    for drive in &spec.cdroms {
        let target = spec.chipset().emulated_bus().target(drive.slot);
        let is_drive = |node: &Node<'_, '_>| {
            node.attribute("device") == Some("cdrom")
                && element(*node, "target").and_then(|it| it.attribute("dev"))
                    == Some(target.as_str())
        };
        let Some(live) = document.descendants().find(is_drive) else {
            failures.push(format!("the guest was started without drive {target}"));
            continue;
        };
        let wanted = drive.path.as_ref().map(|path| path.to_string_lossy());
        if element(live, "source").and_then(|it| it.attribute("file")) == wanted.as_deref() {
            continue;
        }
        // libvirt rejects an update that changes anything but the medium, so copy the rest.
        let kept = elements(live)
            .filter(|it| !matches!(it.tag_name().name(), "driver" | "source" | "backingStore"));
        let kept: String = kept.map(|part| &xml[part.range()]).collect();
        let source =
            wanted.map(|path| format!("<source file='{}'/>", escape(&path))).unwrap_or_default();
        let update = format!(
            "<disk type='file' device='cdrom'><driver name='qemu' type='raw'/>{source}{kept}</disk>"
        );
        // Force the change, because guests lock the tray of a mounted CD.
        let flags = sys::VIR_DOMAIN_DEVICE_MODIFY_LIVE | sys::VIR_DOMAIN_DEVICE_MODIFY_FORCE;
        if let Err(error) = domain.update_device_flags(&update, flags) {
            failures.push(format!("{target}: {}", error.message()));
        }
    }
    failures
}
