//! Host and VM metrics of the last hour.

use serde::{Deserialize, Serialize};

use crate::api::common::time::UtcTime;
use crate::api::host::HostRef;
use crate::api::vm::VmRef;
use crate::wire::telemetry::HostSample;

/// Response to `GET /hosts/{host}/metrics`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HostMetricsView {
    pub host: HostRef,
    /// The host's metric samples, oldest first; empty if no control-plane member has any.
    pub samples: Vec<HostPoint>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HostPoint {
    pub at: UtcTime,
    #[serde(flatten)]
    pub sample: HostSample,
}

/// Response to `GET /vms/{vm}/metrics`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VmMetricsView {
    pub vm: VmRef,
    /// The VM's metric samples, oldest first; empty if no control-plane member has any.
    pub samples: Vec<VmPoint>,
}

/// One sample of a VM's resource usage. Rates are averages over the sampling interval that ended at
/// `at`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VmPoint {
    pub at: UtcTime,
    /// CPU usage in thousandths of a host CPU; 2000 for a busy VM with 2 vCPUs.
    pub cpu_milli: u32,
    pub memory_bytes: u64,
    pub disk_read_bytes_per_s: u64,
    pub disk_write_bytes_per_s: u64,
    pub net_rx_bytes_per_s: u64,
    pub net_tx_bytes_per_s: u64,
}
