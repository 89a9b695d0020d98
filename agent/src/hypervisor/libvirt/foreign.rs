//! Domains that somebody else has made.

use std::collections::BTreeSet;

use novacron_protocol::VmId;
use novacron_protocol::domain::ForeignDomain;
use novacron_protocol::limits::VMS_PER_HOST_MAX;
use novacron_protocol::vm::VmState;
use virt::domain::{Domain, DomainState};
use virt::error::ErrorNumber;
use virt::sys;

use super::CallError;
use super::adjust::{attribute, disks};
use super::connection::Connection;
use crate::hypervisor::domain_xml::DomainType;
use crate::hypervisor::foreign::{Reading, read};
use crate::images::overlay;

impl Connection {
    /// Those that are wanted; at most as many as a host has VMs.
    pub(super) fn foreign(
        &self,
        kind: DomainType,
        is_wanted: &dyn Fn(VmId) -> bool,
    ) -> Result<Vec<ForeignDomain>, CallError> {
        let mut found = Vec::new();
        for domain in self.domains()? {
            let id = VmId::from_uuid(domain.uuid()?);
            if found.len() == VMS_PER_HOST_MAX || !is_wanted(id) {
                continue;
            }
            match describe(id, &domain, kind) {
                // It has just gone.
                Err(error) if error.is(ErrorNumber::NoDomain) => {}
                described => found.push(described?),
            }
        }
        Ok(found)
    }

    /// As `virsh define` takes it.
    pub(super) fn definition(&self, vm: VmId) -> Result<String, CallError> {
        let flags = sys::VIR_DOMAIN_XML_INACTIVE | sys::VIR_DOMAIN_XML_SECURE;
        Ok(self.domain(vm)?.xml_desc(flags)?)
    }

    pub(super) fn live_definition(&self, vm: VmId) -> Result<Option<String>, CallError> {
        let domain = self.domain(vm)?;
        let xml = domain.xml_desc(0)?;
        // Asked afterwards: of one that has just gone off, that was the other definition.
        Ok(domain.is_active()?.then_some(xml))
    }
}

fn describe(id: VmId, domain: &Domain, kind: DomainType) -> Result<ForeignDomain, CallError> {
    let defined = domain.xml_desc(sys::VIR_DOMAIN_XML_INACTIVE)?;
    let Reading { spec, disks, mut obstacles } =
        read(&defined, kind, &overlay::measure).map_err(CallError::Refused)?;
    let state = state_of(domain)?;
    let mut note = |is_so: bool, why: &str| obstacles.extend(is_so.then(|| why.to_owned()));
    note(!domain.is_persistent()?, "it is gone once it stops; define it");
    note(state == VmState::Paused, "it is paused; resume it, or shut it down");
    // Not every driver keeps any.
    note(domain.has_managed_save(0).unwrap_or(false), "its memory is saved; start it");
    // It would be started behind our back, also on a host that its VM has left.
    let autostart = format!("libvirt starts it with the host: virsh autostart --disable {id}");
    note(domain.autostart()?, &autostart);
    let live = domain.xml_desc(0)?;
    note(live.contains("<mirror "), "a disk of it is being copied; wait, or end that");
    let is_other = state != VmState::Stopped && files(&live) != files(&defined);
    note(is_other, "it has other disks from its next start on");
    Ok(ForeignDomain {
        id,
        name: domain.name()?,
        state,
        cpus: spec.cpus,
        memory: spec.memory,
        disks,
        adoption: if obstacles.is_empty() { Ok(Box::new(spec)) } else { Err(obstacles) },
    })
}

fn state_of(domain: &Domain) -> Result<VmState, CallError> {
    let (state, _) = domain.state()?;
    let is = |known: &DomainState| state == (*known).into();
    Ok(match () {
        () if [DomainState::Paused, DomainState::PMSuspended].iter().any(is) => VmState::Paused,
        () if [DomainState::Shutoff, DomainState::Crashed].iter().any(is) => VmState::Stopped,
        () => VmState::Running,
    })
}

/// What its disks are in.
fn files(xml: &str) -> BTreeSet<Option<&str>> {
    disks(xml).map(|disk| attribute(disk, "source", "file")).collect()
}
