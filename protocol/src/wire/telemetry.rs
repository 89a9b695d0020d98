//! Metric samples of hosts and VMs.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{Timestamp, VmId};

/// The host and VM metrics of one sampling interval. Rates are averages over the interval.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct SampleBatch {
    pub at: Timestamp,
    pub host: HostSample,
    /// VM samples, sorted by VM id.
    pub vms: Vec<VmSample>,
}

/// One sample of a host's CPU, memory, disk and network usage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HostSample {
    pub cpu_busy_permille: u16,
    pub load1_milli: u32,
    pub memory_used_bytes: u64,
    pub memory_total_bytes: u64,
    pub disk_used_bytes: u64,
    pub disk_total_bytes: u64,
    pub net_rx_bytes_per_s: u64,
    pub net_tx_bytes_per_s: u64,
}

/// One sample of a VM's CPU, memory, disk and network usage.
#[derive(Debug, Clone, Copy, PartialEq, Encode, Decode)]
pub struct VmSample {
    pub vm: VmId,
    /// CPU usage in thousandths of a host CPU; 2000 for a busy VM with 2 vCPUs.
    pub cpu_milli: u32,
    pub memory_bytes: u64,
    pub disk_read_bytes_per_s: u64,
    pub disk_write_bytes_per_s: u64,
    pub net_rx_bytes_per_s: u64,
    pub net_tx_bytes_per_s: u64,
}

/// The sample batches that a member has stored for one host, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Encode, Decode)]
pub struct HostMetrics {
    pub batches: Vec<SampleBatch>,
}
