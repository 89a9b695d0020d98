//! Inventory and health of a hypervisor host.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::storage::volume::Volume;
use crate::vm::LocalName;
use crate::{ByteCount, Labels, Name, VcpuCount, VolumeId};

/// The resources that a host offers to VMs. The agent reports them on connect and on every change.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HostInventory {
    pub name: Name,
    /// Software version of the agent, for display.
    pub agent_version: String,
    /// Hypervisor driver and version, such as `QEMU 7.2.0 via libvirt 9.0.0 (tcg)`.
    pub hypervisor: String,
    pub capacity: HostCapacity,
    pub labels: Labels,
    /// Address at which the agent accepts migrations and replicas; `None` if it accepts none.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub address: Option<SocketAddr>,
    /// Detached volumes, sorted by id.
    pub volumes: Vec<Volume>,
}

impl HostInventory {
    pub fn volume(&self, id: VolumeId) -> Option<&Volume> {
        self.volumes.iter().find(|volume| volume.id == id)
    }

    /// Its pools for disks, as its labels have them.
    pub fn pools(&self) -> BTreeMap<Name, PoolCapacity> {
        let pool = |(key, value): (&str, &str)| {
            let name = key.strip_prefix(POOL_LABEL)?.parse().ok()?;
            Some((name, PoolCapacity::from_label(value)))
        };
        self.labels.iter().filter_map(pool).collect()
    }

    /// Returns the capacity of `pool`, or of the default location for `None`. Returns `None` for an
    /// unknown pool.
    pub fn pool_capacity(&self, pool: Option<&Name>) -> Option<PoolCapacity> {
        let shared = PoolCapacity { file_system: 0, disk: self.capacity.disk };
        let Some(pool) = pool else { return Some(shared) };
        let room = PoolCapacity::from_label(self.labels.value(&pool_label(pool))?);
        Some(if room.file_system == 0 { shared } else { room })
    }
}

const POOL_LABEL: &str = "pool/";

/// The label by which a host says that it has the pool `name` for disks; its value is a [`Room`].
pub fn pool_label(name: &Name) -> String {
    format!("{POOL_LABEL}{name}")
}

/// What placement may hand out of a file system. As a label's value: `107374182400:1`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolCapacity {
    /// Pools with the same number share it; 0 is that of the VMs' other files.
    pub file_system: u32,
    pub disk: ByteCount,
}

impl PoolCapacity {
    /// Of a pool whose host does not say what it has: no disk is too large.
    const UNKNOWN: Self = Self { file_system: u32::MAX, disk: ByteCount(u64::MAX) };

    fn from_label(value: &str) -> Self {
        let parts = value.split_once(':').and_then(|(disk, file_system)| {
            Some(Self {
                file_system: file_system.parse().ok()?,
                disk: ByteCount(disk.parse().ok()?),
            })
        });
        parts.unwrap_or(Self::UNKNOWN)
    }

    pub fn to_label(self) -> String {
        format!("{}:{}", self.disk.0, self.file_system)
    }
}

/// A host with this label has one for each of its bridges and networks: what has none is not there. Of a
/// host without it nothing is known.
pub const NETWORKS_LABEL: &str = "networks/known";

/// The label by which a host says that it has the bridge `name`.
pub fn bridge_label(name: &LocalName) -> String {
    format!("bridge/{name}")
}

/// The label by which a host says that its libvirt has the network `name`.
pub fn network_label(name: &LocalName) -> String {
    format!("network/{name}")
}

/// Resources that the scheduler may allocate, excluding the host's reserve.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HostCapacity {
    /// Virtual CPUs, overcommit included.
    pub cpus: VcpuCount,
    pub memory: ByteCount,
    /// Size of the file system that holds VM disks by default.
    pub disk: ByteCount,
}

/// Utilization summary sent with every heartbeat. It is the only live data that placement uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HostSummary {
    /// Utilization of all CPUs, from 0 to 1000.
    pub cpu_busy_permille: u16,
    pub memory_used: ByteCount,
    pub disk_used: ByteCount,
    pub vms_running: u32,
}

/// Whether the agent can reach its hypervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum HypervisorHealth {
    Ready,
    /// libvirtd is not responding. VMs keep running but cannot be managed.
    Unreachable,
}

/// Connection state of a host's agent, in lifecycle order.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Joining => "joining",
            Self::Connected => "connected",
            Self::Disconnected => "disconnected",
            Self::Down => "down",
        }
    }
}

impl fmt::Display for Connectivity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}
