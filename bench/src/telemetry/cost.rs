//! Measurements that are taken in the same way for every time-series database.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use anyhow::{Context, Result, ensure};

use super::trace::Replay;
use crate::harness::report::Section;
use crate::harness::samples::{Samples, ms};
use crate::harness::usage::Cpu;

const QUERY_ROUNDS: usize = 20;
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1200);

/// Resources that one system used to store and query a trace.
#[derive(Debug)]
pub(super) struct StorageCost {
    /// CPU time from the first sample to the end of compaction.
    pub(super) cpu_seconds: f64,
    pub(super) disk_bytes: u64,
    /// Size of Prometheus's WAL and head chunks, which `disk_bytes` excludes.
    pub(super) wal_bytes: Option<u64>,
    pub(super) wire_bytes: u64,
    pub(super) peak_rss_bytes: u64,
    /// RSS after the timed queries.
    pub(super) final_rss_bytes: u64,
    pub(super) query: Option<Duration>,
    /// Share of the machine's CPU time that unrelated processes used during ingestion.
    pub(super) background_percent: f64,
}

impl StorageCost {
    pub(super) fn report(&self, section: &mut Section<'_>, samples: usize) {
        let samples = samples as f64;
        section.add("ingest_cpu_ns_per_sample", self.cpu_seconds * 1e9 / samples, "ns");
        section.add("disk_bytes_per_sample", self.disk_bytes as f64 / samples, "bytes");
        if let Some(bytes) = self.wal_bytes {
            section.add("wal_bytes_per_sample", bytes as f64 / samples, "bytes");
        }
        section.add("wire_bytes_per_sample", self.wire_bytes as f64 / samples, "bytes");
        section.add("rss_mib", mib(self.peak_rss_bytes), "MiB");
        section.add("final_rss_mib", mib(self.final_rss_bytes), "MiB");
        if let Some(query) = self.query {
            section.add("query_ms", ms(query), "ms");
        }
        section.add("other_work", self.background_percent, "% of machine");
    }
}

pub(super) fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Returns the total CPU time of processes since they started.
pub(super) fn cpu_seconds(pids: &[u32]) -> Result<f64> {
    pids.iter().map(|pid| Cpu::of(*pid).map(Cpu::seconds)).sum()
}

/// Returns the total length of the files under `path`, which must exist.
pub(super) fn file_bytes(path: &Path) -> Result<u64> {
    fn walk(path: &Path) -> io::Result<u64> {
        let metadata = fs::symlink_metadata(path)?;
        if !metadata.is_dir() {
            return Ok(metadata.len());
        }
        let sizes = fs::read_dir(path)?.map(|entry| match walk(&entry?.path()) {
            // Compaction removes files while they are being listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            size => size,
        });
        sizes.sum()
    }
    walk(path).with_context(|| format!("measure {}", path.display()))
}

/// Waits until `size` has not changed for `quiet`. Returns the CPU seconds that `pids` used after
/// the last change, which are not part of the cost of ingestion.
pub(super) fn settle(pids: &[u32], quiet: Duration, size: impl Fn() -> Result<u64>) -> Result<f64> {
    let began = Instant::now();
    let (mut changed_at, mut bytes, mut cpu) = (began, size()?, cpu_seconds(pids)?);
    while changed_at.elapsed() < quiet {
        ensure!(began.elapsed() < SETTLE_TIMEOUT, "the data directory keeps changing");
        thread::sleep(Duration::from_millis(500));
        let current = size()?;
        if current != bytes {
            (changed_at, bytes, cpu) = (Instant::now(), current, cpu_seconds(pids)?);
        }
    }
    Ok(cpu_seconds(pids)? - cpu)
}

/// Returns the median time of `query`, and checks that it returns the ten highest mean CPU usages.
/// Returns `None` if CPU usage is stored as a counter.
pub(super) fn time_top_query(
    replay: &Replay,
    query: impl Fn() -> Result<Vec<f64>>,
) -> Result<Option<Duration>> {
    let expected = replay.top_means();
    if expected.is_empty() {
        return Ok(None);
    }
    let mut times = Vec::new();
    for _ in 0..QUERY_ROUNDS {
        let began = Instant::now();
        let mut means = query()?;
        times.push(began.elapsed());
        means.sort_by(|one, other| other.total_cmp(one));
        let are_close = means.iter().zip(&expected).all(|(a, b)| (a - b).abs() <= b.abs() * 1e-9);
        ensure!(
            means.len() == expected.len() && are_close,
            "the top 10 are {means:?}, not {expected:?}"
        );
    }
    Ok(Some(Samples::from_iter(times).percentile(50)))
}
