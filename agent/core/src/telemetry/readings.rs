//! Raw values from the host and the hypervisor, named after the metrics that they become.

use std::time::Duration;

use novacron_protocol::{Timestamp, VmId};

/// Scale of a counter that is read in nanoseconds.
const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// The usage of an active domain. A value that the hypervisor omits is `None`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VmCounters {
    /// Identifies this run of the domain. Counters of different runs are not comparable.
    pub run: u64,
    pub is_paused: bool,
    pub cpus: Option<u64>,
    pub cpu_time_ns: Option<u64>,
    pub cpu_steal_ns: Option<u64>,
    pub memory_size_bytes: Option<u64>,
    pub memory_rss_bytes: Option<u64>,
    /// Memory in use according to the guest.
    pub memory_used_bytes: Option<u64>,
    /// Time of the guest's memory report on the host's clock.
    pub memory_reported_at: Option<Timestamp>,
    pub disks: Vec<DiskCounters>,
    pub nics: Vec<NicCounters>,
}

/// Cumulative counters of one disk. libvirt 9.0 omits them while a job holds the domain.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskCounters {
    pub device: String,
    pub read_bytes: Option<u64>,
    pub written_bytes: Option<u64>,
    pub reads: Option<u64>,
    pub writes: Option<u64>,
    pub read_time_ns: Option<u64>,
    pub write_time_ns: Option<u64>,
}

/// Cumulative counters of one NIC.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NicCounters {
    pub device: String,
    pub rx_bytes: Option<u64>,
    pub rx_packets: Option<u64>,
    pub rx_drops: Option<u64>,
    pub tx_bytes: Option<u64>,
    pub tx_packets: Option<u64>,
    pub tx_drops: Option<u64>,
}

/// Values read at one time from the host, one VM or one session.
///
/// Names must be in the [catalog](novacron_protocol::wire::telemetry::catalog), which also gives
/// the order of the label values.
#[derive(Debug, Default)]
pub struct Readings {
    vm: Option<VmId>,
    pub(super) run: u64,
    pub(super) values: Vec<(ReadingKey, RawValue)>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReadingKey {
    pub(super) vm: Option<VmId>,
    pub(super) name: &'static str,
    pub(super) labels: Vec<String>,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum RawValue {
    Gauge(f64),
    Counter { count: u64, per_unit: u64 },
}

impl Readings {
    /// Starts host readings whose counters are comparable only with those of the same `run`.
    pub fn of_run(run: u64) -> Self {
        Self { run, ..Self::default() }
    }

    /// Converts the usage of `vm` at `now`. The guest should report its memory every
    /// `memory_period`. QEMU repeats the last report forever, so one older than three periods is
    /// left out.
    pub fn of_vm(vm: VmId, counters: &VmCounters, now: Timestamp, memory_period: Duration) -> Self {
        let mut readings = Self { vm: Some(vm), ..Self::of_run(counters.run) };
        let is_recent =
            |at: Timestamp| Duration::from_millis(now.0.abs_diff(at.0)) <= memory_period * 3;
        let is_fresh = counters.memory_reported_at.is_some_and(is_recent);
        for (name, value) in [
            ("novacron_vm_cpus", counters.cpus),
            ("novacron_vm_memory_size_bytes", counters.memory_size_bytes),
            ("novacron_vm_memory_rss_bytes", counters.memory_rss_bytes),
            ("novacron_vm_memory_used_bytes", counters.memory_used_bytes.filter(|_| is_fresh)),
        ] {
            if let Some(value) = value {
                readings.gauge(name, &[], value as f64);
            }
        }
        for (name, time_ns) in [
            ("novacron_vm_cpu_seconds_total", counters.cpu_time_ns),
            ("novacron_vm_cpu_steal_seconds_total", counters.cpu_steal_ns),
        ] {
            readings.counter(name, &[], time_ns, NANOS_PER_SECOND);
        }
        for disk in &counters.disks {
            readings.disk(disk);
        }
        for nic in &counters.nics {
            readings.nic(nic);
        }
        readings
    }

    /// Adds a gauge in the metric's unit. A value that is not finite becomes a gap.
    pub fn gauge(&mut self, name: &'static str, labels: &[&str], value: f64) {
        self.push(name, labels, RawValue::Gauge(value));
    }

    /// Adds a counter whose value in the metric's unit is `count / per_unit`. `None` is a gap.
    pub fn counter(
        &mut self,
        name: &'static str,
        labels: &[&str],
        count: Option<u64>,
        per_unit: u64,
    ) {
        if let Some(count) = count {
            self.push(name, labels, RawValue::Counter { count, per_unit });
        }
    }

    /// Adds the counters of a disk.
    pub fn disk(&mut self, disk: &DiskCounters) {
        let names = if self.vm.is_some() { VM_DISK } else { HOST_DISK };
        let counts = [
            (disk.read_bytes, 1),
            (disk.written_bytes, 1),
            (disk.reads, 1),
            (disk.writes, 1),
            (disk.read_time_ns, NANOS_PER_SECOND),
            (disk.write_time_ns, NANOS_PER_SECOND),
        ];
        for (name, (count, per_unit)) in names.into_iter().zip(counts) {
            self.counter(name, &[&disk.device], count, per_unit);
        }
    }

    /// Adds the counters of a NIC.
    pub fn nic(&mut self, nic: &NicCounters) {
        let names = if self.vm.is_some() { VM_NIC } else { HOST_NIC };
        let counts = [
            nic.rx_bytes,
            nic.rx_packets,
            nic.rx_drops,
            nic.tx_bytes,
            nic.tx_packets,
            nic.tx_drops,
        ];
        for (name, count) in names.into_iter().zip(counts) {
            self.counter(name, &[&nic.device], count, 1);
        }
    }

    fn push(&mut self, name: &'static str, labels: &[&str], value: RawValue) {
        let labels = labels.iter().map(|&label| label.to_owned()).collect();
        self.values.push((ReadingKey { vm: self.vm, name, labels }, value));
    }
}

const HOST_DISK: [&str; 6] = [
    "novacron_host_disk_read_bytes_total",
    "novacron_host_disk_written_bytes_total",
    "novacron_host_disk_reads_total",
    "novacron_host_disk_writes_total",
    "novacron_host_disk_read_seconds_total",
    "novacron_host_disk_write_seconds_total",
];
const VM_DISK: [&str; 6] = [
    "novacron_vm_disk_read_bytes_total",
    "novacron_vm_disk_written_bytes_total",
    "novacron_vm_disk_reads_total",
    "novacron_vm_disk_writes_total",
    "novacron_vm_disk_read_seconds_total",
    "novacron_vm_disk_write_seconds_total",
];
const HOST_NIC: [&str; 6] = [
    "novacron_host_network_receive_bytes_total",
    "novacron_host_network_receive_packets_total",
    "novacron_host_network_receive_drops_total",
    "novacron_host_network_transmit_bytes_total",
    "novacron_host_network_transmit_packets_total",
    "novacron_host_network_transmit_drops_total",
];
const VM_NIC: [&str; 6] = [
    "novacron_vm_network_receive_bytes_total",
    "novacron_vm_network_receive_packets_total",
    "novacron_vm_network_receive_drops_total",
    "novacron_vm_network_transmit_bytes_total",
    "novacron_vm_network_transmit_packets_total",
    "novacron_vm_network_transmit_drops_total",
];
