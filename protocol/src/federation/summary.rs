//! The summaries that peers exchange for the combined view of all clusters.

use serde::{Deserialize, Serialize};

use crate::host::{Connectivity, ResourceAmounts};
use crate::metrics::alert::AlertView;
use crate::scheduling::cost::Money;
use crate::vm::VmStatus;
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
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
