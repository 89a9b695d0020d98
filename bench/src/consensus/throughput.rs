//! Compares write and read throughput with etcd.
//!
//! Both clusters stay up, and the load alternates between them every second, so that speed changes
//! of a shared machine affect both equally.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::ConsensusArguments;
use super::client::{Client, ClientProtocol, LoadTarget, RequestKind};
use super::https::AdminContext;
use crate::fleet::ClusterBench;
use crate::fleet::cluster::Cluster;
use crate::fleet::peer::etcd::Etcd;
use crate::harness::program::Program;
use crate::harness::progress;
use crate::harness::report::Goal;
use crate::harness::samples::{Samples, ms};
use crate::harness::usage::written_bytes;

/// The combinations of request kind and protocol to measure. The write benchmarks run first,
/// because the read benchmarks fetch the data that they wrote.
const CASES: [(RequestKind, ClientProtocol); 5] = [
    (RequestKind::Write, ClientProtocol::Quic),
    (RequestKind::Write, ClientProtocol::Http2),
    (RequestKind::Write, ClientProtocol::Http1),
    (RequestKind::Read, ClientProtocol::Http2),
    (RequestKind::Read, ClientProtocol::Http1),
];
/// Number of concurrent benchmark clients for a moderate load, which does not saturate the CPUs.
const SOME_CLIENTS: usize = 16;
/// Number of concurrent benchmark clients at which the CPUs are saturated.
const MANY_CLIENTS: usize = 64;
const TURN: Duration = Duration::from_secs(1);
/// Duration of the warm-up load before each one-second measurement. NovaCron and etcd are measured
/// in turn, so this also gives the other cluster time to go idle.
const WARM_UP: Duration = Duration::from_millis(200);

/// Clients of one cluster and their accumulated measurements.
struct ClientLoad<'a> {
    kind: RequestKind,
    protocol: ClientProtocol,
    clients: Vec<Client>,
    members: &'a [Program],
    latencies: Vec<Duration>,
    failed: u64,
    took: Duration,
    cpu_seconds: f64,
    written_bytes: u64,
}

/// Throughput, latency and resource usage measured for one cluster under client load.
struct LoadResult {
    kind: RequestKind,
    protocol: ClientProtocol,
    clients: usize,
    per_second: f64,
    latencies: Samples,
    failed: u64,
    cpu_us_per_request: f64,
    written_per_request: f64,
}

pub(super) fn compare(
    bench: &mut ClusterBench,
    arguments: &ConsensusArguments,
    out: &Path,
) -> Result<()> {
    let turns = if arguments.quick { 3 } else { 10 };
    // Run all clients on one thread, to leave more CPU for the cluster. The thread runs tasks in
    // order, so several clients' requests are queued and then sent in one socket write.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start a runtime for clients")?;
    progress("consensus: starting 3 members");
    let cluster = Cluster::start(bench, "consensus", 1)?;
    let first = &cluster.sites[0];
    AdminContext::read(&first.data, first.api)?.create_user(first.api)?;
    let etcd = Etcd::start(bench)?;
    for (kind, protocol) in CASES {
        for count in arguments.clients.iter().map(|count| count.get()) {
            let target = LoadTarget::ours(&cluster, kind, protocol)?;
            let mut loads = vec![ClientLoad::connect(&runtime, &target, &cluster.members, count)?];
            if let Some(etcd) = &etcd {
                let target = LoadTarget::etcd(etcd, kind, protocol.peer())?;
                loads.push(ClientLoad::connect(&runtime, &target, etcd.members(), count)?);
            }
            for _ in 0..turns {
                loads.iter_mut().try_for_each(|load| load.take_turn(&runtime))?;
            }
            let points: Vec<LoadResult> = loads.into_iter().map(ClientLoad::finish).collect();
            points.iter().for_each(|point| point.report(bench, protocol));
            if let [ours, theirs] = &points[..] {
                ours.report_ratios(bench, theirs);
            }
        }
        bench.write(out)?;
    }
    measure_stopped_follower(bench, &runtime, &cluster, turns)?;
    let mut section = bench.section("novacron", json!({ "name": "memory" }));
    section.add_with_goal("rss_max_of_members", resident(&cluster.members)?, "MiB", 60.0);
    if let Some(etcd) = &etcd {
        let case = json!({ "name": "memory", "version": etcd.version });
        bench.section("etcd", case).add("rss_max_of_members", resident(etcd.members())?, "MiB");
    }
    bench.write(out)
}

/// Measures write latency while a follower is stopped by SIGSTOP with its connections open.
fn measure_stopped_follower(
    bench: &mut ClusterBench,
    runtime: &Runtime,
    cluster: &Cluster,
    turns: u32,
) -> Result<()> {
    let leader = cluster.leader()?;
    let target = LoadTarget::ours(cluster, RequestKind::Write, ClientProtocol::Quic)?;
    let follower = &cluster.members[(leader + 1) % cluster.members.len()];
    let measure = || {
        let mut load = ClientLoad::connect(runtime, &target, &cluster.members, SOME_CLIENTS)?;
        (0..turns).try_for_each(|_| load.take_turn(runtime))?;
        anyhow::Ok(load.finish())
    };
    let whole = measure()?;
    follower.signal(Signal::STOP)?;
    let point = measure();
    follower.signal(Signal::CONT)?;
    let point = point?;
    let mut case = point.case();
    case["state"] = json!("a follower stopped");
    let mut section = bench.section("novacron", case);
    section.add("per_second", point.per_second, "1/s");
    section.add_latency("latency", &point.latencies, None);
    section.add_with_goal("p99_over_all_running", point.ms(99) / whole.ms(99), "x", 1.2);
    Ok(())
}

