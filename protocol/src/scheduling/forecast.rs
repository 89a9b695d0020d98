//! Demand forecasts, right-sizing advice and the time until the cluster is full.

use serde::{Deserialize, Serialize};
use strum::Display;

use crate::api::UtcTime;
use crate::api::host::HostRef;
use crate::api::vm::VmRef;
use crate::{ByteCount, Name, VcpuCount};

/// An amount of CPU time and memory.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LoadView {
    pub cpu_cores: f64,
    pub memory_bytes: u64,
}

/// The forecast of one VM, or the sum for the VMs of a host. A VM without usable metrics counts
/// with its reservation in every value.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DemandForecast {
    /// States what the forecast is based on.
    pub summary: String,
    /// From 0 to 100.
    pub confidence_percent: u32,
    pub reserved: LoadView,
    /// The latest sample.
    pub recent: LoadView,
    pub mean: LoadView,
    /// The 99th percentile of about seven days.
    pub peak: LoadView,
    /// What placement assumes: the peak at full confidence, and the reservation at none.
    pub planned: LoadView,
    /// Mean CPU demand in each UTC hour, from midnight. Empty if no VM has usable metrics.
    pub hourly_cpu_cores: Vec<f64>,
}

/// Response to `GET /vms/{vm}/forecast`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VmForecastView {
    pub vm: VmRef,
    pub forecast: DemandForecast,
    /// Time of the latest sample; null if the metrics are missing, stale or implausible.
    pub sampled_at: Option<UtcTime>,
    pub advice: Option<SizeAdvice>,
}

/// Response to `GET /hosts/{host}/forecast`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HostForecastView {
    pub host: HostRef,
    pub forecast: DemandForecast,
    /// Logical CPUs without overcommit; null without recent metrics.
    pub online_cpus: Option<u32>,
}

/// A recommendation to resize a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SizeAdvice {
    pub vm: VmRef,
    pub project: Name,
    pub cpus: VcpuCount,
    pub memory: ByteCount,
    pub recommended_cpus: VcpuCount,
    pub recommended_memory: ByteCount,
    /// One reason for each resource that should change.
    pub reasons: Vec<String>,
}

/// Response to `GET /forecast/advice`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RightSizingReport {
    /// Undersized VMs first, then those that would free the most.
    pub items: Vec<SizeAdvice>,
    /// The number of VMs with advice, including those beyond the limit.
    pub total: u32,
    /// The number of VMs whose history is missing or too short to recommend a smaller size.
    pub without_history: u32,
}

/// A resource of which the cluster can run out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum ClusterResource {
    /// Allocated vCPUs.
    Vcpus,
    /// Allocated memory, in bytes.
    Memory,
    /// Allocated space on the hosts' default file systems, in bytes.
    Disk,
    /// Measured load of the hosts, in CPUs.
    CpuLoad,
}

/// The use and growth of one resource, in that resource's unit.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ResourceTrend {
    pub resource: ClusterResource,
    /// The current allocation, or the highest load of the last 24 hours.
    pub used: f64,
    pub capacity: f64,
    pub history_days: u32,
    /// Null if the history is too short.
    pub growth_per_day: Option<f64>,
    /// Null if the growth is unknown, or the capacity lasts for more than ten years.
    pub days_until_full: Option<u32>,
}

/// Response to `GET /forecast/capacity`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CapacityForecast {
    pub resources: Vec<ResourceTrend>,
    /// The reasons why some history could not be read.
    pub warnings: Vec<String>,
}
