//! Forecasts of demand and capacity.

use novacron_protocol::scheduling::forecast::{ResourceTrend, SizeAdvice};
use novacron_protocol::{HostRef, UtcTime, VmRef};
use serde::{Deserialize, Serialize};

/// An amount of CPU time and memory.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LoadView {
    pub cpu_cores: f64,
    pub memory_bytes: u64,
}

/// The forecast of one VM, or the sum for the VMs of a host. A VM without usable metrics counts
/// with its reservation in every value.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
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
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct VmForecastView {
    pub vm: VmRef,
    pub forecast: DemandForecast,
    /// Time of the latest sample; null if the metrics are missing, stale or implausible.
    pub sampled_at: Option<UtcTime>,
    pub advice: Option<SizeAdvice>,
}

/// Response to `GET /hosts/{host}/forecast`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostForecastView {
    pub host: HostRef,
    pub forecast: DemandForecast,
    /// Logical CPUs without overcommit; null without recent metrics.
    pub online_cpus: Option<u32>,
}

/// Response to `GET /forecast/advice`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RightSizingReport {
    /// Undersized VMs first, then those that would free the most.
    pub items: Vec<SizeAdvice>,
    /// The number of VMs with advice, including those beyond the limit.
    pub total: u32,
    /// The number of VMs whose history is missing or too short to recommend a smaller size.
    pub without_history: u32,
}

/// Response to `GET /forecast/capacity`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CapacityForecast {
    pub resources: Vec<ResourceTrend>,
    /// The reasons why some history could not be read.
    pub warnings: Vec<String>,
}