impl<'a> ClientLoad<'a> {
    fn connect(
        runtime: &Runtime,
        target: &LoadTarget,
        members: &'a [Program],
        count: usize,
    ) -> Result<Self> {
        Ok(Self {
            kind: target.kind,
            protocol: target.protocol,
            clients: runtime.block_on(target.connect(count))?,
            members,
            latencies: Vec::new(),
            failed: 0,
            took: Duration::ZERO,
            cpu_seconds: 0.0,
            written_bytes: 0,
        })
    }

    fn take_turn(&mut self, runtime: &Runtime) -> Result<()> {
        runtime.block_on(self.work(WARM_UP))?;
        let (cpu, bytes) = (cpu_seconds(self.members)?, written(self.members)?);
        let began = Instant::now();
        let latencies = runtime.block_on(self.work(TURN))?;
        self.took += began.elapsed();
        self.cpu_seconds += cpu_seconds(self.members)? - cpu;
        self.written_bytes += written(self.members)? - bytes;
        self.latencies.extend(latencies);
        ensure!(
            !self.latencies.is_empty(),
            "no {} by {} succeeds",
            self.kind.name(),
            self.protocol.name()
        );
        Ok(())
    }

    /// Runs all clients for the given duration and returns the request latencies.
    async fn work(&mut self, lasting: Duration) -> Result<Vec<Duration>> {
        let until = Instant::now() + lasting;
        let tasks: Vec<_> =
            self.clients.drain(..).map(|client| tokio::spawn(client.work(until))).collect();
        let mut latencies = Vec::new();
        for task in tasks {
            let (client, done) = task.await.context("a client panicked")?;
            self.clients.push(client);
            self.failed += done.failed;
            latencies.extend(done.latencies);
        }
        Ok(latencies)
    }

    fn finish(self) -> LoadResult {
        let count = self.latencies.len().max(1) as f64;
        LoadResult {
            kind: self.kind,
            protocol: self.protocol,
            clients: self.clients.len(),
            per_second: self.latencies.len() as f64 / self.took.as_secs_f64(),
            latencies: self.latencies.into_iter().collect(),
            failed: self.failed,
            cpu_us_per_request: self.cpu_seconds * 1e6 / count,
            written_per_request: self.written_bytes as f64 / count,
        }
    }
}

impl LoadResult {
    fn case(&self) -> Value {
        json!({ "name": self.kind.name(), "via": self.protocol.name(), "clients": self.clients })
    }

    fn ms(&self, percentile: usize) -> f64 {
        ms(self.latencies.percentile(percentile))
    }

    /// Adds this throughput result to the report. The benchmark measures etcd again for each
    /// NovaCron protocol. An etcd result is therefore labeled with `ours`, the NovaCron protocol
    /// with which it is compared.
    fn report(&self, bench: &mut ClusterBench, ours: ClientProtocol) {
        progress(&format!(
            "consensus: {} by {} with {} clients: {:.0}/s, p50 {:.2} ms, p99 {:.2} ms, {:.0} us of CPU",
            self.kind.name(),
            self.protocol.name(),
            self.clients,
            self.per_second,
            self.ms(50),
            self.ms(99),
            self.cpu_us_per_request
        ));
        let mut case = self.case();
        if self.protocol != ours {
            case["beside"] = json!(ours.name());
        }
        let mut section = bench.section(self.protocol.system(), case);
        section.add("per_second", self.per_second, "1/s");
        section.add_latency("latency", &self.latencies, None);
        section.add("failed", self.failed as f64, "requests");
        section.add("member_cpu_per_request", self.cpu_us_per_request, "us");
        section.add("written_per_request", self.written_per_request, "bytes");
    }

    /// Divides NovaCron's throughput and latency by those of `etcd`. Adds each ratio to the report,
    /// together with its performance target if it has one.
    fn report_ratios(&self, bench: &mut ClusterBench, etcd: &Self) {
        let mut case = self.case();
        case["name"] = json!(format!("{} over etcd", self.kind.name()));
        case["peer"] = json!("etcd");
        let (writes, are_many) = (self.kind == RequestKind::Write, self.clients >= MANY_CLIENTS);
        let mut section = bench.section("novacron", case);
        let rate = self.per_second / etcd.per_second.max(1.0);
        let goal = are_many.then_some(Goal::AtLeast(5.0));
        section.push("rate_ratio", rate, "x", goal);
        let goal = (writes && self.clients == 1).then_some(Goal::AtMost(0.5));
        section.push("p50_ratio", self.ms(50) / etcd.ms(50), "x", goal);
        let goal = (writes && are_many).then_some(Goal::AtMost(0.25));
        section.push("p99_ratio", self.ms(99) / etcd.ms(99), "x", goal);
    }
}

fn cpu_seconds(members: &[Program]) -> Result<f64> {
    members.iter().map(|member| Ok(member.cpu()?.seconds())).sum()
}

fn written(members: &[Program]) -> Result<u64> {
    members.iter().map(|member| written_bytes(member.pid()?)).sum()
}

/// Returns the largest RSS among `members`, in MiB.
fn resident(members: &[Program]) -> Result<f64> {
    let sizes: Result<Vec<u64>> =
        members.iter().map(|member| Ok(member.memory()?.rss_bytes)).collect();
    Ok(sizes?.into_iter().max().unwrap_or(0) as f64 / f64::from(1 << 20))
}
