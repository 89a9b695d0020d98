//! Lists unmanaged libvirt domains and reads domain definitions.

use std::collections::BTreeSet;
use std::fs;

use novacron_protocol::limits::VMS_PER_HOST_MAX;
use novacron_protocol::vm::unmanaged::UnmanagedDomain;
use novacron_protocol::vm::{Chipset, VmState};
use novacron_protocol::{LocalName, VmId};
use roxmltree::Document;
use virt::domain::{Domain, DomainState};
use virt::error::ErrorNumber;
use virt::sys;

use super::adjust::{attribute, disks};
use super::connection::Connection;
use super::{CallError, CallResult};
use crate::disk::qemu_img;
use crate::hypervisor::domain_xml::DomainType;
use crate::hypervisor::import::{ImportedDomain, read};
use crate::hypervisor::xml::{element, elements};

/// libvirt's default directory for UEFI variable stores.
const NVRAM_DIR: &str = "/var/lib/libvirt/qemu/nvram";

impl Connection {
    /// Describes the domains selected by `is_wanted`, up to [`VMS_PER_HOST_MAX`].
    pub(super) fn unmanaged(
        &self,
        kind: DomainType,
        is_wanted: &dyn Fn(VmId) -> bool,
    ) -> CallResult<Vec<UnmanagedDomain>> {
        let mut found = Vec::new();
        for domain in self.domains()? {
            let id = VmId::from_uuid(domain.uuid()?);
            if found.len() == VMS_PER_HOST_MAX || !is_wanted(id) {
                continue;
            }
            match describe(self, id, &domain, kind) {
                // The domain was undefined after it was listed.
                Err(error) if error.is(ErrorNumber::NoDomain) => {}
                described => found.push(described?),
            }
        }
        Ok(found)
    }

    /// Returns the persistent XML in the form that `virsh define` accepts.
    pub(super) fn definition(&self, vm: VmId) -> CallResult<String> {
        let flags = sys::VIR_DOMAIN_XML_INACTIVE | sys::VIR_DOMAIN_XML_SECURE;
        Ok(self.domain(vm)?.xml_desc(flags)?)
    }

    pub(super) fn live_definition(&self, vm: VmId) -> CallResult<Option<String>> {
        let domain = self.domain(vm)?;
        let xml = domain.xml_desc(0)?;
        // Check that the domain is active after reading its XML, because libvirt returns the
        // persistent XML if the domain has just stopped.
        Ok(domain.is_active()?.then_some(xml))
    }
}

fn describe(
    connection: &Connection,
    id: VmId,
    domain: &Domain,
    kind: DomainType,
) -> CallResult<UnmanagedDomain> {
    let defined = domain.xml_desc(sys::VIR_DOMAIN_XML_INACTIVE)?;
    let live = domain.xml_desc(0)?;
    let mut imported = read(&defined, kind, &qemu_img::measure).map_err(CallError::Refused)?;
    let mut nvram = None;
    if imported.spec.platform().uefi {
        let machine = imported.spec.machine.as_ref().map(LocalName::as_str);
        let capabilities = connection.machine_capabilities(machine).unwrap_or_default();
        nvram = resolve_firmware(&mut imported, &live, &capabilities)
            .map_err(|error| CallError::Refused(error.to_string()))?;
    }
    let ImportedDomain { spec, disks, mut blockers, dropped } = imported;
    let state = state_of(domain)?;
    let mut note = |applies: bool, why: &str| blockers.extend(applies.then(|| why.to_owned()));
    note(!domain.is_persistent()?, "the domain is transient; define it with `virsh define`");
    note(state == VmState::Paused, "the domain is paused; resume it or shut it down");
    // Treat an error as "no managed save image", because some libvirt drivers do not support the
    // query.
    note(
        domain.has_managed_save(0).unwrap_or(false),
        "the domain has a managed save image; start it",
    );
    // Only the agent may start VMs. With autostart, libvirt would start the domain by itself, even
    // if the VM has since moved to another host.
    let autostart = format!("autostart is enabled; run `virsh autostart --disable {id}`");
    note(domain.autostart()?, &autostart);
    note(live.contains("<mirror "), "a block copy job is running; wait for it or abort it");
    let is_other = state != VmState::Stopped && files(&live) != files(&defined);
    note(is_other, "the live and persistent definitions have different disks");
    Ok(UnmanagedDomain {
        id,
        name: domain.name()?,
        state,
        cpus: spec.cpus,
        memory: spec.memory,
        disks,
        nvram,
        dropped,
        adoption: if blockers.is_empty() { Ok(Box::new(spec)) } else { Err(blockers) },
    })
}

