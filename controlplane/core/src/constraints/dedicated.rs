//! Chooses the NUMA nodes, cores and devices of a VM on a host.
//!
//! A host's free resources are its inventory minus the assignments of its VMs. They are computed
//! only for VMs that request dedicated resources.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use novacron_protocol::scheduling::dedicated::{
    CpuSet, DedicatedAssignment, DedicatedInventory, DedicatedPoolView, HugepageSize,
    NodeAssignment, NumaNode, PciDevice,
};
use novacron_protocol::scheduling::device::DeviceSource;
use novacron_protocol::vm::VmSpec;
use novacron_protocol::{ByteCount, HostId, Name, VmId};

use crate::resources::host::Host;
use crate::resources::vm::Vm;
use crate::state::State;

/// A dedicated resource that a host lacks. The messages reveal only the VM's own request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DedicatedShortage {
    #[error("it has no device pool {0}")]
    PoolMissing(Name),
    #[error("its device pool {pool} lacks {wanted} free device(s)")]
    Devices { pool: Name, wanted: u32 },
    #[error("it lacks {nodes} NUMA node(s) with {wanted} free dedicated CPU(s)")]
    PinnedCpus { nodes: u32, wanted: u32 },
    #[error("it lacks {nodes} NUMA node(s) with {wanted} shared CPU(s)")]
    SharedCpus { nodes: u32, wanted: u32 },
    #[error("it lacks {nodes} NUMA node(s) with enough CPUs and {wanted} in free {size} hugepages")]
    Hugepages { nodes: u32, wanted: ByteCount, size: HugepageSize },
    #[error("it lacks {nodes} NUMA node(s) with enough CPUs and {wanted} of free memory")]
    Memory { nodes: u32, wanted: ByteCount },
    #[error("it offers no device {0} to the VM's project")]
    NotOffered(Name),
    #[error("its device {0} belongs to another VM")]
    NotFree(Name),
}

/// Returns the dedicated resource that `host` lacks for `vm`, if any. Resources that the VM already
/// has there count as free.
pub fn shortage(state: &State, vm: &Vm, host: &Host) -> Option<DedicatedShortage> {
    if !vm.needs_assignment() {
        return None;
    }
    choose_on(state, vm, host).err()
}

/// Returns the dedicated resource that `host` would lack for `vm` even without other VMs.
pub(crate) fn shortage_if_empty(vm: &Vm, host: &Host) -> Option<DedicatedShortage> {
    choose(vm, host, &host.status.inventory.as_ref()?.dedicated).err()
}

/// Lists the total and free amount of each dedicated resource of `host`.
pub fn pools(state: &State, host: &Host) -> Vec<DedicatedPoolView> {
    let Some(inventory) = &host.status.inventory else { return Vec::new() };
    let totals = amounts(&inventory.dedicated);
    let exclusive = host.spec.devices.iter().filter(|device| !device.source.is_shared());
    let named = exclusive.map(|device| DedicatedPoolView {
        resource: format!("host-devices/{}", device.name),
        node: None,
        total: 1,
        free: holders(state, host, &device.name).next().is_none().into(),
    });
    if totals.iter().all(|(.., total)| *total == 0) {
        return named.collect();
    }
    let pairs = totals.into_iter().zip(amounts(&free(state, host, None)));
    pairs
        .map(|((resource, node, total), (_, _, free))| DedicatedPoolView {
            resource,
            node,
            total,
            free,
        })
        .filter(|pool| pool.total > 0)
        .chain(named)
        .collect()
}

/// Returns the VMs that have the device `name` of `host`.
pub(crate) fn holders<'a>(
    state: &'a State,
    host: &Host,
    name: &Name,
) -> impl Iterator<Item = &'a Vm> {
    let id = host.meta.id;
    let has_it = move |it: &DedicatedAssignment| it.host_devices.contains_key(name);
    state.vms_on(id).filter(move |vm| vm.assignment_on(id).is_some_and(has_it))
}

/// Lists each resource in `inventory` with its NUMA node and amount.
fn amounts(inventory: &DedicatedInventory) -> Vec<(String, Option<u16>, u64)> {
    let mut amounts = Vec::new();
    for node in &inventory.nodes {
        amounts.push(("cpus".to_owned(), Some(node.id), node.cpu_count().into()));
        for (size, memory) in &node.hugepages {
            amounts.push((format!("hugepages-{size}"), Some(node.id), memory.0 / size.bytes().0));
        }
    }
    for (pool, devices) in &inventory.devices {
        amounts.push((format!("devices/{pool}"), None, devices.len() as u64));
    }
    amounts
}

impl State {
    /// Chooses and records the dedicated resources of a VM on `host`, replacing any that it had
    /// there. The caller must have checked that there is no [`shortage`].
    pub(crate) fn assign_dedicated(&mut self, id: VmId, host_id: HostId) {
        let is_affected = |vm: &&Vm| vm.needs_assignment() || !vm.status.dedicated.is_empty();
        let Some(vm) = self.vm(id).filter(is_affected) else { return };
        let host = self.host(host_id).filter(|_| vm.needs_assignment());
        let chosen = host.and_then(|host| choose_on(self, vm, host).ok());
        let other = vm.hosts().find(|other| *other != host_id);
        self.resources.vms.modify(id, self.applied, |_, status| {
            status.dedicated.retain(|(host, _)| Some(*host) == other);
            status.dedicated.extend(chosen.map(|chosen| (host_id, chosen)));
        });
    }
}

