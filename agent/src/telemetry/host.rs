//! Samples the host's CPU, memory, disk and network usage.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use novacron_agent_core::telemetry::rate;
use novacron_protocol::ByteCount;
use novacron_protocol::wire::telemetry::HostSample;
use sysinfo::{MemoryRefreshKind, System};

/// Samples host metrics, keeping the previous counters to compute rates.
#[derive(Debug)]
pub struct HostSampler {
    system: System,
    /// Directory whose file system is reported as the host's disk usage.
    vms_dir: PathBuf,
    last: Option<(Duration, NetworkCounters)>,
    sample: HostSample,
}

/// Cumulative network byte counters of the host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct NetworkCounters {
    rx_bytes: u64,
    tx_bytes: u64,
}

/// The kernel's table of per-interface counters.
const INTERFACES: &str = "/proc/net/dev";
/// The loopback interface, whose traffic is not counted.
const LOOPBACK: &str = "lo";

impl HostSampler {
    pub fn new(vms_dir: PathBuf) -> Self {
        let mut system = System::new();
        // Read the CPU counters now, because CPU usage is the difference between two readings.
        system.refresh_cpu_usage();
        Self { system, vms_dir, last: None, sample: HostSample::default() }
    }

    /// Samples the host's metrics. Rates are averages over the time since the previous sample.
    pub fn handle_sample(&mut self, now: Duration) -> HostSample {
        self.system.refresh_cpu_usage();
        self.system.refresh_memory_specifics(MemoryRefreshKind::nothing().with_ram());
        let traffic = NetworkCounters::now();
        let (rx_bytes_per_s, tx_bytes_per_s) = match self.last {
            Some((then, before)) => {
                let span = now.saturating_sub(then);
                let rx = rate(before.rx_bytes, traffic.rx_bytes, span);
                (rx, rate(before.tx_bytes, traffic.tx_bytes, span))
            }
            None => (0, 0),
        };
        self.last = Some((now, traffic));
        let (disk_used, disk_total) = self.disk();
        self.sample = HostSample {
            cpu_busy_permille: (self.system.global_cpu_usage() * 10.0).clamp(0.0, 1000.0) as u16,
            load1_milli: (System::load_average().one * 1000.0).clamp(0.0, f64::from(u32::MAX))
                as u32,
            memory_used_bytes: self.system.used_memory(),
            memory_total_bytes: self.system.total_memory(),
            disk_used_bytes: disk_used.0,
            disk_total_bytes: disk_total.0,
            net_rx_bytes_per_s: rx_bytes_per_s,
            net_tx_bytes_per_s: tx_bytes_per_s,
        };
        self.sample
    }

    /// Returns the most recent host sample.
    pub fn latest(&self) -> HostSample {
        self.sample
    }

    /// Returns the used and total size of the VM file system, or zeros on error.
    fn disk(&self) -> (ByteCount, ByteCount) {
        let Ok(found) = rustix::fs::statvfs(&self.vms_dir) else {
            return (ByteCount::ZERO, ByteCount::ZERO);
        };
        let total = found.f_blocks.saturating_mul(found.f_frsize);
        let free = found.f_bavail.saturating_mul(found.f_frsize);
        (ByteCount(total.saturating_sub(free)), ByteCount(total))
    }
}

impl NetworkCounters {
    fn now() -> Self {
        let table = fs::read_to_string(INTERFACES).unwrap_or_default();
        let is_physical =
            |name: &str| Path::new("/sys/class/net").join(name).join("device").exists();
        Self::of(&table, is_physical)
    }

    /// Sums only physical interfaces, because a guest's packet also crosses a tap device and a
    /// bridge. Without a physical interface, as in a container, sums all but loopback.
    fn of(table: &str, is_physical: impl Fn(&str) -> bool) -> Self {
        let lines = table.lines().filter_map(|line| line.split_once(':'));
        let all: Vec<(&str, Self)> = lines
            .filter_map(|(name, counters)| {
                let mut counters = counters.split_whitespace().map(str::parse);
                let (rx_bytes, tx_bytes) = (counters.next()?.ok()?, counters.nth(7)?.ok()?);
                Some((name.trim(), Self { rx_bytes, tx_bytes }))
            })
            .filter(|(name, _)| *name != LOOPBACK)
            .collect();
        let any_physical = all.iter().any(|(name, _)| is_physical(name));
        let counted = all.iter().filter(|(name, _)| !any_physical || is_physical(name));
        counted.fold(Self::default(), |sum, (_, traffic)| Self {
            rx_bytes: sum.rx_bytes.saturating_add(traffic.rx_bytes),
            tx_bytes: sum.tx_bytes.saturating_add(traffic.tx_bytes),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guests_packet_counts_once() {
        let table = "Inter-|   Receive                            |  Transmit\n \
                     face |bytes packets errs drop fifo frame compressed multicast|bytes packets\n    \
                     lo: 9 1 0 0 0 0 0 0 9 1 0 0 0 0 0 0\n  \
                     eth0: 100 1 0 0 0 0 0 0 50 1 0 0 0 0 0 0\n   \
                     br0: 90 1 0 0 0 0 0 0 40 1 0 0 0 0 0 0\n \
                     vnet3:40 1 0 0 0 0 0 0 90 1 0 0 0 0 0 0\n";
        let counted = |is_physical: fn(&str) -> bool| {
            let traffic = NetworkCounters::of(table, is_physical);
            (traffic.rx_bytes, traffic.tx_bytes)
        };
        assert_eq!(counted(|name| name == "eth0"), (100, 50));
        assert_eq!(counted(|_| false), (230, 180), "a container has no physical interface");
    }

    #[test]
    fn a_sample_of_this_machine_is_plausible() {
        let mut sampler = HostSampler::new(std::env::temp_dir());
        sampler.handle_sample(Duration::from_secs(1));
        let sample = sampler.handle_sample(Duration::from_secs(2));
        assert!(sample.memory_used_bytes > 0);
        assert!(sample.memory_used_bytes <= sample.memory_total_bytes);
        assert!(sample.disk_used_bytes <= sample.disk_total_bytes && sample.disk_total_bytes > 0);
        assert!(sample.cpu_busy_permille <= 1000);
        assert_eq!(sampler.latest(), sample);
    }
}