/// Compares a UEFI domain's firmware with the one that libvirt would select for the VM. Returns the
/// path of the variable store if the VM can keep it.
///
/// libvirt 9.0 names automatically selected firmware only in the `live` XML of a running domain.
fn resolve_firmware(
    imported: &mut ImportedDomain,
    live: &str,
    capabilities: &str,
) -> Result<Option<String>, roxmltree::Error> {
    let Some(preferred) = preferred_loader(capabilities) else {
        imported.blockers.push("libvirt has no UEFI firmware for this machine type".to_owned());
        return Ok(None);
    };
    let document = Document::parse(live)?;
    let domain = document.root_element();
    let path = |tag| element(element(domain, "os")?, tag)?.text().filter(|it| it.starts_with('/'));
    let loader = path("loader").unwrap_or(&preferred);
    // Distributions mark their Secure Boot builds of OVMF in the file name.
    let is_secure = attribute(live, "loader", "secure") == Some("yes")
        || ["secboot", ".ms.", "-ms-"].iter().any(|mark| loader.contains(mark));
    let is_q35 = Chipset::of(imported.spec.machine.as_ref()) == Chipset::Q35;
    imported.spec.secure_boot.get_or_insert(is_secure && is_q35);
    // The 2 MiB and 4 MiB builds of OVMF cannot use each other's variable stores.
    let size = |path: &str| fs::metadata(path).ok().map(|file| file.len());
    if size(loader) != size(&preferred) {
        imported.dropped.push(format!("UEFI variables, because {loader} is replaced"));
        return Ok(None);
    }
    let name = element(domain, "name").and_then(|it| it.text()).unwrap_or_default();
    Ok(Some(path("nvram").map_or_else(|| format!("{NVRAM_DIR}/{name}_VARS.fd"), str::to_owned)))
}

/// Returns the first raw UEFI firmware in domain capabilities XML, which lists them by priority.
fn preferred_loader(capabilities: &str) -> Option<String> {
    let document = Document::parse(capabilities).ok()?;
    let loader = element(element(document.root_element(), "os")?, "loader")?;
    let values = elements(loader).filter(|it| it.has_tag_name("value"));
    values.filter_map(|it| it.text()).find(|path| !path.contains(".qcow2")).map(str::to_owned)
}

fn state_of(domain: &Domain) -> CallResult<VmState> {
    let (state, _) = domain.state()?;
    let is = |known: &DomainState| state == (*known).into();
    Ok(match () {
        () if [DomainState::Paused, DomainState::PMSuspended].iter().any(is) => VmState::Paused,
        () if [DomainState::Shutoff, DomainState::Crashed].iter().any(is) => VmState::Stopped,
        () => VmState::Running,
    })
}

/// Returns the source files of a domain's writable disks.
fn files(xml: &str) -> BTreeSet<Option<&str>> {
    disks(xml)
        .filter(|disk| !disk.contains("<readonly/>"))
        .map(|disk| attribute(disk, "source", "file"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uefi_variables_are_kept_only_for_firmware_of_the_same_size() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, content: &str| {
            fs::write(dir.path().join(name), content).unwrap();
            dir.path().join(name).display().to_string()
        };
        let offered = format!("<c><os><loader><value>{}</value></loader></os></c>", file("a", "1"));
        for (loader, expected) in [(file("b", "2"), Some("/vars")), (file("c", "33"), None)] {
            let os =
                format!("<os><loader type='pflash'>{loader}</loader><nvram>/vars</nvram></os>");
            let xml = format!("<domain type='kvm'>{os}</domain>");
            let mut imported = read(&xml, DomainType::Kvm, &qemu_img::measure).unwrap();
            let nvram = resolve_firmware(&mut imported, &xml, &offered).unwrap();
            assert_eq!(nvram.as_deref(), expected);
            assert_eq!(imported.dropped.is_empty(), expected.is_some());
        }
    }
}
