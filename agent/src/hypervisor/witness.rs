//! The driver of a witness host, which has no hypervisor.

use std::collections::BTreeMap;

use novacron_agent_core::DomainInfo;
use novacron_agent_core::telemetry::VmCounters;
use novacron_protocol::{ByteCount, VcpuCount, VmId};

use super::{DomainSpec, HostInfo, Hypervisor, HypervisorError, HypervisorResult};

/// Offers no resources, has no domains, and refuses every change.
#[derive(Debug)]
pub(crate) struct NoHypervisor;

fn refuse() -> HypervisorResult<()> {
    Err(HypervisorError::Refused("a witness host runs no VMs".to_owned()))
}

impl Hypervisor for NoHypervisor {
    fn host_info(&self) -> HypervisorResult<HostInfo> {
        Ok(HostInfo {
            description: "none (witness host)".to_owned(),
            cpus: VcpuCount(0),
            memory: ByteCount::ZERO,
            disk: Some(ByteCount::ZERO),
            pools: BTreeMap::new(),
            networks: None,
            platform: None,
        })
    }

    fn domains(&self) -> HypervisorResult<Vec<DomainInfo>> {
        Ok(Vec::new())
    }

    fn counters(&self) -> HypervisorResult<BTreeMap<VmId, VmCounters>> {
        Ok(BTreeMap::new())
    }

    fn define(&self, _spec: &DomainSpec) -> HypervisorResult<()> {
        refuse()
    }

    fn start(&self, _vm: VmId) -> HypervisorResult<()> {
        refuse()
    }

    fn shutdown(&self, _vm: VmId) -> HypervisorResult<()> {
        refuse()
    }

    fn destroy(&self, _vm: VmId) -> HypervisorResult<()> {
        refuse()
    }

    fn undefine(&self, _vm: VmId) -> HypervisorResult<()> {
        refuse()
    }

    fn pause(&self, _vm: VmId) -> HypervisorResult<()> {
        refuse()
    }

    fn resume(&self, _vm: VmId) -> HypervisorResult<()> {
        refuse()
    }

    fn reset(&self, _vm: VmId) -> HypervisorResult<()> {
        refuse()
    }

    fn adjust(&self, _spec: &DomainSpec) -> HypervisorResult<()> {
        refuse()
    }

    fn needs_images(&self) -> bool {
        false
    }
}
