//! Inventory and health of a hypervisor host.

pub mod system;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use strum::{Display, IntoStaticStr};

use self::system::SystemSummary;
use crate::encoding::intern::Interner;
use crate::network::NetworkReport;
use crate::scheduling::cloud::CloudOffer;
use crate::scheduling::dedicated::DedicatedInventory;
use crate::scheduling::device::DeviceReport;
use crate::storage::drive::DriveFaults;
use crate::storage::encryption::EncryptionReport;
use crate::storage::pool::PoolReport;
use crate::storage::trash::TrashListing;
use crate::storage::volume::Volume;
use crate::vm::{CpuFeatures, HardwareVersion};
use crate::{ByteCount, Labels, LocalName, Name, VcpuCount, VolumeId};

/// The resources that a host offers to VMs. The agent reports them on connect and on every change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostInventory {
    pub name: Name,
    /// Software version of the agent, for display.
    pub agent_version: String,
    /// Hypervisor driver and version, such as `QEMU 7.2.0 via libvirt 9.0.0 (tcg)`.
    pub hypervisor: String,
    pub capacity: HostCapacity,
    pub cpu: HostCpu,
    #[serde(default, skip_serializing_if = "crate::encoding::tagged::is_default")]
    pub dedicated: DedicatedInventory,
    /// `None` for a test hypervisor, which runs no guests and accepts any VM.
    #[serde(default, deserialize_with = "shared_platform")]
    pub platform: Option<Arc<HostPlatform>>,
    /// The local directory pools that are currently usable.
    pub pools: BTreeMap<Name, PoolCapacity>,
    /// The state of each pool in the host's desired state.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pool_reports: Vec<PoolReport>,
    /// The host's bridges and libvirt networks; `None` if the agent cannot list them all, as with
    /// Open vSwitch. The scheduler then does not check that this host has a VM's networks.
    pub networks: Option<HostNetworks>,
    /// `None` if the host has no network service, and therefore no managed networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub managed_networks: Option<Box<NetworkReport>>,
    /// Labels from the agent's configuration. They have no effect until an admin assigns them.
    pub labels: Labels,
    /// Address on which the agent listens for incoming VM migrations and disk replication. `None`
    /// if the agent accepts neither.
    pub address: Option<SocketAddr>,
    /// Detached volumes, sorted by id. The manager of a shared pool lists all of its volumes, and
    /// another host only those that it has made itself.
    pub volumes: Vec<Volume>,
    /// The trash of the local pools, and of the shared pools that the host manages.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trash: Vec<TrashListing>,
    /// Set if the host is an account and region of a cloud.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cloud: Option<Box<CloudOffer>>,
    /// Whether the host is stopping its guests in order to power off or reboot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_shutting_down: bool,
    /// Whether the host has no hypervisor, and only votes on the leases of its site.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_witness: bool,
    #[serde(default, skip_serializing_if = "crate::encoding::tagged::is_default")]
    pub encryption: Box<EncryptionReport>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub drive_faults: DriveFaults,
    #[serde(default, skip_serializing_if = "crate::encoding::tagged::is_default")]
    pub devices: Box<DeviceReport>,
    /// `None` if the host has no `novacron-updater`, or no apt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub system: Option<Box<SystemSummary>>,
}

crate::impl_tagged!(HostInventory);

impl HostInventory {
    /// Creates a host inventory with only a name and capacity; all other fields are empty or
    /// unknown.
    pub fn new(name: Name, capacity: HostCapacity) -> Self {
        Self {
            name,
            agent_version: String::new(),
            hypervisor: String::new(),
            capacity,
            cpu: HostCpu::default(),
            dedicated: DedicatedInventory::default(),
            platform: None,
            pools: BTreeMap::new(),
            pool_reports: Vec::new(),
            networks: None,
            managed_networks: None,
            labels: Labels::default(),
            address: None,
            volumes: Vec::new(),
            trash: Vec::new(),
            cloud: None,
            is_shutting_down: false,
            is_witness: false,
            encryption: Box::default(),
            devices: Box::default(),
            drive_faults: DriveFaults::new(),
            system: None,
        }
    }

    pub fn volume(&self, id: VolumeId) -> Option<&Volume> {
        self.volumes.iter().find(|volume| volume.id == id)
    }

    /// Returns the capacity of `pool`, or of the default location for `None`. Returns `None` for an
    /// unknown pool.
    pub fn pool_capacity(&self, pool: Option<&Name>) -> Option<PoolCapacity> {
        let shared = PoolCapacity { file_system: 0, disk: self.capacity.disk };
        let Some(pool) = pool else { return Some(shared) };
        self.pools.get(pool).map(|pool| if pool.file_system == 0 { shared } else { *pool })
    }
}

/// The physical CPUs of a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostCpu {
    /// CPU architecture, such as `x86_64` or `aarch64`.
    pub architecture: String,
    /// Number of hardware threads, before overcommit.
    pub threads: u32,
}

