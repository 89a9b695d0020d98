//! Generates realistic VM telemetry and compares ways to encode it.
//!
//! Each process on this machine is treated as a VM. Its CPU and I/O counters are read from `/proc`,
//! and converted to rates by the same code that the NovaCron agent uses.

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use novacron_agent_core::telemetry::{VmCounters, VmRates};
use novacron_hde::telemetry::{BatchDecoder, BatchEncoder};
use novacron_protocol::encoding::codec;
use novacron_protocol::limits::VMS_PER_HOST_MAX;
use novacron_protocol::wire::agent::FromAgent;
use novacron_protocol::wire::telemetry::{HostSample, SampleBatch, VmSample};
use novacron_protocol::{Timestamp, VmId};
use serde_json::json;

use super::pipeline::cpu_seconds;
use crate::harness::report::Report;

/// Number of telemetry batches to encode. An agent sends this many in 20 minutes; the benchmark
/// samples faster to save time.
pub(crate) const COUNT: usize = 120;
const EVERY: Duration = Duration::from_millis(100);
/// Timestamp of the first telemetry batch, in Unix milliseconds. Later batches follow at the
/// agent's 10 s interval.
const BEGIN_MS: u64 = 1_760_000_000_000;
const STEP_MS: u64 = 10_000;
const PAGE_BYTES: u64 = 4096;

/// Samples this machine and all its processes `count` times.
pub(crate) fn of_this_machine(count: usize, every: Duration) -> Result<Vec<SampleBatch>> {
    of_processes(all_processes, count, every)
}

/// Collects `count` batches of telemetry. Each batch has the resource usage of this machine and of
/// each process that `pids` returns.
pub(super) fn of_processes(
    pids: impl Fn() -> Vec<u32>,
    count: usize,
    every: Duration,
) -> Result<Vec<SampleBatch>> {
    let (mut rates, mut batches) = (VmRates::default(), Vec::new());
    let (began, mut last) = (Instant::now(), Traffic::default());
    for at in 0..count {
        let (now, traffic) = (began.elapsed(), traffic());
        let counters = pids().into_iter().filter_map(|pid| Some((vm_id(pid), process(pid)?)));
        let vms = rates.handle_counters(now, counters.collect());
        let per_s =
            |now: u64, then: u64| (now.saturating_sub(then) as f64 / every.as_secs_f64()) as u64;
        let host = HostSample {
            net_rx_bytes_per_s: if at == 0 { 0 } else { per_s(traffic.rx, last.rx) },
            net_tx_bytes_per_s: if at == 0 { 0 } else { per_s(traffic.tx, last.tx) },
            ..host()
        };
        last = traffic;
        // Add a few ms of jitter to the batch's timestamp, as the agent's timer would.
        let late = u64::from(now.subsec_micros() / 100 % 5);
        batches.push(SampleBatch {
            at: Timestamp(BEGIN_MS + STEP_MS * at as u64 + late),
            host,
            vms,
        });
        thread::sleep(every.saturating_sub(began.elapsed().saturating_sub(now)));
    }
    Ok(batches)
}

/// Generates telemetry for a host with the maximum number of VMs, from `batches` recorded with
/// fewer VMs. Each generated VM repeats the samples of one recorded VM, starting at a different
/// point in the recording.
pub(super) fn of_full_host(batches: &[SampleBatch]) -> Vec<SampleBatch> {
    let Some(models) = batches.last().map(|last| &last.vms) else { return Vec::new() };
    let mut vms: Vec<_> =
        (0..).map(vm_id).zip(models.iter().cycle()).take(VMS_PER_HOST_MAX).collect();
    vms.sort_by_key(|(vm, _)| *vm);
    let batch = |(at, batch): (usize, &SampleBatch)| {
        let sample = |(later, &(vm, model)): (usize, &(VmId, &VmSample))| {
            let then = &batches[(at + later) % batches.len()].vms;
            VmSample { vm, ..*then.iter().find(|then| then.vm == model.vm).unwrap_or(model) }
        };
        SampleBatch { vms: vms.iter().enumerate().map(sample).collect(), ..*batch }
    };
    batches.iter().enumerate().map(batch).collect()
}

