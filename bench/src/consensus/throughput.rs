//! Writes and reads beside etcd's.
//!
//! Both clusters are up all the while, and take turns of a second at each point: a machine that is shared changes its
//! speed within a minute, and each has to feel the same of that.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::client::{Client, Door, Kind, Target};
use crate::ConsensusArguments;
use crate::fleet::cluster::Cluster;
use crate::fleet::peer::etcd::Etcd;
use crate::fleet::{Bench, say};
use crate::program::Program;
use crate::report::Aim;
use crate::samples::{Samples, ms};
use crate::usage::written_bytes;

/// What is asked of ours, and how; writes first, for there has to be something to read.
const CASES: [(Kind, Door); 5] = [
    (Kind::Write, Door::Quic),
    (Kind::Write, Door::Http2),
    (Kind::Write, Door::Http1),
    (Kind::Read, Door::Http2),
    (Kind::Read, Door::Http1),
];
/// So many clients leave the processors some rest.
const SOME_CLIENTS: usize = 16;
/// So many leave them none.
const MANY_CLIENTS: usize = 64;
const TURN: Duration = Duration::from_secs(1);
/// Before each turn: connections are warm, and the other cluster has done what its own turn left to do.
const WARM_UP: Duration = Duration::from_millis(200);

/// Clients of one cluster, and what they got done.
struct Load<'a> {
    kind: Kind,
    door: Door,
    clients: Vec<Client>,
    members: &'a [Program],
    latencies: Vec<Duration>,
    failed: u64,
    took: Duration,
    cpu_seconds: f64,
    written_bytes: u64,
}

/// What a [`Load`] came to.
struct Point {
    kind: Kind,
    door: Door,
    clients: usize,
    per_second: f64,
    latencies: Samples,
    failed: u64,
    cpu_us_per_request: f64,
    written_per_request: f64,
}

pub(super) fn compare(bench: &mut Bench, arguments: &ConsensusArguments, out: &Path) -> Result<()> {
    let turns = if arguments.quick { 3 } else { 10 };
    // One thread: two would spend on waking each other what the members need. It takes tasks in their order, so requests
    // that are due together leave together.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start a runtime for clients")?;
    say("consensus: starting 3 members");
    let cluster = Cluster::start(bench, "consensus", 1)?;
    let etcd = Etcd::start(bench)?;
    for (kind, door) in CASES {
        for count in arguments.clients.iter().map(|count| count.get()) {
            let target = Target::ours(&cluster, kind, door)?;
            let mut loads = vec![Load::connect(&runtime, &target, &cluster.members, count)?];
            if let Some(etcd) = &etcd {
                let target = Target::etcd(etcd, kind, door.peer())?;
                loads.push(Load::connect(&runtime, &target, etcd.members(), count)?);
            }
            for _ in 0..turns {
                loads.iter_mut().try_for_each(|load| load.take_turn(&runtime))?;
            }
            let points: Vec<Point> = loads.into_iter().map(Load::finish).collect();
            points.iter().for_each(|point| point.report(bench, door));
            if let [ours, theirs] = &points[..] {
                ours.relate(bench, theirs);
            }
        }
        bench.write(out)?;
    }
    without_one(bench, &runtime, &cluster, turns)?;
    let mut section = bench.section("novacron", json!({ "name": "memory" }));
    section.add_with_aim("rss_max_of_members", resident(&cluster.members)?, "MiB", 60.0);
    if let Some(etcd) = &etcd {
        let case = json!({ "name": "memory", "version": etcd.version });
        bench.section("etcd", case).add("rss_max_of_members", resident(etcd.members())?, "MiB");
    }
    bench.write(out)
}

