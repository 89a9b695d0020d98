//! The description of a domain on this host, with images resolved to file paths and NICs to host
//! networks.

use std::collections::BTreeMap;
use std::path::PathBuf;

use novacron_protocol::network::mac::MacAddress;
use novacron_protocol::scheduling::dedicated::PciDevice;
use novacron_protocol::scheduling::device::DeviceSource;
use novacron_protocol::storage::pool::DiskCache;
use novacron_protocol::vm::{
    BootDevice, Chipset, CpuFeatures, DiskBus, HardwareVersion, IoLimits, NicModel, Platform,
    VmSpec,
};
use novacron_protocol::{ByteCount, Generation, LocalName, Name, VcpuCount, VmId};

use crate::disk::DiskLocation;
use crate::disk::link::DiskFormat;
use crate::disk::native::NativeDisk;
use crate::hypervisor::binding::HostBinding;

/// Input for rendering a domain's XML.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DomainSpec {
    pub vm: VmId,
    pub name: Name,
    pub revision: Generation,
    /// The placement epoch, with which this host claims RBD images.
    pub epoch: u64,
    /// Number of reverts and in-place restores, each of which changes the generation id.
    pub rollbacks: u32,
    pub hardware_version: HardwareVersion,
    pub cpus: VcpuCount,
    /// Maximum number of vCPUs that can be hot-plugged.
    pub cpus_max: VcpuCount,
    pub memory: ByteCount,
    /// Maximum memory that the balloon can give the running guest.
    pub memory_max: ByteCount,
    /// The size to which memory modules can bring the running guest.
    pub memory_hotplug_max: Option<ByteCount>,
    pub cpu_model: Option<LocalName>,
    /// CPU features to enable on top of a named `cpu_model`.
    pub cpu_features: CpuFeatures,
    pub machine: Option<LocalName>,
    pub platform: Platform,
    pub boot_order: Vec<BootDevice>,
    /// Path of the UEFI variable store. The hypervisor creates the file if it is missing.
    pub nvram: Option<PathBuf>,
    pub kernel: Option<KernelBoot>,
    /// The domain's disks, starting with the root disk.
    pub disks: Vec<DomainDisk>,
    /// The NovaCron-managed disks to detach. An attached disk that is in neither this list nor
    /// `disks` was added outside NovaCron and is left alone.
    pub detaching: Vec<DiskLocation>,
    /// Whether a failed disk read pauses the guest instead of reaching it.
    pub pauses_on_read_error: bool,
    pub cdroms: Vec<DomainCd>,
    pub nics: Vec<DomainNic>,
    pub binding: HostBinding,
    /// The host devices to pass through.
    pub pci_devices: Vec<PciDevice>,
    /// The host's named devices. Those on USB are attached only once the guest runs.
    pub host_devices: BTreeMap<Name, DeviceSource>,
    /// Log file for the serial console, or `None` for no console.
    pub console_log: Option<PathBuf>,
}

/// A Linux kernel that is booted without a boot loader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KernelBoot {
    pub kernel: PathBuf,
    pub initrd: Option<PathBuf>,
    pub cmdline: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DomainDisk {
    pub kind: DiskKind,
    pub location: DiskLocation,
    pub format: DiskFormat,
    /// Whether the file belonged to an adopted domain. It may then have any backing chain.
    pub is_linked: bool,
    /// Whether the disk is in a shared pool.
    pub is_shared: bool,
    pub bus: DiskBus,
    /// Never [`DiskCache::Auto`].
    pub cache: DiskCache,
    /// Name exposed to the guest as the disk's serial number.
    pub name: Option<Name>,
    /// Virtual size of the disk, if the VM's spec sets one.
    pub size: Option<ByteCount>,
    pub limits: IoLimits,
    /// Position on the bus, which determines the target name.
    pub slot: u8,
    /// PCI position of a virtio disk. `None` lets libvirt choose.
    pub pci_slot: Option<u8>,
}

