//! Binds a domain to host CPUs, NUMA nodes and hugepages. See "CPU Tuning" and "NUMA Node Tuning" in
//! libvirt's "Domain XML format".

use novacron_protocol::ByteCount;
use novacron_protocol::scheduling::dedicated::{
    CpuSet, DedicatedInventory, HugepageSize, NumaNode,
};
use novacron_protocol::scheduling::device::DeviceSource;
use novacron_protocol::wire::desired::DesiredVm;
use roxmltree::{Document, Node};

use super::xml::{XmlWriter, element, elements};

/// The host CPUs and memory that a domain may use. The default leaves the choice to the kernel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostBinding {
    /// The CPUs for all threads that are not in `vcpus`. `None` if the host dedicates no CPUs.
    pub shared_cpus: Option<CpuSet>,
    /// The host CPUs of each vCPU.
    pub vcpus: Vec<CpuSet>,
    /// The host NUMA node of each guest NUMA node.
    pub nodes: Vec<u16>,
    pub hugepages: Option<HugepageSize>,
    /// Whether virtiofsd must be able to map the guest's memory.
    pub shares_memory: bool,
}

impl HostBinding {
    /// Resolves the assignment of `vm` on a host with the given `inventory`.
    pub(crate) fn of(vm: &DesiredVm, inventory: &DedicatedInventory) -> Self {
        let shared = |only: Option<u16>| -> CpuSet {
            let is_selected = |node: &&NumaNode| only.is_none_or(|id| node.id == id);
            inventory
                .nodes
                .iter()
                .filter(is_selected)
                .flat_map(|it| it.shared_cpus.cpus())
                .collect()
        };
        let shares = vm.dedicated.as_ref().map(|it| it.nodes.as_slice()).unwrap_or_default();
        let mut vcpus = Vec::new();
        for share in shares {
            vcpus.extend((0..vm.spec.cpus.0 as usize / shares.len()).map(|at| {
                share
                    .cpus
                    .get(at)
                    .map_or_else(|| shared(Some(share.node)), |cpu| CpuSet::from_iter([*cpu]))
            }));
        }
        Self {
            shared_cpus: (inventory.cpu_count() > 0).then(|| shared(None)),
            vcpus,
            nodes: shares.iter().map(|share| share.node).collect(),
            hugepages: vm.spec.dedicated.hugepages.filter(|_| !shares.is_empty()),
            shares_memory: (vm.dedicated.iter().flat_map(|it| it.host_devices.values()))
                .any(|source| matches!(source, DeviceSource::Folder(_))),
        }
    }

    /// Renders the `vcpu` element of a domain with `max` vCPUs, of which `current` are online.
    pub(super) fn render_vcpu(&self, xml: &mut XmlWriter, current: Option<&str>, max: &str) {
        let shared = self.shared_cpus.as_ref().map(CpuSet::to_string);
        let mut attributes = vec![("placement", "static")];
        attributes.extend(shared.as_deref().map(|cpus| ("cpuset", cpus)));
        attributes.extend(current.map(|current| ("current", current)));
        xml.leaf("vcpu", &attributes, max);
    }

    /// Renders the `cputune`, `numatune` and `memoryBacking` elements.
    pub(super) fn render_tuning(&self, xml: &mut XmlWriter) {
        if self.nodes.is_empty() {
            return self.render_memory_backing(xml);
        }
        xml.open("cputune", &[]);
        for (vcpu, cpus) in self.vcpus.iter().enumerate() {
            render_pin(xml, vcpu, cpus);
        }
        xml.close("cputune");
        xml.open("numatune", &[]);
        for (cell, node) in self.nodes.iter().enumerate() {
            self.render_memory_node(xml, cell, *node);
        }
        xml.close("numatune");
        self.render_memory_backing(xml);
    }

