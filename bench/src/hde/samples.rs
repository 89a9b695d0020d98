//! Generates resource usage records as an input for the compression benchmark.
//!
//! Each process on this machine is treated as a VM. Its CPU and I/O counters are read from `/proc`
//! and converted to rates.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use std::{array, fs, thread};

use novacron_protocol::limits::VMS_PER_HOST_MAX;
use novacron_protocol::{Timestamp, VmId};

/// Resource usage of a host and its VMs at one time.
#[derive(Debug)]
pub(super) struct UsageRecord {
    pub(super) at: Timestamp,
    /// CPU, load, used and total memory, used and total disk space, receive and transmit rate.
    pub(super) host: [u64; 8],
    pub(super) vms: BTreeMap<VmId, ProcessUsage>,
}

/// CPU, memory, disk reads, disk writes, all reads and all writes of a process.
type ProcessUsage = [u64; 6];

/// Timestamp of the first telemetry batch, in Unix milliseconds. Later batches follow at the
/// agent's 10 s interval.
const BEGIN_MS: u64 = 1_760_000_000_000;
const STEP_MS: u64 = 10_000;
const PAGE_BYTES: u64 = 4096;

/// Samples this machine and all its processes `count` times.
pub(super) fn of_this_machine(count: usize, every: Duration) -> Vec<UsageRecord> {
    of_processes(all_processes, count, every)
}

/// Collects `count` batches of telemetry. Each batch has the resource usage of this machine and of
/// each process that `pids` returns.
pub(super) fn of_processes(
    pids: impl Fn() -> Vec<u32>,
    count: usize,
    every: Duration,
) -> Vec<UsageRecord> {
    let (mut previous, mut batches) = (BTreeMap::new(), Vec::new());
    let (began, mut sampled_at, mut last) = (Instant::now(), Duration::ZERO, traffic());
    for at in 0..count {
        let (now, traffic) = (began.elapsed(), traffic());
        let counters: BTreeMap<_, _> =
            pids().into_iter().filter_map(|pid| Some((vm_id(pid), process(pid)?))).collect();
        let seconds = now.saturating_sub(sampled_at).max(every).as_secs_f64();
        let per_s = |now: u64, then: u64| (now.saturating_sub(then) as f64 / seconds) as u64;
        let rates = counters.iter().filter_map(|(vm, current)| {
            let then: &ProcessUsage = previous.get(vm)?;
            let [cpu_ns, _, read, written, rx, tx] = array::from_fn(|i| per_s(current[i], then[i]));
            Some((*vm, [cpu_ns / 1_000_000, current[1], read, written, rx, tx]))
        });
        let vms = rates.collect();
        let host = host(per_s(traffic.rx, last.rx), per_s(traffic.tx, last.tx));
        (previous, sampled_at, last) = (counters, now, traffic);
        // Add a few ms of jitter to the batch's timestamp, as the agent's timer would.
        let late = u64::from(now.subsec_micros() / 100 % 5);
        batches.push(UsageRecord {
            at: Timestamp(BEGIN_MS + STEP_MS * at as u64 + late),
            host,
            vms,
        });
        thread::sleep(every.saturating_sub(began.elapsed().saturating_sub(now)));
    }
    batches
}

/// Generates telemetry for a host with the maximum number of VMs, from `batches` recorded with
/// fewer VMs. Each generated VM repeats the samples of one recorded VM, starting at a different
/// point in the recording.
pub(super) fn of_full_host(batches: &[UsageRecord]) -> Vec<UsageRecord> {
    let Some(models) = batches.last().map(|last| &last.vms) else { return Vec::new() };
    let vms: BTreeMap<_, _> =
        (0..).map(vm_id).zip(models.iter().cycle()).take(VMS_PER_HOST_MAX).collect();
    let batch = |(at, batch): (usize, &UsageRecord)| {
        let samples = vms.iter().enumerate().map(|(later, (&vm, &(model, last)))| {
            (vm, *batches[(at + later) % batches.len()].vms.get(model).unwrap_or(last))
        });
        UsageRecord { vms: samples.collect(), ..*batch }
    };
    batches.iter().enumerate().map(batch).collect()
}

fn all_processes() -> Vec<u32> {
    let numbers = fs::read_dir("/proc").into_iter().flatten();
    numbers.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).take(500).collect()
}

/// Derives a deterministic, random-looking VM ID from `number`.
pub(super) fn vm_id(number: u32) -> VmId {
    let digest = novacron_protocol::Digest::of(&number.to_le_bytes());
    let bytes = digest.0.first_chunk().expect("a digest has 32 bytes");
    VmId::from_uuid(uuid::Uuid::from_bytes(*bytes))
}

fn process(pid: u32) -> Option<ProcessUsage> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, fields) = stat.rsplit_once(") ")?;
    let fields: Vec<u64> = fields.split(' ').map(|field| field.parse().unwrap_or(0)).collect();
    let io = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    let of = |key: &str| -> u64 {
        let line = io.lines().find_map(|line| line.strip_prefix(key));
        line.and_then(|value| value.trim().parse().ok()).unwrap_or(0)
    };
    let memory = fields.get(21)? * PAGE_BYTES;
    Some([cpu_ns(pid), memory, of("read_bytes:"), of("write_bytes:"), of("rchar:"), of("wchar:")])
}

/// Returns the CPU time of all threads of a process, in nanoseconds as libvirt reports it. Reads
/// `schedstat`, because `/proc/<pid>/stat` has a resolution of only 10 ms.
fn cpu_ns(pid: u32) -> u64 {
    let of_thread = |thread: fs::DirEntry| {
        let schedstat = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        schedstat.split(' ').next()?.parse::<u64>().ok()
    };
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten();
    threads.flatten().filter_map(of_thread).sum()
}

#[derive(Debug, Clone, Copy, Default)]
struct Traffic {
    rx: u64,
    tx: u64,
}

fn traffic() -> Traffic {
    let text = fs::read_to_string("/proc/net/dev").unwrap_or_default();
    text.lines().filter_map(|line| line.split_once(':')).fold(
        Traffic::default(),
        |sum, (_, rest)| {
            let fields: Vec<u64> = rest.split_whitespace().filter_map(|f| f.parse().ok()).collect();
            let field = |at: usize| fields.get(at).copied().unwrap_or(0);
            Traffic { rx: sum.rx + field(0), tx: sum.tx + field(8) }
        },
    )
}

fn host(rx_bytes_per_s: u64, tx_bytes_per_s: u64) -> [u64; 8] {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let memory = read("/proc/meminfo");
    let kib = |key: &str| -> u64 {
        let line = memory.lines().find_map(|line| line.strip_prefix(key));
        let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
        kib.unwrap_or(0) * 1024
    };
    let load: f64 =
        read("/proc/loadavg").split(' ').next().and_then(|f| f.parse().ok()).unwrap_or(0.0);
    let (total, free) = rustix::fs::statvfs("/")
        .map_or((0, 0), |found| (found.f_blocks * found.f_frsize, found.f_bavail * found.f_frsize));
    [
        (load * 500.0).clamp(0.0, 1000.0) as u64,
        (load * 1000.0) as u64,
        kib("MemTotal:").saturating_sub(kib("MemAvailable:")),
        kib("MemTotal:"),
        total.saturating_sub(free),
        total,
        rx_bytes_per_s,
        tx_bytes_per_s,
    ]
}