/// A CD drive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DomainCd {
    /// The ISO file, which is shared with other VMs. `None` if the drive is empty.
    pub path: Option<PathBuf>,
    /// Position on the bus, which determines the target name.
    pub slot: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskKind {
    /// A writable disk owned by the VM.
    Writable,
    /// The cloud-init seed image. Raw and read-only.
    Seed,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DomainNic {
    pub mac: MacAddress,
    pub link: NicLink,
    pub vlan: Option<u16>,
    pub model: NicModel,
    /// PCI position. `None` lets libvirt choose.
    pub pci_slot: Option<u8>,
}

/// The host network that a NIC attaches to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NicLink {
    /// This host's default network. The hypervisor driver chooses the actual bridge or network.
    HostDefault,
    Bridge(LocalName),
    /// The bridge of a managed network. Firewall rules refer to `tap`, and `mtu` is in bytes.
    Managed {
        bridge: String,
        tap: String,
        mtu: u16,
    },
    /// An Open vSwitch bridge.
    OpenVswitch(LocalName),
    /// A libvirt network.
    Network(LocalName),
    /// QEMU user-mode networking: outbound connections only.
    User,
}

impl DomainSpec {
    /// Returns the limit for hotplug, unless the guest starts with that much memory.
    pub(super) fn hotplug_limit(&self) -> Option<ByteCount> {
        self.memory_hotplug_max.filter(|max| *max > self.memory)
    }

    /// Creates a minimal domain with no disks or NICs.
    pub fn new(vm: VmId, cpus: VcpuCount, memory: ByteCount) -> Self {
        let name = format!("vm-{vm}").parse().expect("`vm-` and a UUID form a valid name");
        let defaults = VmSpec::new(cpus, memory, None);
        Self {
            vm,
            name,
            revision: Generation(0),
            epoch: 0,
            rollbacks: 0,
            hardware_version: HardwareVersion::V1,
            cpus,
            cpus_max: cpus,
            memory,
            memory_max: memory,
            memory_hotplug_max: None,
            cpu_model: None,
            cpu_features: CpuFeatures::default(),
            machine: None,
            platform: defaults.platform(),
            boot_order: defaults.boot_order,
            nvram: None,
            kernel: None,
            disks: Vec::new(),
            detaching: Vec::new(),
            pauses_on_read_error: false,
            cdroms: Vec::new(),
            nics: Vec::new(),
            binding: HostBinding::default(),
            pci_devices: Vec::new(),
            host_devices: BTreeMap::new(),
            console_log: None,
        }
    }

    /// Returns the family of the domain's machine type on this host.
    pub fn chipset(&self) -> Chipset {
        match cfg!(target_arch = "aarch64") {
            true => Chipset::Virt,
            false => Chipset::of(self.machine.as_ref()),
        }
    }

    /// Lists the domain's disks, including those to detach.
    pub(crate) fn locations(&self) -> Vec<DiskLocation> {
        self.disks.iter().map(|disk| &disk.location).chain(&self.detaching).cloned().collect()
    }

    /// Creates a diskless domain for probing whether KVM works.
    pub(crate) fn probe(vm: VmId) -> Self {
        let name = format!("novacron-probe-{vm}")
            .parse()
            .expect("the prefix and a UUID form a valid name");
        Self { name, ..Self::new(vm, VcpuCount(1), ByteCount::mib(32)) }
    }
}

impl DomainDisk {
    /// Whether a migration transfers the disk's data.
    pub fn is_copied(&self) -> bool {
        self.kind == DiskKind::Writable && !self.is_shared
    }

    /// Creates the cloud-init seed disk. Its target is `vdz`, which no other disk can have.
    pub fn seed(path: PathBuf) -> Self {
        Self {
            kind: DiskKind::Seed,
            format: DiskFormat::Raw,
            slot: b'z' - b'a',
            ..Self::writable(path.into())
        }
    }

    /// Creates a writable disk with the default bus and cache mode.
    pub fn writable(location: DiskLocation) -> Self {
        Self {
            kind: DiskKind::Writable,
            format: location.native().map_or(DiskFormat::Qcow2, NativeDisk::format),
            location,
            is_linked: false,
            is_shared: false,
            bus: DiskBus::default(),
            cache: DiskCache::Writeback,
            name: None,
            size: None,
            limits: IoLimits::default(),
            slot: 0,
            pci_slot: None,
        }
    }
}