    fn render_memory_backing(&self, xml: &mut XmlWriter) {
        if self.hugepages.is_none() && !self.shares_memory {
            return;
        }
        xml.open("memoryBacking", &[]);
        if let Some(size) = self.hugepages {
            xml.open("hugepages", &[]);
            xml.empty("page", &[("size", &page_kib(size)), ("unit", "KiB")]);
            xml.close("hugepages");
        }
        // With memfd, the host needs no hugetlbfs mount for each page size.
        xml.empty("source", &[("type", "memfd")]);
        if self.shares_memory {
            xml.empty("access", &[("mode", "shared")]);
        }
        xml.close("memoryBacking");
    }

    fn render_memory_node(&self, xml: &mut XmlWriter, cell: usize, node: u16) {
        // Unbound VMs can fill a node's ordinary memory. A strict policy would then invoke the OOM
        // killer although other nodes have room.
        let mode = if self.hugepages.is_some() { "strict" } else { "preferred" };
        let (cell, node) = (cell.to_string(), node.to_string());
        xml.empty("memnode", &[("cellid", &cell), ("mode", mode), ("nodeset", &node)]);
    }

    /// Renders the guest's NUMA nodes, which divide the vCPUs and `memory` evenly.
    pub(super) fn render_guest_nodes(&self, xml: &mut XmlWriter, memory: ByteCount) {
        let count = self.nodes.len();
        let Some(vcpus) = self.vcpus.len().checked_div(count).filter(|it| *it > 0) else { return };
        let memory = (memory.0 / count as u64).to_string();
        xml.open("numa", &[]);
        for cell in 0..count {
            let (id, cpus) =
                (cell.to_string(), format!("{}-{}", cell * vcpus, (cell + 1) * vcpus - 1));
            xml.empty("cell", &[("id", &id), ("cpus", &cpus), ("memory", &memory), ("unit", "b")]);
        }
        xml.close("numa");
    }

    /// Renders the counterpart of a migrating guest's `cputune`, `numatune` or `memoryBacking`. It binds
    /// only the vCPUs and nodes that `theirs` does, because the guest may predate a change of its spec.
    pub(super) fn render_like(&self, xml: &mut XmlWriter, theirs: Node<'_, '_>) {
        if element(theirs, "hugepages").is_some() {
            return self.render_memory_backing(xml);
        }
        let tag = theirs.tag_name().name();
        xml.open(tag, &[]);
        for part in elements(theirs) {
            let index = |name: &str| part.attribute(name)?.parse::<usize>().ok();
            if let Some((vcpu, cpus)) = index("vcpu").and_then(|at| Some((at, self.vcpus.get(at)?)))
            {
                render_pin(xml, vcpu, cpus);
            }
            if let Some((cell, node)) =
                index("cellid").and_then(|at| Some((at, self.nodes.get(at)?)))
            {
                self.render_memory_node(xml, cell, *node);
            }
        }
        xml.close(tag);
    }

    /// Whether the domain in the snapshot `xml` has this binding's vCPU pins, nodes and page size.
    pub(super) fn matches_snapshot(&self, xml: &str) -> bool {
        let Ok(document) = Document::parse(xml) else { return false };
        let Some(domain) = element(document.root_element(), "domain") else { return false };
        let values = |tag: &'static str, name: &'static str| {
            let tagged = domain.descendants().filter(move |it| it.has_tag_name(tag));
            tagged.filter_map(move |it| it.attribute(name))
        };
        values("vcpupin", "cpuset").eq(self.vcpus.iter().map(CpuSet::to_string))
            && values("memnode", "nodeset").eq(self.nodes.iter().map(u16::to_string))
            && values("page", "size").eq(self.hugepages.map(page_kib))
    }
}

fn render_pin(xml: &mut XmlWriter, vcpu: usize, cpus: &CpuSet) {
    xml.empty("vcpupin", &[("vcpu", &vcpu.to_string()), ("cpuset", &cpus.to_string())]);
}

fn page_kib(size: HugepageSize) -> String {
    (size.bytes().0 >> 10).to_string()
}
