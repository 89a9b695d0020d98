//! Demand forecasts, right-sizing advice and the time until the cluster is full.

use serde::{Deserialize, Serialize};
use strum::Display;

use crate::{ByteCount, Name, VcpuCount, VmRef};

/// A recommendation to resize a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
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

/// A resource of which the cluster can run out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Display, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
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
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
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
