//! Test helpers that build domain specs and record hypervisor events.

use std::sync::{Arc, Mutex};

use novacron_protocol::{ByteCount, Generation, VcpuCount, VmId};

use super::domain_xml::{self, DomainType};
use super::{DomainDisk, DomainSpec, EventSink, HypervisorEvent};
use crate::disk::DiskLocation;

pub(crate) fn vm_id(id: u64) -> VmId {
    format!("00000000-0000-4000-8000-{id:012x}").parse().unwrap()
}

pub(crate) fn domain_spec(id: u64) -> DomainSpec {
    DomainSpec {
        name: format!("vm{id}").parse().unwrap(),
        revision: Generation(1),
        disks: vec![DomainDisk::writable(DiskLocation::File("/nowhere/disk.qcow2".into()))],
        console_log: Some("/nowhere/console.log".into()),
        ..DomainSpec::new(vm_id(id), VcpuCount(1), ByteCount::mib(64))
    }
}

/// Has libvirt validate and define the domain `spec`, and returns the XML that it keeps.
pub(crate) fn defined_xml(spec: &DomainSpec) -> String {
    let libvirt = virt::connect::Connect::open(Some("test:///default")).unwrap();
    let xml = domain_xml::render(spec, DomainType::Test);
    let domain =
        libvirt.define_domain_xml_flags(&xml, virt::sys::VIR_DOMAIN_DEFINE_VALIDATE).unwrap();
    let xml = domain.xml_desc(0).unwrap();
    domain.undefine().unwrap();
    xml
}

/// Returns an event sink and the list of events that it receives.
pub(crate) fn recorded() -> (EventSink, Arc<Mutex<Vec<HypervisorEvent>>>) {
    let events = Arc::new(Mutex::new(Vec::new()));
    let kept = Arc::clone(&events);
    (Arc::new(move |event| kept.lock().unwrap().push(event)), events)
}
