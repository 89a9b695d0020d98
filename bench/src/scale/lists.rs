//! Measures VM lists and Raft snapshots during 1,000 writes per second.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::records::host_id;
use crate::consensus::https::{AdminContext, Https};
use crate::consensus::quic::{Dialer, Quic};
use crate::fleet::cluster::Cluster;
use crate::harness::report::Section;
use crate::harness::samples::Samples;

const WRITERS: u32 = 20;
const WRITES_PER_SECOND: u32 = 1_000;
/// VM list queries to measure, including one with no matches.
const LISTS: [(&str, &str); 5] = [
    ("host", "?host=h17"),
    ("label", "?label=app=a77"),
    ("name", "?name_prefix=vm-4999"),
    ("state", "?state=failed"),
    ("all", "?limit=100"),
];

pub(super) fn measure(
    section: &mut Section<'_>,
    cluster: &Cluster,
    admin: &AdminContext,
    lasting: Duration,
) -> Result<()> {
    let runtime = Runtime::new().context("start a runtime for clients")?;
    let leader = &cluster.sites[cluster.leader()?];
    let (quic, api) = (leader.quic, leader.api);
    let dialer = Dialer::new(&cluster.sites[0].data, host_id(1))?;
    let before = SnapshotPauses::read(&runtime, admin, api)?;
    let under_writes = read_under_writes(&dialer, quic, admin, api, lasting);
    let (writes, lists) = runtime.block_on(under_writes)?;
    let pauses = SnapshotPauses::read(&runtime, admin, api)?;
    section.add("writes_per_second", writes.len() as f64 / lasting.as_secs_f64(), "1/s");
    section.add_latency("write", &writes, None);
    for ((name, _), samples) in LISTS.iter().zip(&lists) {
        section.add_latency(&format!("list_by_{name}"), samples, Some(10.0));
    }
    section.add("snapshots", pauses.all - before.all, "snapshots");
    let long = (pauses.all - pauses.short) - (before.all - before.short);
    section.add_with_goal("snapshots_that_paused_over_10ms", long, "snapshots", 0.0);
    Ok(())
}

/// Runs the VM list queries in [`LISTS`] under write load. Returns the latencies of the writes and
/// of each query.
async fn read_under_writes(
    dialer: &Dialer,
    leader: SocketAddr,
    admin: &AdminContext,
    api: SocketAddr,
    lasting: Duration,
) -> Result<(Samples, Vec<Samples>)> {
    let until = Instant::now() + lasting;
    let mut writers = JoinSet::new();
    for number in 0..WRITERS {
        let client = dialer.client(leader, number as usize).await?;
        writers.spawn(write_until(client, until));
    }
    let mut reader = Https::connect(admin, api).await?;
    let mut lists = vec![Vec::new(); LISTS.len()];
    while Instant::now() < until {
        for ((_, query), latencies) in LISTS.iter().zip(&mut lists) {
            let began = Instant::now();
            reader.get(&format!("/api/v1/vms{query}")).await?;
            latencies.push(began.elapsed());
            // Pause between VM list queries, so that they add no significant load.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    let mut writes = Vec::new();
    while let Some(written) = writers.join_next().await {
        writes.extend(written.context("a writer panicked")??);
    }
    Ok((writes.into_iter().collect(), lists.into_iter().map(Samples::from_iter).collect()))
}

/// Sends `WRITES_PER_SECOND / WRITERS` writes per second until `until`. Returns their latencies,
/// measured from each write's scheduled time.
async fn write_until(client: Quic, until: Instant) -> Result<Vec<Duration>> {
    let mut pace = tokio::time::interval(Duration::from_secs(1) * WRITERS / WRITES_PER_SECOND);
    let value = "x".repeat(256);
    let mut latencies = Vec::new();
    while Instant::now() < until {
        let due = pace.tick().await;
        client.write(&value).await?;
        latencies.push(due.elapsed());
    }
    Ok(latencies)
}

/// Counts the state machine pauses caused by taking Raft snapshots.
#[derive(Debug, Clone, Copy)]
struct SnapshotPauses {
    all: f64,
    /// Number of Raft snapshots that paused the state machine for at most 10 ms.
    short: f64,
}

impl SnapshotPauses {
    fn read(runtime: &Runtime, admin: &AdminContext, api: SocketAddr) -> Result<Self> {
        let text = runtime.block_on(async {
            let mut client = Https::connect(admin, api).await?;
            client.get("/metrics").await?;
            anyhow::Ok(client.text())
        })?;
        let value = |name: &str| {
            let line = text.lines().find_map(|line| line.strip_prefix(name));
            let value = line.and_then(|rest| rest.trim().parse().ok());
            value.with_context(|| format!("no {name} in /metrics"))
        };
        let name = "novacron_raft_snapshot_pause_seconds";
        let pauses = Self {
            all: value(&format!("{name}_count"))?,
            short: value(&format!("{name}_bucket{{le=\"0.01\"}}"))?,
        };
        ensure!(pauses.short <= pauses.all, "histogram bucket exceeds the total count");
        Ok(pauses)
    }
}
