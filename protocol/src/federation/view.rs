//! The summaries that peers exchange, and the combined view of all clusters that is built from them.

use serde::{Deserialize, Serialize};

use crate::api::host::ResourceAmounts;
use crate::api::metrics::alert::AlertView;
use crate::api::vm::VmStatus;
use crate::host::Connectivity;
use crate::scheduling::cost::{CostEstimate, Money};
use crate::{ByteCount, HostId, Labels, LogIndex, Name, VcpuCount, VmId};

/// Asks a peer for one page of its summary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SummaryRequest {
    /// The first page, unless the peer's state is still that of log index `known`.
    First { known: Option<LogIndex> },
    /// The VMs and hosts with higher ids than these.
    After { vm: Option<VmId>, host: Option<HostId> },
}

/// The response to a [`SummaryRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SummaryResponse {
    Unchanged,
    Page { index: LogIndex, summary: ClusterSummary, has_more: bool },
}

/// What a cluster shows to a peer. VMs and hosts are in id order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSummary {
    pub projects: Vec<ProjectSummary>,
    pub vms: Vec<VmOutline>,
    /// `None` if the peer may not read hosts.
    pub hosts: Option<Vec<HostOutline>>,
    pub alerts: Vec<AlertSummary>,
}

/// The size and cost of a project in one cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectSummary {
    pub name: Name,
    pub vms: u32,
    /// The hourly price of its VMs.
    pub hourly: Money,
    /// The cost of the last 30 UTC days, including today.
    pub cost_30_days: Money,
}

/// The main facts of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VmOutline {
    pub id: VmId,
    pub project: Name,
    pub name: Name,
    pub labels: Labels,
    pub state: VmStatus,
    /// `null` until the VM is placed.
    pub host: Option<Name>,
    pub cpus: VcpuCount,
    pub memory: ByteCount,
}

/// The main facts of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HostOutline {
    pub id: HostId,
    pub name: Name,
    pub connectivity: Connectivity,
    pub cordoned: bool,
    pub vms: u32,
    pub capacity: ResourceAmounts,
    pub allocated: ResourceAmounts,
}

/// A firing alert.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlertSummary {
    /// The project of the VM that the alert is about.
    pub project: Option<Name>,
    pub alert: AlertView,
}

/// The cluster that an entry of the combined view comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FederatedVm {
    #[serde(flatten)]
    pub source: ViewSource,
    #[serde(flatten)]
    pub vm: VmOutline,
}

/// A host in any cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FederatedHost {
    #[serde(flatten)]
    pub source: ViewSource,
    #[serde(flatten)]
    pub host: HostOutline,
}

/// A firing alert in any cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FederatedAlert {
    #[serde(flatten)]
    pub source: ViewSource,
    #[serde(flatten)]
    pub alert: AlertView,
}

/// The totals of a cluster, limited to what the caller may read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
