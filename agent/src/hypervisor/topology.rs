//! Reads this host's NUMA nodes, cores, hugepages and PCI devices from sysfs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::str::FromStr;

use novacron_protocol::limits::{
    DEVICES_PER_HOST_MAX, NUMA_NODES_PER_HOST_MAX, POOLS_PER_HOST_MAX,
};
use novacron_protocol::scheduling::dedicated::{
    CpuSet, DedicatedInventory, HostPciAddress, HugepageSize, NumaNode, PciDevice,
};
use novacron_protocol::{ByteCount, Name, ObjectId};
use serde::Deserialize;

/// The `[dedicated]` section of `agent.toml`: resources that VMs can have for themselves.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DedicatedConfig {
    /// The host CPUs for pinned vCPUs. Other VMs do not run on them.
    pub cpus: CpuSet,
    /// The devices of each device pool.
    pub devices: BTreeMap<Name, Vec<DeviceId>>,
}

/// A member of a device pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, derive_more::Display)]
#[serde(
    untagged,
    expecting = "must be a PCI address such as 0000:3b:00.0, or the UUID of a mediated device"
)]
pub enum DeviceId {
    Pci(HostPciAddress),
    Mediated(ObjectId),
}

/// A `[dedicated]` section that does not match the machine.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TopologyError {
    #[error("dedicated.cpus lists CPU {0}, which is offline or in no NUMA node")]
    UnknownCpu(u16),
    #[error("dedicated.cpus must list all or none of the CPUs {0}, which are threads of one core")]
    PartialCore(CpuSet),
    #[error("dedicated.cpus must leave a CPU for the host and QEMU's other threads")]
    NoSharedCpu,
    #[error("dedicated.devices lists {0} twice, or together with another function of its device")]
    DuplicateDevice(DeviceId),
    #[error(
        "dedicated.devices exceeds {POOLS_PER_HOST_MAX} pools or {DEVICES_PER_HOST_MAX} functions"
    )]
    TooManyDevices,
}

/// Why a PCI device cannot be passed through.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum DeviceError {
    #[error("it does not exist or has no IOMMU group")]
    NoIommuGroup,
    #[error("it shares its IOMMU group with {0}")]
    NotIsolated(HostPciAddress),
    #[error("{0} is not bound to vfio-pci")]
    NotVfio(HostPciAddress),
    #[error("it does not exist; start it with mdevctl")]
    NoMediatedDevice,
}

/// Prefix of the class code of PCI-to-PCI bridges, which may share an IOMMU group with a device.
const BRIDGE_CLASS: &str = "0x0604";

/// Reads the resources that this host offers from the sysfs mounted at `sys`. An unusable device is
/// logged and left out, so that a failed GPU does not keep the agent from starting.
///
/// # Errors
/// If `config` lists CPUs that cannot be dedicated, a device twice, or too many devices.
pub fn read(sys: &Path, config: &DedicatedConfig) -> Result<DedicatedInventory, TopologyError> {
    let system = sys.join("devices/system");
    // The kernel lists nodes in the same format as CPUs.
    let online: CpuSet = parse(&system.join("node/online")).unwrap_or_default();
    let ids = online.cpus().take(NUMA_NODES_PER_HOST_MAX);
    let nodes =
        ids.map(|id| read_node(&system, id, &config.cpus)).collect::<Result<Vec<_>, _>>()?;
    let found: CpuSet = nodes.iter().flat_map(|node| &node.cores).flat_map(CpuSet::cpus).collect();
    if let Some(cpu) = config.cpus.cpus().find(|cpu| !found.contains(*cpu)) {
        return Err(TopologyError::UnknownCpu(cpu));
    }
    if found.count() > 0 && nodes.iter().all(|node| node.shared_cpus.count() == 0) {
        return Err(TopologyError::NoSharedCpu);
    }
    let (mut devices, mut seen) = (BTreeMap::new(), Vec::<PciDevice>::new());
    for (pool, addresses) in &config.devices {
        let mut usable = Vec::new();
        for &address in addresses {
            let found = match address {
                DeviceId::Pci(address) => read_device(sys, address),
                DeviceId::Mediated(uuid) => read_mediated(sys, uuid),
            };
            match found {
                Ok(device) if !seen.iter().any(|it| it.overlaps(&device)) => {
                    seen.push(device.clone());
                    usable.push(device);
                }
                Ok(_) => return Err(TopologyError::DuplicateDevice(address)),
                Err(error) => tracing::warn!(%pool, %address, %error, "cannot offer PCI device"),
            }
        }
        devices.insert(pool.clone(), usable);
    }
    let functions: usize = seen.iter().map(|it| it.functions.len().max(1)).sum();
    if devices.len() > POOLS_PER_HOST_MAX || functions > DEVICES_PER_HOST_MAX {
        return Err(TopologyError::TooManyDevices);
    }
    Ok(DedicatedInventory { nodes, devices })
}