/// A follower stands still, with all its connections open: the others must not feel it.
fn without_one(bench: &mut Bench, runtime: &Runtime, cluster: &Cluster, turns: u32) -> Result<()> {
    let leader = cluster.leader()?;
    let target = Target::ours(cluster, Kind::Write, Door::Quic)?;
    let follower = &cluster.members[(leader + 1) % cluster.members.len()];
    let measure = || {
        let mut load = Load::connect(runtime, &target, &cluster.members, SOME_CLIENTS)?;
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
    section.add_with_aim("p99_over_all_running", point.ms(99) / whole.ms(99), "x", 1.2);
    Ok(())
}

impl<'a> Load<'a> {
    fn connect(
        runtime: &Runtime,
        target: &Target,
        members: &'a [Program],
        count: usize,
    ) -> Result<Self> {
        Ok(Self {
            kind: target.kind,
            door: target.door,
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
            self.door.name()
        );
        Ok(())
    }

    /// Gives how long each request took.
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

    fn finish(self) -> Point {
        let count = self.latencies.len().max(1) as f64;
        Point {
            kind: self.kind,
            door: self.door,
            clients: self.clients.len(),
            per_second: self.latencies.len() as f64 / self.took.as_secs_f64(),
            latencies: self.latencies.into_iter().collect(),
            failed: self.failed,
            cpu_us_per_request: self.cpu_seconds * 1e6 / count,
            written_per_request: self.written_bytes as f64 / count,
        }
    }
}

impl Point {
    fn case(&self) -> Value {
        json!({ "name": self.kind.name(), "via": self.door.name(), "clients": self.clients })
    }

    fn ms(&self, percentile: usize) -> f64 {
        ms(self.latencies.percentile(percentile))
    }

    /// `ours` is the door whose turns it shared: one of etcd's is measured beside several.
    fn report(&self, bench: &mut Bench, ours: Door) {
        say(&format!(
            "consensus: {} by {} with {} clients: {:.0}/s, p50 {:.2} ms, p99 {:.2} ms, {:.0} us of processor",
            self.kind.name(),
            self.door.name(),
            self.clients,
            self.per_second,
            self.ms(50),
            self.ms(99),
            self.cpu_us_per_request
        ));
        let mut case = self.case();
        if self.door != ours {
            case["beside"] = json!(ours.name());
        }
        let mut section = bench.section(self.door.system(), case);
        section.add("per_second", self.per_second, "1/s");
        section.add_latency("latency", &self.latencies, None);
        section.add("failed", self.failed as f64, "requests");
        section.add("member_cpu_per_request", self.cpu_us_per_request, "us");
        section.add("written_per_request", self.written_per_request, "bytes");
    }

    /// This over `etcd`, with what is aimed at.
    fn relate(&self, bench: &mut Bench, etcd: &Self) {
        let mut case = self.case();
        case["name"] = json!(format!("{} over etcd", self.kind.name()));
        case["peer"] = json!("etcd");
        let (writes, are_many) = (self.kind == Kind::Write, self.clients >= MANY_CLIENTS);
        let mut section = bench.section("novacron", case);
        let rate = self.per_second / etcd.per_second.max(1.0);
        let aim = are_many.then_some(Aim::AtLeast(5.0));
        section.push("rate_ratio", rate, "x", aim);
        let aim = (writes && self.clients == 1).then_some(Aim::AtMost(0.5));
        section.push("p50_ratio", self.ms(50) / etcd.ms(50), "x", aim);
        let aim = (writes && are_many).then_some(Aim::AtMost(0.25));
        section.push("p99_ratio", self.ms(99) / etcd.ms(99), "x", aim);
    }
}

fn cpu_seconds(members: &[Program]) -> Result<f64> {
    members.iter().map(|member| Ok(member.cpu()?.seconds())).sum()
}

fn written(members: &[Program]) -> Result<u64> {
    members.iter().map(|member| written_bytes(member.pid()?)).sum()
}

/// The largest member, in MiB.
fn resident(members: &[Program]) -> Result<f64> {
    let sizes: Result<Vec<u64>> =
        members.iter().map(|member| Ok(member.memory()?.rss_bytes)).collect();
    Ok(sizes?.into_iter().max().unwrap_or(0) as f64 / f64::from(1 << 20))
}
