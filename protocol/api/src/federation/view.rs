//! The combined view of a cluster and its peers.

use novacron_protocol::federation::summary::{HostOutline, VmOutline};
use novacron_protocol::host::{Connectivity, ResourceAmounts};
use novacron_protocol::metrics::alert::AlertView;
use novacron_protocol::scheduling::cost::{CostEstimate, Money};
use novacron_protocol::{ByteCount, Name, VcpuCount};
use serde::{Deserialize, Serialize};

/// The cluster that an entry of the combined view comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ViewSource {
    /// The name of the responding cluster, or of one of its peers.
    pub cluster: Name,
    /// Whether this is the responding cluster.
    pub local: bool,
    /// If `false`, the entry is the last known state.
    pub reachable: bool,
    /// Time since the entry was read from its cluster; `null` if nothing has been read yet.
    pub age_ms: Option<u64>,
}

/// A VM in any cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FederatedVm {
    #[serde(flatten)]
    pub source: ViewSource,
    #[serde(flatten)]
    pub vm: VmOutline,
}

/// A host in any cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FederatedHost {
    #[serde(flatten)]
    pub source: ViewSource,
    #[serde(flatten)]
    pub host: HostOutline,
}

/// A firing alert in any cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FederatedAlert {
    #[serde(flatten)]
    pub source: ViewSource,
    #[serde(flatten)]
    pub alert: AlertView,
}

/// The totals of a cluster, limited to what the caller may read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FederatedCluster {
    #[serde(flatten)]
    pub source: ViewSource,
    /// Round-trip time from the responding member.
    pub rtt_ms: Option<u64>,
    /// The selected projects that this cluster shows.
    pub projects: Vec<Name>,
    /// Number of VMs in those projects.
    pub vms: u32,
    /// The price of those VMs.
    pub cost: CostEstimate,
    /// The cost of those projects in the last 30 UTC days, including today.
    pub cost_30_days: Money,
    /// `null` if the caller may not read the cluster's hosts.
    pub hosts: Option<HostTotals>,
    /// Number of firing alerts.
    pub alerts: usize,
}

/// The hosts of a cluster, and the resources of those that are connected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostTotals {
    pub total: usize,
    pub connected: usize,
    pub capacity: ResourceAmounts,
    pub allocated: ResourceAmounts,
}

impl HostTotals {
    pub fn of(hosts: &[HostOutline]) -> Self {
        let plus = |a: ResourceAmounts, b: ResourceAmounts| ResourceAmounts {
            cpus: VcpuCount(a.cpus.0.saturating_add(b.cpus.0)),
            memory: ByteCount(a.memory.0.saturating_add(b.memory.0)),
            disk: ByteCount(a.disk.0.saturating_add(b.disk.0)),
        };
        let mut totals = Self { total: hosts.len(), ..Self::default() };
        for host in hosts.iter().filter(|host| host.connectivity == Connectivity::Connected) {
            totals.connected += 1;
            totals.capacity = plus(totals.capacity, host.capacity);
            totals.allocated = plus(totals.allocated, host.allocated);
        }
        totals
    }

    /// The free share of the CPUs or of the memory, whichever is smaller, from 0 to 1000.
    pub fn free_permille(&self) -> u32 {
        let free = |all: u64, used: u64| {
            (u128::from(all.saturating_sub(used)) * 1000 / u128::from(all.max(1))) as u32
        };
        let (all, used) = (self.capacity, self.allocated);
        free(all.cpus.0.into(), used.cpus.0.into()).min(free(all.memory.0, used.memory.0))
    }
}