fn read_node(system: &Path, id: u16, dedicated: &CpuSet) -> Result<NumaNode, TopologyError> {
    let dir = system.join(format!("node/node{id}"));
    let all: CpuSet = parse(&dir.join("cpulist")).unwrap_or_default();
    let mut cores = BTreeSet::new();
    for cpu in all.cpus().filter(|cpu| dedicated.contains(*cpu)) {
        let threads = system.join(format!("cpu/cpu{cpu}/topology/thread_siblings_list"));
        let core: CpuSet = parse(&threads).ok_or(TopologyError::UnknownCpu(cpu))?;
        if !core.cpus().all(|thread| dedicated.contains(thread)) {
            return Err(TopologyError::PartialCore(core));
        }
        cores.insert(core);
    }
    let pages_of = |size: HugepageSize| {
        let file = format!("hugepages/hugepages-{}kB/nr_hugepages", size.bytes().0 >> 10);
        let pages = parse::<u64>(&dir.join(file)).filter(|pages| *pages > 0)?;
        Some((size, ByteCount(pages * size.bytes().0)))
    };
    let hugepages: BTreeMap<_, _> = HugepageSize::ALL.into_iter().filter_map(pages_of).collect();
    let meminfo: String = parse(&dir.join("meminfo")).unwrap_or_default();
    let total_kib = meminfo.split_whitespace().skip_while(|word| *word != "MemTotal:").nth(1);
    let total = ByteCount(total_kib.and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0) << 10);
    Ok(NumaNode {
        id,
        shared_cpus: all.cpus().filter(|cpu| !dedicated.contains(*cpu)).collect(),
        cores: cores.into_iter().collect(),
        memory: total.saturating_sub(hugepages.values().copied().sum()),
        hugepages,
    })
}

/// Reads a device with all functions in its IOMMU group, which VFIO gives to one guest as a whole.
fn read_device(sys: &Path, address: HostPciAddress) -> Result<PciDevice, DeviceError> {
    let file = |of: HostPciAddress, name: &str| sys.join(format!("bus/pci/devices/{of}/{name}"));
    let is_bridge = |it| {
        parse::<String>(&file(it, "class")).is_some_and(|class| class.starts_with(BRIDGE_CLASS))
    };
    let group =
        file(address, "iommu_group/devices").read_dir().map_err(|_| DeviceError::NoIommuGroup)?;
    let members = group.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let functions: BTreeSet<HostPciAddress> =
        members.filter(|it| !is_bridge(*it)).chain([address]).collect();
    for &member in &functions {
        if (HostPciAddress { function: address.function, ..member }) != address {
            return Err(DeviceError::NotIsolated(member));
        }
        if !file(member, "driver").read_link().is_ok_and(|driver| driver.ends_with("vfio-pci")) {
            return Err(DeviceError::NotVfio(member));
        }
    }
    // An unknown node is -1, which does not parse.
    Ok(PciDevice {
        functions: functions.into_iter().collect(),
        mediated: None,
        node: parse(&file(address, "numa_node")),
    })
}

/// See "VFIO Mediated devices" in the kernel's documentation.
fn read_mediated(sys: &Path, uuid: ObjectId) -> Result<PciDevice, DeviceError> {
    let link = sys.join(format!("bus/mdev/devices/{uuid}"));
    let dir = link.canonicalize().map_err(|_| DeviceError::NoMediatedDevice)?;
    // The directory is inside that of its physical device.
    let node = parse(&dir.with_file_name("numa_node"));
    Ok(PciDevice { functions: Vec::new(), mediated: Some(uuid), node })
}

