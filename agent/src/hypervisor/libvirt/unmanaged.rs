//! Lists unmanaged libvirt domains and reads domain definitions.

use std::collections::BTreeSet;

use novacron_protocol::VmId;
use novacron_protocol::limits::VMS_PER_HOST_MAX;
use novacron_protocol::vm::VmState;
use novacron_protocol::vm::unmanaged::UnmanagedDomain;
use virt::domain::{Domain, DomainState};
use virt::error::ErrorNumber;
use virt::sys;

use super::adjust::{attribute, disks};
use super::connection::Connection;
use super::{CallError, CallResult};
use crate::disk::qemu_img;
use crate::hypervisor::domain_xml::DomainType;
use crate::hypervisor::import::{ImportedDomain, read};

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
            match describe(id, &domain, kind) {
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

fn describe(id: VmId, domain: &Domain, kind: DomainType) -> CallResult<UnmanagedDomain> {
    let defined = domain.xml_desc(sys::VIR_DOMAIN_XML_INACTIVE)?;
    let ImportedDomain { spec, disks, mut blockers } =
        read(&defined, kind, &qemu_img::measure).map_err(CallError::Refused)?;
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
    let live = domain.xml_desc(0)?;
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
        adoption: if blockers.is_empty() { Ok(Box::new(spec)) } else { Err(blockers) },
    })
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

/// Returns the source files of a domain's disks.
fn files(xml: &str) -> BTreeSet<Option<&str>> {
    disks(xml).map(|disk| attribute(disk, "source", "file")).collect()
}
