//! Reads the host's CPU, memory, pressure, disks and NICs, and the agent's own usage.

use std::fs;
use std::path::Path;

use novacron_agent_core::telemetry::{DiskCounters, NicCounters, Readings};
use novacron_protocol::ByteCount;
use procfs_core::net::InterfaceDeviceStatus;
use procfs_core::process::Stat;
use procfs_core::{
    DiskStats, ExplicitSystemInfo, FromRead, FromReadSI, KernelStats, LoadAverage,
    parse_pressure_record,
};
use rustix::param::{clock_ticks_per_second, page_size};
use sysinfo::System;

use super::reader::{DEVICES_MAX, SharedUsage};

/// Unit of `/proc/diskstats`, whatever the disk's own sector size.
const SECTOR_BYTES: u64 = 512;
/// Name prefixes of the interfaces that libvirt creates for guests.
const TAP_PREFIXES: [&str; 2] = ["vnet", "macvtap"];

pub(super) struct KernelReader {
    system: Option<System>,
    usage: SharedUsage,
}

impl KernelReader {
    pub(super) fn new(usage: SharedUsage) -> Self {
        Self { system: System::new().ok(), usage }
    }

    pub(super) fn read(&mut self) -> Readings {
        let mut readings = read_host(Path::new("/"));
        read_process(&mut readings);
        let Some(system) = &mut self.system else { return readings };
        system.refresh_cpu_usage();
        system.refresh_memory();
        // sysinfo returns zeros if it cannot read /proc/meminfo.
        if system.total_memory() > 0 {
            readings.gauge("novacron_host_memory_size_bytes", &[], system.total_memory() as f64);
            readings.gauge("novacron_host_memory_used_bytes", &[], system.used_memory() as f64);
            readings.gauge("novacron_host_swap_size_bytes", &[], system.total_swap() as f64);
            readings.gauge("novacron_host_swap_used_bytes", &[], system.used_swap() as f64);
        }
        let mut usage = self.usage.lock();
        usage.cpu_busy_permille = (system.global_cpu_usage() * 10.0).clamp(0.0, 1000.0) as u16;
        usage.memory_used = ByteCount(system.used_memory());
        readings
    }
}

/// Reads the values that sysinfo lacks from `proc` and `sys` in `root`.
fn read_host(root: &Path) -> Readings {
    let mut readings = Readings::default();
    if let Ok(load) = LoadAverage::from_file(root.join("proc/loadavg")) {
        readings.gauge("novacron_host_load1", &[], load.one.into());
    }
    read_cpu(root, &mut readings);
    read_pressure(root, &mut readings);
    read_disks(root, &mut readings);
    read_nics(root, &mut readings);
    readings
}

fn read_cpu(root: &Path, readings: &mut Readings) {
    let ticks_per_second = clock_ticks_per_second();
    let system = ExplicitSystemInfo {
        boot_time_secs: 0,
        ticks_per_second,
        page_size: page_size() as u64,
        is_little_endian: cfg!(target_endian = "little"),
    };
    let Ok(stats) = KernelStats::from_file(root.join("proc/stat"), &system) else { return };
    readings.gauge("novacron_host_cpus", &[], stats.cpu_time.len() as f64);
    let cpu = stats.total;
    for (mode, ticks) in [
        ("user", Some(cpu.user)),
        ("nice", Some(cpu.nice)),
        ("system", Some(cpu.system)),
        ("idle", Some(cpu.idle)),
        ("iowait", cpu.iowait),
        ("irq", cpu.irq),
        ("softirq", cpu.softirq),
        ("steal", cpu.steal),
    ] {
        readings.counter("novacron_host_cpu_seconds_total", &[mode], ticks, ticks_per_second);
    }
}

fn read_pressure(root: &Path, readings: &mut Readings) {
    for resource in ["cpu", "memory", "io"] {
        let text =
            fs::read_to_string(root.join("proc/pressure").join(resource)).unwrap_or_default();
        // Before Linux 5.13, the CPU has no `full` line.
        for (kind, line) in ["some", "full"].into_iter().zip(text.lines()) {
            let total_us = parse_pressure_record(line).ok().map(|record| record.total);
            let labels = [resource, kind];
            readings.counter("novacron_host_pressure_seconds_total", &labels, total_us, 1_000_000);
        }
    }
}

/// Reads only whole disks, because partitions and mapped devices count the same requests again.
fn read_disks(root: &Path, readings: &mut Readings) {
    let Ok(DiskStats(disks)) = DiskStats::from_file(root.join("proc/diskstats")) else { return };
    let class = root.join("sys/block");
    for disk in disks.into_iter().filter(|disk| is_hardware(&class, &disk.name)).take(DEVICES_MAX) {
        readings.disk(&DiskCounters {
            device: disk.name,
            read_bytes: disk.sectors_read.checked_mul(SECTOR_BYTES),
            written_bytes: disk.sectors_written.checked_mul(SECTOR_BYTES),
            reads: Some(disk.reads),
            writes: Some(disk.writes),
            read_time_ns: disk.time_reading.checked_mul(1_000_000),
            write_time_ns: disk.time_writing.checked_mul(1_000_000),
        });
    }
}