/// Returns the inventory of `host` without the resources of its VMs, apart from the VM `except`.
fn free(state: &State, host: &Host, except: Option<VmId>) -> DedicatedInventory {
    let inventory = host.status.inventory.as_ref();
    let mut free = inventory.map(|inventory| inventory.dedicated.clone()).unwrap_or_default();
    for vm in state.vms_on(host.meta.id).filter(|vm| Some(vm.meta.id) != except) {
        let Some(taken) = vm.assignment_on(host.meta.id) else { continue };
        for pool in free.devices.values_mut() {
            pool.retain(|device| !taken.devices.iter().any(|it| it.overlaps(device)));
        }
        for share in &taken.nodes {
            for node in &mut free.nodes {
                // A core's threads share caches and execution units, so one VM gets all of them.
                node.cores.retain(|core| !share.cpus.iter().any(|cpu| core.contains(*cpu)));
                let memory = match vm.spec.dedicated.hugepages {
                    _ if node.id != share.node => None,
                    Some(size) => node.hugepages.get_mut(&size),
                    None => Some(&mut node.memory),
                };
                if let Some(memory) = memory {
                    *memory = memory.saturating_sub(share.memory);
                }
            }
        }
    }
    free
}

/// Chooses among the resources of `host` that no other VM has.
fn choose_on(
    state: &State,
    vm: &Vm,
    host: &Host,
) -> Result<DedicatedAssignment, DedicatedShortage> {
    let chosen = choose(vm, host, &free(state, host, Some(vm.meta.id)))?;
    let is_taken = |(name, source): &(&Name, &DeviceSource)| {
        !source.is_shared() && holders(state, host, name).any(|it| it.meta.id != vm.meta.id)
    };
    match chosen.host_devices.iter().find(is_taken) {
        Some((name, _)) => Err(DedicatedShortage::NotFree(name.clone())),
        None => Ok(chosen),
    }
}

/// Returns those of the host devices of `vm` that `host` offers to it. An unplugged device counts too,
/// so that a loose cable never keeps a VM from running.
pub(crate) fn offered_devices(vm: &Vm, host: &Host) -> BTreeMap<Name, DeviceSource> {
    let names = vm.spec.dedicated.host_devices.iter();
    let offered = names.filter_map(|name| host.spec.device_for(&vm.meta.project, name));
    offered.map(|it| (it.name.clone(), it.source.clone())).collect()
}

fn choose(
    vm: &Vm,
    host: &Host,
    free: &DedicatedInventory,
) -> Result<DedicatedAssignment, DedicatedShortage> {
    let spec = &vm.spec;
    let nodes = choose_nodes(spec, free)?;
    let mut devices = Vec::new();
    for (pool, &wanted) in &spec.dedicated.devices {
        let missing = || DedicatedShortage::PoolMissing(pool.clone());
        let mut offered: Vec<&PciDevice> =
            free.devices.get(pool).ok_or_else(missing)?.iter().collect();
        if offered.len() < wanted as usize {
            return Err(DedicatedShortage::Devices { pool: pool.clone(), wanted });
        }
        offered.sort_by_key(|it| (nodes.iter().all(|own| Some(own.node) != it.node), it.node));
        devices.extend(offered.into_iter().take(wanted as usize).cloned());
    }
    let host_devices = offered_devices(vm, host);
    match spec.dedicated.host_devices.iter().find(|name| !host_devices.contains_key(*name)) {
        Some(name) => Err(DedicatedShortage::NotOffered(name.clone())),
        None => Ok(DedicatedAssignment { nodes, devices, host_devices }),
    }
}

/// Prefers nodes with the requested devices. Among those, pinned VMs take the fullest node that
/// fits, which keeps room for large ones. Unpinned VMs take the emptiest, because they compete for
/// its CPUs.
fn choose_nodes(
    spec: &VmSpec,
    free: &DedicatedInventory,
) -> Result<Vec<NodeAssignment>, DedicatedShortage> {
    let (request, nodes) = (&spec.dedicated, spec.dedicated.node_count());
    let Some(cpus) = spec.cpus.0.checked_div(nodes) else { return Ok(Vec::new()) };
    let memory = ByteCount(spec.memory.0 / u64::from(nodes));
    let cpus_of =
        |node: &NumaNode| if request.cpus { node.cpu_count() } else { node.shared_cpus.count() };
    let mut fitting: Vec<&NumaNode> = free.nodes.iter().filter(|it| cpus_of(it) >= cpus).collect();
    if fitting.len() < nodes as usize {
        return Err(match request.cpus {
            true => DedicatedShortage::PinnedCpus { nodes, wanted: cpus },
            false => DedicatedShortage::SharedCpus { nodes, wanted: cpus },
        });
    }
    fitting.retain(|node| node.memory_in(request.hugepages) >= memory);
    if fitting.len() < nodes as usize {
        return Err(match request.hugepages {
            Some(size) => DedicatedShortage::Hugepages { nodes, wanted: memory, size },
            None => DedicatedShortage::Memory { nodes, wanted: memory },
        });
    }
    fitting.sort_by_key(|node| {
        let local_devices = request.devices.iter().map(|(pool, wanted)| {
            let offered = free.devices.get(pool).into_iter().flatten();
            offered.filter(|device| device.node == Some(node.id)).take(*wanted as usize).count()
        });
        let free_cpus = request.cpus.then(|| node.cpu_count());
        (
            Reverse(local_devices.sum::<usize>()),
            free_cpus,
            Reverse(node.memory_in(request.hugepages)),
        )
    });
    let pinned = if request.cpus { cpus as usize } else { 0 };
    let share = |node: &NumaNode| {
        let cpus = node.cores.iter().flat_map(CpuSet::cpus).take(pinned).collect();
        NodeAssignment { node: node.id, cpus, memory }
    };
    Ok(fitting.into_iter().take(nodes as usize).map(share).collect())
}
