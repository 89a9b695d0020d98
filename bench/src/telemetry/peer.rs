//! Replays a trace into Prometheus or VictoriaMetrics by remote write.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_controlplane::telemetry::export::encode_remote_write;
use novacron_protocol::metrics::SeriesLabels;
use novacron_tests::lab::monitoring::MonitoringServer;

use super::cost::{self, StorageCost};
use super::trace::{CPU_METRIC, RETENTION_DAYS, Replay};
use crate::fleet::cluster::host_name;
use crate::harness::usage::{self, BackgroundLoad, Memory};
use crate::harness::workspace;

/// The default of Prometheus's `max_samples_per_send`.
const SAMPLES_PER_REQUEST: usize = 2_000;
const HEADERS: [(&str, &str); 3] = [
    ("content-type", "application/x-protobuf"),
    ("content-encoding", "snappy"),
    ("x-prometheus-remote-write-version", "0.1.0"),
];

#[derive(Debug, Clone, Copy)]
pub(super) enum PeerSystem {
    Prometheus,
    VictoriaMetrics,
}

impl PeerSystem {
    pub(super) fn version(self) -> Result<String> {
        let program = match self {
            Self::Prometheus => "prometheus",
            Self::VictoriaMetrics => "victoria-metrics",
        };
        let output = Command::new(program).arg("--version").output();
        let output = output.with_context(|| format!("run {program}"))?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        Ok(text.lines().next().unwrap_or_default().to_owned())
    }

    pub(super) fn measure(self, replay: &Replay) -> Result<StorageCost> {
        // Encode first, so that the sender does not compete with the server for the CPU.
        let requests = encode(replay)?;
        let server = match self {
            Self::Prometheus => {
                let retention = format!("--storage.tsdb.retention.time={RETENTION_DAYS}d");
                MonitoringServer::prometheus("scrape_configs: []\n", &[&retention])?
            }
            Self::VictoriaMetrics => {
                let retention = format!("-retentionPeriod={RETENTION_DAYS}d");
                MonitoringServer::victoria_metrics(&[&retention, "-search.disableCache"])?
            }
        };
        workspace::adopt(server.pid());
        let cost = self.ingest_and_query(&server, replay, &requests);
        workspace::release(server.pid());
        cost
    }

    fn ingest_and_query(
        self,
        server: &MonitoringServer,
        replay: &Replay,
        requests: &[Vec<u8>],
    ) -> Result<StorageCost> {
        let (pids, dir) = ([server.pid()], server.data_dir());
        let (background, cpu_before) = (BackgroundLoad::begin(&pids)?, cost::cpu_seconds(&pids)?);
        for request in requests {
            server.post("/api/v1/write", &HEADERS, request)?;
        }
        let background_percent = background.percent(&pids)?;
        let idle_seconds = self.compact(server)?;
        let cpu_seconds = cost::cpu_seconds(&pids)? - cpu_before - idle_seconds;
        let wal_bytes = match self {
            Self::Prometheus => Some(
                cost::file_bytes(&dir.join("wal"))? + cost::file_bytes(&dir.join("chunks_head"))?,
            ),
            Self::VictoriaMetrics => None,
        };
        let range = replay.range_ms() / 1000;
        let top = format!("topk(10, avg_over_time({CPU_METRIC}[{range}s]))");
        let cost = StorageCost {
            cpu_seconds,
            disk_bytes: cost::file_bytes(dir)? - wal_bytes.unwrap_or(0),
            wal_bytes,
            wire_bytes: requests.iter().map(|request| request.len() as u64).sum(),
            query: cost::time_top_query(replay, || query(server, replay, &top))?,
            peak_rss_bytes: usage::peak_rss_bytes(server.pid())?,
            final_rss_bytes: Memory::of(server.pid())?.rss_bytes,
            background_percent,
        };
        let mut stored = 0;
        for metric in &replay.metrics {
            let counts = format!("count_over_time({}[{range}s])", metric.name);
            stored += query(server, replay, &counts)?.iter().sum::<f64>() as usize;
        }
        ensure!(stored == replay.samples(), "stored {stored} of {} samples", replay.samples());
        Ok(cost)
    }

    /// Waits until the data is fully compacted. Returns the CPU seconds used while idle.
    fn compact(self, server: &MonitoringServer) -> Result<f64> {
        let size = || cost::file_bytes(server.data_dir());
        let settle = |seconds| cost::settle(&[server.pid()], Duration::from_secs(seconds), size);
        match self {
            // Prometheus looks for blocks to merge once a minute, and has no API to force it.
            Self::Prometheus => settle(70),
            Self::VictoriaMetrics => {
                server.get_text("/internal/force_flush", &[])?;
                let idle_seconds = settle(15)?;
                server.get_text("/internal/force_merge", &[])?;
                Ok(idle_seconds + settle(15)?)
            }
        }
    }
}

/// Encodes the trace as request bodies in time order, with the labels that members export.
fn encode(replay: &Replay) -> Result<Vec<Vec<u8>>> {
    let mut labels = BTreeMap::new();
    for host in &replay.hosts {
        let keys = host.series.keys().filter(|key| key.metric == replay.metrics[0]);
        for (nth, vm) in (1_u32..).zip(keys.filter_map(|key| key.vm)) {
            let pairs = [
                ("host", host_name(host.number)),
                ("project", "default".to_owned()),
                ("vm", format!("vm-{}-{nth}", host.number)),
                ("vm_id", vm.to_string()),
            ];
            labels
                .insert(vm, SeriesLabels::from(pairs.map(|(key, value)| (key.to_owned(), value))));
        }
    }
    let mut rows = Vec::new();
    for step in 0..replay.steps {
        for host in &replay.hosts {
            rows.push((host.source(), replay.row(host, step)?));
        }
    }
    let requests = rows.chunks(SAMPLES_PER_REQUEST.div_ceil(replay.hosts[0].series.len()));
    Ok(requests
        .map(|rows| encode_remote_write(rows, &|_, key| labels.get(&key.vm?).cloned()))
        .collect())
}

/// Evaluates PromQL at the end of the trace, and returns the value of each series.
fn query(server: &MonitoringServer, replay: &Replay, promql: &str) -> Result<Vec<f64>> {
    let time = (replay.end.0 / 1000).to_string();
    let response =
        server.get("/api/v1/query", &[("query", promql), ("time", &time), ("nocache", "1")])?;
    let series = response["data"]["result"].as_array();
    let values: Option<Vec<f64>> = series
        .and_then(|series| series.iter().map(|it| it["value"][1].as_str()?.parse().ok()).collect());
    values.with_context(|| format!("unexpected response to {promql}: {response}"))
}