/// The virtual CPUs, machine types and firmware that a host can give to guests.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
#[derive(Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostPlatform {
    /// Whether guests run with KVM instead of software emulation.
    pub kvm: bool,
    /// CPU vendor, such as `Intel` or `AMD`.
    pub cpu_vendor: Option<LocalName>,
    /// Usable values of `cpu_model`, best first.
    pub cpu_models: Vec<LocalName>,
    /// The host's CPU features that a baseline can contain.
    #[schema(value_type = Vec<String>)]
    pub cpu_features: CpuFeatures,
    /// Machine types, newest first.
    pub machines: Vec<LocalName>,
    /// The machine types that a later QEMU will remove.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deprecated_machines: Vec<LocalName>,
    /// The versioned machine type that each alias, such as `q35`, stands for.
    #[schema(value_type = BTreeMap<String, String>)]
    pub machine_aliases: BTreeMap<LocalName, LocalName>,
    /// Whether UEFI firmware is installed.
    pub uefi: bool,
    /// The certificates that a new Secure Boot VM trusts; `null` if Secure Boot is unavailable.
    pub secure_boot: Option<SecureBootKeys>,
    /// Whether the host can emulate a TPM.
    pub tpm: bool,
    /// The newest hardware version that the agent can define. Omitted if it is 1.
    #[serde(default, skip_serializing_if = "crate::encoding::tagged::is_default")]
    pub hardware_version: HardwareVersion,
}

/// Decodes a platform. It takes several KiB, and most hosts of a fleet have the same one.
fn shared_platform<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Arc<HostPlatform>>, D::Error> {
    static PLATFORMS: Interner<HostPlatform> = Interner::new();
    Ok(Option::deserialize(deserializer)?.map(|platform| PLATFORMS.intern(platform)))
}

/// The newest Microsoft certificates that are enrolled in a host's UEFI variable template.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[derive(Serialize, Deserialize, Display, utoipa::ToSchema)]
pub enum SecureBootKeys {
    #[serde(rename = "microsoft-2011")]
    #[strum(serialize = "Microsoft's 2011 certificates")]
    Microsoft2011,
    #[serde(rename = "microsoft-2023")]
    #[strum(serialize = "Microsoft's 2023 certificates")]
    Microsoft2023,
    /// The template has other certificates, or cannot be read.
    #[serde(rename = "unknown")]
    #[strum(serialize = "unknown certificates")]
    Unknown,
}

impl SecureBootKeys {
    /// Tells users the consequence of [`Self::Microsoft2011`] and its remedy.
    pub const OUTDATED_HINT: &str = "boot loaders signed only with the 2023 certificates will not \
        start; install an ovmf package that has them before you create Secure Boot VMs";
}

/// Disk space that VMs may use in a storage pool. The space is counted per file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolCapacity {
    /// Number that identifies the pool's file system on this host. Several pools may share a file
    /// system. Number 0 is the file system that holds VM disks by default.
    pub file_system: u32,
    pub disk: ByteCount,
}

/// The bridges and libvirt networks that NICs can connect to on a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostNetworks {
    /// Names of the Linux bridges.
    pub bridges: BTreeSet<LocalName>,
    /// Names of the libvirt networks.
    pub networks: BTreeSet<LocalName>,
}

impl HostNetworks {
    /// Returns the total number of bridges and libvirt networks.
    pub fn count(&self) -> usize {
        self.bridges.len() + self.networks.len()
    }
}

/// Resources that the scheduler may allocate to VMs, excluding those reserved for the host itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[derive(Encode, Decode, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostCapacity {
    /// Number of vCPUs that may be allocated to VMs, including CPU overcommit.
    pub cpus: VcpuCount,
    pub memory: ByteCount,
    /// Size of the file system that holds VM disks by default.
    pub disk: ByteCount,
}

/// Utilization summary sent with every heartbeat. It is the only live data that placement uses.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[derive(Encode, Decode, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostSummary {
    /// Utilization of all host CPUs in thousandths, from 0 (idle) to 1000 (fully busy).
    pub cpu_busy_permille: u16,
    pub memory_used: ByteCount,
    pub disk_used: ByteCount,
    pub vms_running: u32,
}

/// Whether the agent can reach its hypervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema)]
pub enum HypervisorHealth {
    Ready,
    /// libvirtd is not responding. VMs keep running but cannot be managed.
    Unreachable,
}

/// Connection state of a host's agent, in lifecycle order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize)]
#[serde(rename_all = "kebab-case")]
#[derive(Deserialize, utoipa::ToSchema, Display, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Connectivity {
    /// The host has joined, but its agent has not connected yet.
    Joining,
    Connected,
    /// The agent is unreachable. The host's VMs may still be running.
    Disconnected,
    /// The host is fenced, or an operator confirmed that it is off. Never inferred from missed
    /// heartbeats alone.
    Down,
}

impl Connectivity {
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Amounts of CPU, memory and disk space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ResourceAmounts {
    /// Virtual CPUs.
    pub cpus: VcpuCount,
    pub memory: ByteCount,
    pub disk: ByteCount,
}