/// Reads only physical NICs, because a guest's packet also crosses a tap and a bridge. Without a
/// physical NIC, as in a container, reads all but loopback and taps.
fn read_nics(root: &Path, readings: &mut Readings) {
    let Ok(table) = InterfaceDeviceStatus::from_file(root.join("proc/net/dev")) else { return };
    let class = root.join("sys/class/net");
    let is_tap = |name: &str| TAP_PREFIXES.iter().any(|prefix| name.starts_with(*prefix));
    let nics = table.0.into_values().filter(|nic| nic.name != "lo" && !is_tap(&nic.name));
    let (physical, others): (Vec<_>, Vec<_>) = nics.partition(|nic| is_hardware(&class, &nic.name));
    let mut nics = if physical.is_empty() { others } else { physical };
    nics.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    for nic in nics.into_iter().take(DEVICES_MAX) {
        readings.nic(&NicCounters {
            device: nic.name,
            rx_bytes: Some(nic.recv_bytes),
            rx_packets: Some(nic.recv_packets),
            rx_drops: Some(nic.recv_drop),
            tx_bytes: Some(nic.sent_bytes),
            tx_packets: Some(nic.sent_packets),
            tx_drops: Some(nic.sent_drop),
        });
    }
}

fn is_hardware(class: &Path, name: &str) -> bool {
    class.join(name).join("device").exists()
}

fn read_process(readings: &mut Readings) {
    if let Ok(stat) = Stat::from_file("/proc/self/stat") {
        let ticks = stat.utime.checked_add(stat.stime);
        readings.counter("novacron_agent_cpu_seconds_total", &[], ticks, clock_ticks_per_second());
        let resident_bytes = stat.rss as f64 * page_size() as f64;
        readings.gauge("novacron_agent_resident_memory_bytes", &[], resident_bytes);
    }
    if let Ok(descriptors) = fs::read_dir("/proc/self/fd") {
        readings.gauge("novacron_agent_open_fds", &[], descriptors.count() as f64);
    }
}

#[cfg(test)]
mod tests {
    use super::super::reader::last_row;
    use super::*;

    /// Reads a host on which the given devices are hardware, and all counters are multiples of `n`.
    fn host(n: u64, hardware: &[&str]) -> Readings {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: String| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let columns = (1..=16).map(|at| (at * n).to_string()).collect::<Vec<_>>().join(" ");
        let nics = ["lo", "eth0", "br0", "vnet3"].map(|name| format!("{name}: {columns}\n"));
        write("proc/net/dev", format!("header\nheader\n{}", nics.concat()));
        write("proc/diskstats", format!("8 0 sda {columns}\n8 1 sda1 {columns}\n"));
        write("proc/stat", format!("cpu {columns}\nctxt 1\nbtime 1\nprocesses 1\n"));
        write("proc/pressure/cpu", format!("some avg10=0 avg60=0 avg300=0 total={n}\n"));
        for device in hardware {
            write(&format!("sys/{device}/device"), String::new());
        }
        read_host(root.path())
    }

    #[test]
    fn kernel_counters_are_converted_to_base_units() {
        let row = last_row([1000, 2000].map(|n| host(n, &["block/sda"])));
        for (series, value) in [
            ("cpu_seconds_total system", 30.0),
            ("pressure_seconds_total some cpu", 0.001),
            ("disk_reads_total sda", 1000.0),
            ("disk_written_bytes_total sda", 7000.0 * 512.0),
            ("disk_write_seconds_total sda", 8.0),
            ("network_receive_drops_total eth0", 4000.0),
            ("network_transmit_bytes_total eth0", 9000.0),
        ] {
            assert_eq!(row[&format!("novacron_host_{series}")], value, "{series}");
        }
        assert!(!row.contains_key("novacron_host_load1"), "an unreadable value is a gap");
    }

    #[test]
    fn each_request_and_packet_counts_once() {
        let devices = |hardware: &[&str]| {
            let row = last_row([host(1, hardware)]);
            let mut devices = vec!["sda", "sda1", "lo", "eth0", "br0", "vnet3"];
            devices.retain(|device| row.keys().any(|series| series.ends_with(*device)));
            devices
        };
        assert_eq!(devices(&["block/sda", "class/net/eth0"]), ["sda", "eth0"]);
        assert_eq!(devices(&[]), ["eth0", "br0"], "a container has no physical NIC");
    }

    #[test]
    fn readings_of_this_machine_are_plausible() {
        let mut reader = KernelReader::new(SharedUsage::default());
        let row = last_row([reader.read()]);
        let used = row["novacron_host_memory_used_bytes"];
        assert!(used > 0.0 && used < row["novacron_host_memory_size_bytes"]);
        assert_eq!(reader.usage.lock().memory_used, ByteCount(used as u64));
        assert!(row["novacron_host_cpus"] >= 1.0);
        assert!(row["novacron_agent_resident_memory_bytes"] > 1e6);
    }
}
