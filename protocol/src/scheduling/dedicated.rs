//! Host resources that a VM does not share: pinned CPUs, hugepages and devices.
//!
//! A VM requests [`DedicatedResources`], a host offers a [`DedicatedInventory`], and placement
//! records a [`DedicatedAssignment`].

mod address;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::address::{CpuSet, HostAddressError, HostPciAddress};
use super::device::DeviceSource;
use crate::limits::{
    DEVICE_PATH_LEN_MAX, DEVICES_PER_VM_MAX, NAMED_DEVICES_PER_VM_MAX, PCI_FUNCTIONS_MAX,
};
use crate::{ByteCount, Name, ObjectId, VcpuCount};

/// Host resources for the exclusive use of a VM.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct DedicatedResources {
    /// Whether each vCPU is pinned to a host CPU, on cores that no other VM uses.
    pub cpus: bool,
    /// Size of the hugepages that back the guest's memory.
    pub hugepages: Option<HugepageSize>,
    /// Number of host NUMA nodes over which vCPUs and memory are divided evenly. Defaults to 1 with
    /// `cpus` or `hugepages`.
    pub numa_nodes: Option<u8>,
    /// Number of PCI devices, such as GPUs, to pass through from each named device pool.
    #[schema(value_type = BTreeMap<String, u32>)]
    pub devices: BTreeMap<Name, u32>,
    /// Names of up to 8 USB devices, serial ports, drives or folders that hosts offer to the VM's project.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub host_devices: Vec<Name>,
}

/// The size of a hugepage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[derive(Serialize, Deserialize, utoipa::ToSchema, strum::Display)]
pub enum HugepageSize {
    #[serde(rename = "2MiB")]
    #[strum(serialize = "2MiB")]
    TwoMib,
    #[serde(rename = "1GiB")]
    #[strum(serialize = "1GiB")]
    OneGib,
}

impl HugepageSize {
    pub const ALL: [Self; 2] = [Self::TwoMib, Self::OneGib];

    pub const fn bytes(self) -> ByteCount {
        match self {
            Self::TwoMib => ByteCount::mib(2),
            Self::OneGib => ByteCount::gib(1),
        }
    }
}

impl DedicatedResources {
    pub fn is_empty(&self) -> bool {
        !self.has_pooled() && self.host_devices.is_empty()
    }

    /// Whether the VM requests NUMA nodes or PCI devices, which hosts offer to all projects alike.
    pub fn has_pooled(&self) -> bool {
        self.node_count() > 0 || !self.devices.is_empty()
    }

    /// Number of NUMA nodes to which the VM is bound. Zero if the host's kernel is free to choose.
    pub fn node_count(&self) -> u32 {
        self.numa_nodes.map_or(u32::from(self.cpus || self.hugepages.is_some()), u32::from)
    }

    /// Number of requested PCI devices from all pools.
    pub fn device_count(&self) -> u32 {
        self.devices.values().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Upper bound on the encoded size, in bytes, of the assignment of a VM with `cpus` vCPUs.
    pub fn assignment_len_max(&self, cpus: VcpuCount) -> usize {
        let nodes = self.node_count() as usize * 48;
        let devices = self.device_count() as usize * (24 + 20 * PCI_FUNCTIONS_MAX);
        let named = self.host_devices.len() * (96 + DEVICE_PATH_LEN_MAX);
        if self.is_empty() { 0 } else { 32 + nodes + 3 * cpus.0 as usize + devices + named }
    }

    /// Returns the first invalid field and its error, for a VM of the given size.
    pub(crate) fn error(&self, cpus: VcpuCount, memory: ByteCount) -> Option<(&str, String)> {
        if self.device_count() > DEVICES_PER_VM_MAX || self.devices.values().any(|it| *it == 0) {
            let limit = DEVICES_PER_VM_MAX;
            return Some((
                "devices",
                format!("must be at least 1 per pool and at most {limit} in all"),
            ));
        }
        if self.host_devices.len() > NAMED_DEVICES_PER_VM_MAX
            || BTreeSet::from_iter(&self.host_devices).len() < self.host_devices.len()
        {
            return Some((
                "host_devices",
                format!("must be at most {NAMED_DEVICES_PER_VM_MAX} different names"),
            ));
        }
        let nodes = self.node_count().max(1);
        if !cpus.0.is_multiple_of(nodes) {
            return Some(("numa_nodes", format!("must divide the VM's {cpus} vCPUs evenly")));
        }
        let (field, page) = match self.hugepages {
            Some(size) => ("hugepages", size.bytes()),
            None if nodes > 1 => ("numa_nodes", ByteCount::mib(1)),
            None => return None,
        };
        let unit = ByteCount(page.0 * u64::from(nodes));
        (!memory.0.is_multiple_of(unit.0))
            .then(|| (field, format!("needs a multiple of {unit} as memory size, not {memory}")))
    }
}

impl fmt::Display for DedicatedResources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::from_iter(self.cpus.then(|| "pinned CPUs".to_owned()));
        parts.extend(self.hugepages.map(|size| format!("{size} hugepages")));
        parts.extend(self.numa_nodes.map(|count| format!("{count} NUMA node(s)")));
        parts.extend(self.devices.iter().map(|(pool, count)| format!("{count} x {pool}")));
        parts.extend(self.host_devices.iter().map(|name| format!("host device {name}")));
        f.write_str(&parts.join(", "))
    }
}