pub(super) fn parse<T: FromStr>(file: &Path) -> Option<T> {
    std::fs::read_to_string(file).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates the sysfs of a host with two nodes, each with two cores of two threads.
    fn sysfs() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let write = |path: String, text: &str| {
            let path = dir.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{text}\n")).unwrap();
        };
        for (file, text) in [
            ("online", "0-1"),
            ("node0/cpulist", "0-1,4-5"),
            ("node1/cpulist", "2-3,6-7"),
            ("node1/meminfo", "Node 1 MemTotal:   8388608 kB\nNode 1 MemFree: 1 kB"),
            ("node1/hugepages/hugepages-1048576kB/nr_hugepages", "3"),
            ("node1/hugepages/hugepages-2048kB/nr_hugepages", "0"),
        ] {
            write(format!("devices/system/node/{file}"), text);
        }
        for cpu in 0..8 {
            let threads = format!("{},{}", cpu % 4, cpu % 4 + 4);
            write(format!("devices/system/cpu/cpu{cpu}/topology/thread_siblings_list"), &threads);
        }
        let gpu = "00:01.0 01:00.0 01:00.1";
        for (device, class, driver, group) in [
            ("00:01.0", "0x060400", "pcieport", gpu),
            ("01:00.0", "0x030000", "vfio-pci", gpu),
            ("01:00.1", "0x040300", "vfio-pci", gpu),
            ("02:00.0", "0x020000", "ixgbe", "02:00.0"),
            ("03:00.0", "0x030000", "vfio-pci", "03:00.0 04:00.0"),
        ] {
            let device = format!("bus/pci/devices/0000:{device}");
            write(format!("{device}/class"), class);
            write(format!("{device}/numa_node"), "1");
            for member in group.split(' ') {
                write(format!("{device}/iommu_group/devices/0000:{member}"), "");
            }
            let link = dir.path().join(device).join("driver");
            std::os::unix::fs::symlink(format!("../../drivers/{driver}"), link).unwrap();
        }
        dir
    }

    fn pci(address: &str) -> HostPciAddress {
        format!("0000:{address}").parse().unwrap()
    }

    fn offered(cpus: &str, gpus: &[&str]) -> Result<DedicatedInventory, TopologyError> {
        let devices =
            [("gpu".parse().unwrap(), gpus.iter().map(|it| DeviceId::Pci(pci(it))).collect())]
                .into();
        read(sysfs().path(), &DedicatedConfig { cpus: cpus.parse().unwrap(), devices })
    }

    #[test]
    fn dedicated_cores_and_hugepages_are_taken_out_of_their_node() {
        let expected = NumaNode {
            id: 1,
            shared_cpus: "2,6".parse().unwrap(),
            cores: vec!["3,7".parse().unwrap()],
            memory: ByteCount::gib(5),
            hugepages: [(HugepageSize::OneGib, ByteCount::gib(3))].into(),
        };
        assert_eq!(offered("3,7", &[]).unwrap().nodes[1], expected);
        assert_eq!(offered("3", &[]), Err(TopologyError::PartialCore("3,7".parse().unwrap())));
        assert_eq!(offered("8", &[]), Err(TopologyError::UnknownCpu(8)));
        assert_eq!(offered("0-7", &[]), Err(TopologyError::NoSharedCpu));
    }

    #[test]
    fn only_isolated_vfio_devices_are_offered() {
        let found = offered("", &["01:00.0", "02:00.0", "03:00.0", "09:00.0"]).unwrap();
        let gpu = PciDevice {
            functions: vec![pci("01:00.0"), pci("01:00.1")],
            mediated: None,
            node: Some(1),
        };
        assert_eq!(found.devices.into_values().collect::<Vec<_>>(), [[gpu]]);
        let shared = read_device(sysfs().path(), pci("03:00.0"));
        assert_eq!(shared, Err(DeviceError::NotIsolated(pci("04:00.0"))));
        let twice = offered("", &["01:00.0", "01:00.1"]);
        assert_eq!(twice, Err(TopologyError::DuplicateDevice(DeviceId::Pci(pci("01:00.1")))));
    }
}
