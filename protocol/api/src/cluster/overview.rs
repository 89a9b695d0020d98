//! A summary of the fleet, limited to what the caller may read.

use std::collections::BTreeMap;

use novacron_protocol::host::{Connectivity, ResourceAmounts};
use novacron_protocol::metrics::alert::AlertSeverity;
use novacron_protocol::{HostId, Name, VcpuCount, VmRef};
use serde::{Deserialize, Serialize};

use crate::event::EventView;
use crate::migration::MigrationView;

/// Response to `GET /overview`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Overview {
    /// Name of the cluster.
    pub cluster: String,
    /// Up to 50 problems, most severe first.
    pub problems: Vec<OverviewProblem>,
    pub problems_total: usize,
    pub vms: OverviewVms,
    /// `null` if the caller may not read hosts.
    pub capacity: Option<OverviewCapacity>,
    /// The hosts by site and name; empty if the caller may not read hosts.
    pub hosts: Vec<OverviewHost>,
    pub usage: OverviewUsage,
    /// The VMs that used the most CPU time in the last minute, highest first.
    pub busiest: Vec<BusyVm>,
    /// Up to 50 migrations, without their progress and forecast.
    pub migrations: Vec<OverviewMigration>,
    /// The latest events, newest first.
    pub events: Vec<EventView>,
    /// The reasons why measured values are missing or incomplete.
    pub warnings: Vec<String>,
}

/// A condition that needs an operator's attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct OverviewProblem {
    pub severity: AlertSeverity,
    pub kind: ProblemSubject,
    /// Name of the affected object, or of the alert's rule.
    pub name: Name,
    /// `null` if the cluster owns the object.
    pub project: Option<Name>,
    pub message: String,
    /// What to do about it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

/// The kind of object that has a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema)]
pub enum ProblemSubject {
    Cluster,
    Member,
    Host,
    Alert,
    Vm,
    InstanceGroup,
    RecoveryPlan,
    Network,
    Pool,
    Image,
    Schedule,
    Repository,
    Backup,
    Blueprint,
    GitSource,
}

/// Totals of the selected VMs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct OverviewVms {
    pub total: usize,
    /// Number of VMs in each state that occurs.
    pub states: BTreeMap<String, usize>,
    /// Resources that the placed VMs reserve.
    pub allocated: ResourceAmounts,
}

/// Resources of the connected hosts.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct OverviewCapacity {
    pub total: ResourceAmounts,
    pub allocated: ResourceAmounts,
}

/// The state and load of a host.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct OverviewHost {
    pub id: HostId,
    pub name: Name,
    pub site: Option<String>,
    pub connectivity: Connectivity,
    pub cordoned: bool,
    pub draining: bool,
    pub vms: u32,
    /// `null` until the agent first connects.
    pub capacity: Option<ResourceAmounts>,
    pub allocated: ResourceAmounts,
    /// Mean number of busy CPUs in the last minute.
    pub cpu_cores: Option<f64>,
    pub memory_used_bytes: Option<f64>,
    /// The link from the responding member; `null` if it has no session with the host.
    pub link: Option<OverviewLink>,
}

/// The quality of a link between a member and a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct OverviewLink {
    pub rtt_us: u64,
    /// Packet loss since the session began, in parts per million.
    pub loss_ppm: u64,
    /// Estimated bandwidth; 0 until measured.
    pub bandwidth_bps: u64,
}

/// Total use by the selected VMs in the last 15 minutes. Values are `null` without samples.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct OverviewUsage {
    /// The time of each value, in milliseconds since the Unix epoch.
    pub times_ms: Vec<u64>,
    /// Mean number of busy CPUs.
    pub cpu_cores: Vec<Option<f64>>,
    /// Resident memory on the hosts.
    pub memory_bytes: Vec<Option<f64>>,
}

/// A VM with its CPU use.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BusyVm {
    pub vm: VmRef,
    pub project: Name,
    pub cpus: VcpuCount,
    /// Mean number of busy vCPUs in the last minute.
    pub cpu_cores: f64,
}

/// A VM that is migrating.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct OverviewMigration {
    pub vm: VmRef,
    pub project: Name,
    pub migration: MigrationView,
}