/// A host's NUMA nodes and device pools. Dedicated cores and hugepages are not part of the host's
/// [`HostCapacity`](crate::host::HostCapacity), and are never overcommitted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DedicatedInventory {
    pub nodes: Vec<NumaNode>,
    /// The devices in each pool.
    pub devices: BTreeMap<Name, Vec<PciDevice>>,
}

/// A NUMA node of a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NumaNode {
    pub id: u16,
    /// The CPUs that run unpinned vCPUs.
    pub shared_cpus: CpuSet,
    /// The hardware threads of each core that is set aside for pinning.
    pub cores: Vec<CpuSet>,
    /// Memory outside of hugepages.
    pub memory: ByteCount,
    /// Total memory in hugepages of each size.
    pub hugepages: BTreeMap<HugepageSize, ByteCount>,
}

/// A PCI device that can be passed through to a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PciDevice {
    /// Host addresses of the functions that are assigned together, such as a GPU and its audio.
    #[schema(value_type = Vec<String>)]
    pub functions: Vec<HostPciAddress>,
    /// The UUID of a mediated device, such as a share of a GPU. It has no `functions`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mediated: Option<ObjectId>,
    /// The NUMA node to which the device is attached, if known.
    pub node: Option<u16>,
}

impl PciDevice {
    /// Whether two VMs cannot have one of them each.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.mediated.is_some_and(|it| Some(it) == other.mediated)
            || self.functions.iter().any(|it| other.functions.contains(it))
    }
}

impl DedicatedInventory {
    /// Creates the inventory of a simulated host, with `count` devices in `pool`.
    pub fn with_pool(pool: Name, count: u32) -> Self {
        let device = |domain| {
            let address = HostPciAddress { domain, bus: 1, slot: 0, function: 0 };
            PciDevice { functions: vec![address], mediated: None, node: None }
        };
        Self { nodes: Vec::new(), devices: [(pool, (0..count).map(device).collect())].into() }
    }

    /// Number of hardware threads that are set aside for pinning.
    pub fn cpu_count(&self) -> u32 {
        self.nodes.iter().map(NumaNode::cpu_count).sum()
    }

    /// Number of devices in all pools.
    pub fn device_count(&self) -> u32 {
        u32::try_from(self.devices.values().map(Vec::len).sum::<usize>()).unwrap_or(u32::MAX)
    }

    /// Total memory in hugepages of all sizes.
    pub fn hugepage_memory(&self) -> ByteCount {
        self.nodes.iter().flat_map(|node| node.hugepages.values().copied()).sum()
    }
}

impl NumaNode {
    /// Number of hardware threads that are set aside for pinning.
    pub fn cpu_count(&self) -> u32 {
        self.cores.iter().map(CpuSet::count).sum()
    }

    /// Memory in pages of `size`, or in ordinary pages for `None`.
    pub fn memory_in(&self, size: Option<HugepageSize>) -> ByteCount {
        size.map_or(self.memory, |size| self.hugepages.get(&size).copied().unwrap_or_default())
    }
}

/// The NUMA nodes, CPUs and devices that a VM has on one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DedicatedAssignment {
    /// One entry per NUMA node of the guest.
    pub nodes: Vec<NodeAssignment>,
    pub devices: Vec<PciDevice>,
    /// What each name in `host_devices` means on this host.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, DeviceSource>)]
    pub host_devices: BTreeMap<Name, DeviceSource>,
}

/// A VM's share of one host NUMA node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NodeAssignment {
    /// Number of the host's node.
    pub node: u16,
    /// The host CPU of each vCPU. Empty if the vCPUs are not pinned.
    pub cpus: Vec<u16>,
    pub memory: ByteCount,
}

impl fmt::Display for DedicatedAssignment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes = self.nodes.iter().map(|NodeAssignment { node, cpus, .. }| match cpus.len() {
            0 => format!("node {node}"),
            _ => format!("node {node} (CPUs {})", cpus.iter().copied().collect::<CpuSet>()),
        });
        let devices = self.devices.iter().flat_map(|it| &it.functions).map(ToString::to_string);
        let mediated = self.devices.iter().filter_map(|it| Some(it.mediated?.to_string()));
        let named = self.host_devices.iter().map(|(name, source)| format!("{name} ({source})"));
        f.write_str(
            &nodes.chain(devices).chain(mediated).chain(named).collect::<Vec<_>>().join(", "),
        )
    }
}

/// The total and free amounts of one dedicated resource on a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DedicatedPoolView {
    /// `cpus`, `hugepages-SIZE`, `devices/POOL` or `host-devices/NAME`.
    pub resource: String,
    /// The NUMA node of CPUs and hugepages.
    pub node: Option<u16>,
    /// Number of hardware threads, pages or devices.
    pub total: u64,
    pub free: u64,
}