/// Compares batch size and CPU time for bincode, zstd and the telemetry encoder.
pub(crate) fn run(report: &mut Report, count: usize) -> Result<()> {
    for vms in [10, usize::MAX] {
        let mut batches = of_this_machine(count, EVERY)?;
        for batch in &mut batches {
            busiest(batch, vms);
        }
        let samples: usize = batches.iter().map(|batch| batch.vms.len() + 1).sum();
        let vms = batches.iter().map(|batch| batch.vms.len()).max().unwrap_or(0);
        let case = json!({ "name": format!("telemetry {vms} VMs"), "batches": count });
        let mut add = |system: &str, bytes: usize, seconds: f64| {
            let mut section = report.section(system, case.clone());
            section.add("bytes_per_sample", bytes as f64 / samples as f64, "bytes");
            section.add("cpu_per_batch", seconds * 1e6 / count as f64, "us");
        };
        let began = cpu_seconds();
        let plain: Result<Vec<Vec<u8>>, _> = batches
            .iter()
            .map(|batch| codec::encode(&FromAgent::Telemetry(batch.clone())))
            .collect();
        let plain = plain?;
        add("bincode", plain.iter().map(Vec::len).sum(), cpu_seconds() - began);
        let (bytes, seconds) = each_alone(&plain)?;
        add("zstd3 each", bytes, seconds);
        let (bytes, seconds) = one_stream(&plain)?;
        add("zstd3 stream", bytes, seconds);
        let (bytes, seconds) = coded(&batches)?;
        add("novacron", bytes, seconds);
    }
    Ok(())
}

fn busiest(batch: &mut SampleBatch, vms: usize) {
    batch.vms.sort_by_key(|vm| vm.vm);
    batch.vms.truncate(vms);
}

fn each_alone(plain: &[Vec<u8>]) -> Result<(usize, f64)> {
    let mut zstd = zstd::bulk::Compressor::new(3)?;
    let began = cpu_seconds();
    let mut bytes = 0;
    for message in plain {
        bytes += zstd.compress(message)?.len();
    }
    Ok((bytes, cpu_seconds() - began))
}

fn one_stream(plain: &[Vec<u8>]) -> Result<(usize, f64)> {
    use std::io::Write as _;
    let began = cpu_seconds();
    let mut stream = zstd::Encoder::new(Vec::new(), 3)?;
    for message in plain {
        stream.write_all(message)?;
        stream.flush()?;
    }
    let bytes = stream.get_ref().len();
    Ok((bytes, cpu_seconds() - began))
}

fn coded(batches: &[SampleBatch]) -> Result<(usize, f64)> {
    let (mut encoder, mut decoder) = (BatchEncoder::default(), BatchDecoder::default());
    let (mut bytes, mut seconds) = (0, 0.0);
    for batch in batches {
        let began = cpu_seconds();
        let message = encoder.encode(batch)?;
        let message = codec::encode(&FromAgent::CompressedTelemetry(message))?;
        seconds += cpu_seconds() - began;
        bytes += message.len();
        let Ok(FromAgent::CompressedTelemetry(message)) = FromAgent::from_frame(&message) else {
            anyhow::bail!("decoded message has the wrong type")
        };
        ensure!(decoder.decode(&message)? == *batch, "decoded batch differs from the original");
    }
    Ok((bytes, seconds))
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

fn process(pid: u32) -> Option<VmCounters> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, fields) = stat.rsplit_once(") ")?;
    let fields: Vec<u64> = fields.split(' ').map(|field| field.parse().unwrap_or(0)).collect();
    let io = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    let of = |key: &str| -> u64 {
        let line = io.lines().find_map(|line| line.strip_prefix(key));
        line.and_then(|value| value.trim().parse().ok()).unwrap_or(0)
    };
    Some(VmCounters {
        cpu_time_ns: cpu_ns(pid),
        memory_bytes: fields.get(21)? * PAGE_BYTES,
        disk_read_bytes: Some(of("read_bytes:")),
        disk_write_bytes: Some(of("write_bytes:")),
        net_rx_bytes: of("rchar:"),
        net_tx_bytes: of("wchar:"),
    })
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

fn host() -> HostSample {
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
    HostSample {
        cpu_busy_permille: (load * 500.0).clamp(0.0, 1000.0) as u16,
        load1_milli: (load * 1000.0) as u32,
        memory_used_bytes: kib("MemTotal:").saturating_sub(kib("MemAvailable:")),
        memory_total_bytes: kib("MemTotal:"),
        disk_used_bytes: total.saturating_sub(free),
        disk_total_bytes: total,
        net_rx_bytes_per_s: 0,
        net_tx_bytes_per_s: 0,
    }
}
