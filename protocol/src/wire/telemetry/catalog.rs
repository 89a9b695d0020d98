//! Names, labels and help texts of the metrics that agents collect.
//!
//! `docs/reference/host-metrics.md` is generated from this list.

/// Describes one metric name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CatalogEntry {
    /// Prometheus name. Only the names of counters end in `_total`.
    pub name: &'static str,
    /// Names of the labels that the agent sets.
    pub labels: &'static [&'static str],
    /// Number of decimal places that are stored.
    pub decimals: u8,
    pub help: &'static str,
}

/// Returns the description of the agent metric `name`.
pub fn find(name: &str) -> Option<&'static CatalogEntry> {
    ALL.iter().find(|entry| entry.name == name)
}

/// Returns the help text of the agent metric `name`, without a final period.
pub fn help(name: &str) -> Option<&'static str> {
    find(name).map(|entry| entry.help)
}

const fn entry(
    name: &'static str,
    labels: &'static [&'static str],
    decimals: u8,
    help: &'static str,
) -> CatalogEntry {
    CatalogEntry { name, labels, decimals, help }
}

/// Every metric that an agent can report.
pub const ALL: &[CatalogEntry] = &[
    entry("novacron_host_cpus", &[], 0, "Online logical CPUs"),
    entry(
        "novacron_host_cpu_seconds_total",
        &["mode"],
        3,
        "Time of all CPUs in each mode; user time includes guests",
    ),
    entry("novacron_host_load1", &[], 2, "Load average over one minute"),
    entry("novacron_host_memory_used_bytes", &[], 0, "Memory in use, without reclaimable caches"),
    entry("novacron_host_memory_size_bytes", &[], 0, "Total memory"),
    entry("novacron_host_swap_used_bytes", &[], 0, "Swap space in use"),
    entry("novacron_host_swap_size_bytes", &[], 0, "Total swap space"),
    entry(
        "novacron_host_pressure_seconds_total",
        &["resource", "kind"],
        3,
        "Time during which some or all (full) tasks waited for CPU, memory or I/O",
    ),
    entry(
        "novacron_host_filesystem_avail_bytes",
        &["mountpoint"],
        0,
        "Space available to unprivileged users on a local file system",
    ),
    entry("novacron_host_filesystem_size_bytes", &["mountpoint"], 0, "Size of a local file system"),
    entry(
        "novacron_host_pool_avail_bytes",
        &["pool"],
        0,
        "Space available on a storage pool's file system",
    ),
    entry("novacron_host_pool_size_bytes", &["pool"], 0, "Size of a storage pool's file system"),
    entry(
        "novacron_host_drive_healthy",
        &["device"],
        0,
        "1 if a drive's SMART health is good, and 0 after a warning or failure",
    ),
    entry(
        "novacron_host_drive_wear_ratio",
        &["device"],
        2,
        "Used part of an SSD's rated endurance",
    ),
    entry(
        "novacron_host_array_healthy",
        &["array"],
        0,
        "1 if a software RAID array has all of its drives",
    ),
    entry(
        "novacron_host_thin_pool_used_ratio",
        &["pool", "space"],
        2,
        "Used part of an LVM thin pool's data or metadata space",
    ),
    entry("novacron_host_temperature_celsius", &["sensor"], 1, "Temperature of a hardware sensor"),
    entry(
        "novacron_host_power_watts",
        &["sensor"],
        1,
        "Power draw from hwmon or RAPL; sensors can overlap",
    ),
    entry(
        "novacron_host_ups_state",
        &["state"],
        0,
        "1 for the current state of the site's UPS: on-line, on-battery, low-battery or unreadable",
    ),
    entry("novacron_host_disk_read_bytes_total", &["device"], 0, "Bytes read from a host disk"),
    entry("novacron_host_disk_written_bytes_total", &["device"], 0, "Bytes written to a host disk"),
    entry("novacron_host_disk_reads_total", &["device"], 0, "Completed reads from a host disk"),
    entry("novacron_host_disk_writes_total", &["device"], 0, "Completed writes to a host disk"),
    entry(
        "novacron_host_disk_read_seconds_total",
        &["device"],
        6,
        "Summed duration of reads from a host disk",
    ),
    entry(
        "novacron_host_disk_write_seconds_total",
        &["device"],
        6,
        "Summed duration of writes to a host disk",
    ),
    entry(
        "novacron_host_network_receive_bytes_total",
        &["device"],
        0,
        "Bytes received by a host NIC",
    ),
    entry(
        "novacron_host_network_receive_packets_total",
        &["device"],
        0,
        "Packets received by a host NIC",
    ),
    entry(
        "novacron_host_network_receive_drops_total",
        &["device"],
        0,
        "Incoming packets dropped at a host NIC",
    ),
    entry("novacron_host_network_transmit_bytes_total", &["device"], 0, "Bytes sent by a host NIC"),
    entry(
        "novacron_host_network_transmit_packets_total",
        &["device"],
        0,
        "Packets sent by a host NIC",
    ),
    entry(
        "novacron_host_network_transmit_drops_total",
        &["device"],
        0,
        "Outgoing packets dropped at a host NIC",
    ),
    entry("novacron_vm_cpus", &[], 0, "Number of vCPUs"),
    entry("novacron_vm_cpu_seconds_total", &[], 3, "Host CPU time used by all vCPUs"),
    entry(
        "novacron_vm_cpu_steal_seconds_total",
        &[],
        3,
        "Time that runnable vCPUs waited for a host CPU",
    ),
    entry(
        "novacron_vm_memory_used_bytes",
        &[],
        0,
        "Memory in use according to the guest, without reclaimable caches",
    ),
    entry("novacron_vm_memory_size_bytes", &[], 0, "Memory currently assigned to the guest"),
    entry("novacron_vm_memory_rss_bytes", &[], 0, "Resident host memory of the VM's QEMU process"),
    entry("novacron_vm_disk_read_bytes_total", &["device"], 0, "Bytes read from a VM disk"),
    entry("novacron_vm_disk_written_bytes_total", &["device"], 0, "Bytes written to a VM disk"),
    entry("novacron_vm_disk_reads_total", &["device"], 0, "Completed reads from a VM disk"),
    entry("novacron_vm_disk_writes_total", &["device"], 0, "Completed writes to a VM disk"),
    entry(
        "novacron_vm_disk_read_seconds_total",
        &["device"],
        6,
        "Summed duration of reads from a VM disk",
    ),
    entry(
        "novacron_vm_disk_write_seconds_total",
        &["device"],
        6,
        "Summed duration of writes to a VM disk",
    ),
    entry("novacron_vm_network_receive_bytes_total", &["device"], 0, "Bytes received by a VM NIC"),
    entry(
        "novacron_vm_network_receive_packets_total",
        &["device"],
        0,
        "Packets received by a VM NIC",
    ),
    entry(
        "novacron_vm_network_receive_drops_total",
        &["device"],
        0,
        "Incoming packets dropped at a VM NIC",
    ),
    entry("novacron_vm_network_transmit_bytes_total", &["device"], 0, "Bytes sent by a VM NIC"),
    entry("novacron_vm_network_transmit_packets_total", &["device"], 0, "Packets sent by a VM NIC"),
    entry(
        "novacron_vm_network_transmit_drops_total",
        &["device"],
        0,
        "Outgoing packets dropped at a VM NIC",
    ),
    entry(
        "novacron_link_traffic_bytes",
        &["class"],
        0,
        "Bytes on the uplink in both directions since the previous sample",
    ),
    entry(
        "novacron_link_interface_failed",
        &["interface"],
        0,
        "1 if one of several uplinks is down or loses many packets",
    ),
    entry(
        "novacron_link_interface_active",
        &["interface"],
        0,
        "1 if one of several uplinks carries the host's sessions",
    ),
    entry(
        "novacron_link_late_transfers",
        &[],
        0,
        "Transfers on the uplink that are expected to miss their deadline",
    ),
    entry(
        "novacron_link_quota_used_ratio",
        &[],
        3,
        "Part of the site's monthly quota that is used up",
    ),
    entry("novacron_link_rtt_seconds", &["member"], 4, "Smoothed round-trip time to a member"),
    entry(
        "novacron_link_predicted_bytes_per_second",
        &["member"],
        0,
        "Bandwidth to a member predicted for the next second",
    ),
    entry(
        "novacron_link_actual_bytes_per_second",
        &["member"],
        0,
        "Measured bandwidth to a member",
    ),
    entry(
        "novacron_link_loss_ratio",
        &["member"],
        4,
        "Fraction of packets to a member lost since the previous sample",
    ),
    entry(
        "novacron_link_sent_bytes_total",
        &["member", "class"],
        0,
        "Bytes sent to a member in each traffic class",
    ),
    entry("novacron_agent_cpu_seconds_total", &[], 3, "CPU time used by the agent"),
    entry("novacron_agent_resident_memory_bytes", &[], 0, "Resident memory of the agent"),
    entry(
        "novacron_agent_bmc_requests_total",
        &["result"],
        0,
        "Requests to the BMCs of other hosts, by their result: on, off or error",
    ),
    entry("novacron_agent_open_fds", &[], 0, "Open file descriptors of the agent"),
    entry("novacron_agent_spool_bytes", &[], 0, "Size of the samples in the agent's spool"),
    entry(
        "novacron_agent_clock_offset_seconds",
        &[],
        3,
        "Difference between the clocks of the host and a member",
    ),
    entry(
        "novacron_agent_dropped_samples_total",
        &["reason"],
        0,
        "Samples that the agent discarded",
    ),
];
