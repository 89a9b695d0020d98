//! Measures how long writes are unavailable when the Raft leader fails or transfers its leadership.
//!
//! The benchmark makes the leader fail by SIGKILL, SIGSTOP or a network partition. It then starts a
//! new write every [`PROBE_EVERY`], alternating between the surviving members. The measurement ends
//! when any write is acknowledged. Writes do not wait for each other, so a lost request or client
//! backoff does not affect the result.
//!
//! The failed member recovers and catches up before the next measurement.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rustix::process::Signal;
use serde_json::json;

use super::ClusterBench;
use super::cluster::{Cluster, ClusterOptions, MEMBERS, host_name};
use super::peer::etcd::Etcd;
use super::quorum::Quorum;
use super::switch::Switch;
use crate::harness::program::Program;
use crate::harness::progress;
use crate::harness::samples::{Samples, ms};
use crate::harness::usage::BackgroundLoad;

impl Quorum for Cluster {
    fn leader(&self) -> Result<usize> {
        Self::leader(self)
    }

    fn program(&mut self, at: usize) -> &mut Program {
        &mut self.members[at]
    }

    fn wait_caught_up(&self) -> Result<()> {
        Self::wait_caught_up(self)
    }

    fn writer(&self, at: usize) -> Box<dyn Fn(u64) -> Result<()> + Send> {
        let api = self.api.clone();
        Box::new(move |number| api.write(at, &host_name(1), number))
    }

    fn pids(&self) -> Vec<u32> {
        Self::pids(self)
    }

    fn cut_off(&self, at: Option<usize>) -> Result<()> {
        let switch =
            self.switch.as_ref().context("cannot partition a cluster that has no UDP relay")?;
        switch.isolate(at.map(|at| self.sites[at].quic));
        Ok(())
    }
}

/// Fault injected into the Raft leader.
#[derive(Debug, Clone, Copy)]
enum LeaderFault {
    Killed,
    Stopped,
    CutOff,
}

/// Parameters of a repeated failover measurement.
#[derive(Debug, Clone, Copy)]
struct Trial {
    loss: LeaderFault,
    rounds: usize,
    /// RTT injected between the Raft members.
    rtt: Duration,
    goal_ms: f64,
}

/// Compares failover time with etcd, for the `fleet` benchmark.
pub(super) fn run(bench: &mut ClusterBench) -> Result<()> {
    progress("failover: starting 3 members");
    let rounds = bench.scale.failover_rounds;
    let trial = |loss| Trial { loss, rounds, rtt: Duration::ZERO, goal_ms: GOAL_MS };
    let mut cluster = Cluster::start(bench, "failover", 1)?;
    let ours = measure(bench, &mut cluster, "novacron", None, trial(LeaderFault::Killed))?;
    measure(bench, &mut cluster, "novacron", None, trial(LeaderFault::Stopped))?;
    drop(cluster);
    let Some(mut etcd) = Etcd::start(bench)? else { return Ok(()) };
    let version = etcd.version.clone();
    let theirs = measure(bench, &mut etcd, "etcd", Some(&version), trial(LeaderFault::Killed))?;
    let case = bench.case(json!({ "name": "failover", "rounds": ours.len(), "peer": "etcd" }));
    let mut section = bench.report.section("novacron", case);
    let ratio = |percent| ms(ours.percentile(percent)) / ms(theirs.percentile(percent));
    section.add("p50_over_etcd", ratio(50), "x");
    section.add("max_over_etcd", ratio(100), "x");
    Ok(())
}

/// Measures Raft failover for the `consensus` benchmark. Covers a killed, a frozen and a
/// partitioned leader, a planned leadership transfer, and a killed leader with WAN latency.
pub(crate) fn run_all_faults(bench: &mut ClusterBench, rounds: usize, out: &Path) -> Result<()> {
    progress("failover: starting 3 members behind a UDP relay");
    let switch = Some(Switch::default());
    let options = ClusterOptions { hosts: 1, switch, ..ClusterOptions::default() };
    let mut cluster = Cluster::start_with(bench, "failover", options)?;
    let near = |loss| Trial { loss, rounds, rtt: Duration::ZERO, goal_ms: GOAL_MS };
    for loss in [LeaderFault::Killed, LeaderFault::Stopped, LeaderFault::CutOff] {
        measure(bench, &mut cluster, "novacron", None, near(loss))?;
        bench.write(out)?;
    }
    measure_transfer(bench, &cluster, rounds)?;
    bench.write(out)?;
    if let Some(switch) = &cluster.switch {
        switch.set_delay(WAN_RTT / 2);
    }
    // Raft members derive their election timeout from the measured RTT. Give them time to adapt to
    // the added delay.
    thread::sleep(RTT_ADAPTATION_TIME);
    cluster.wait_caught_up()?;
    let far = Trial { rtt: WAN_RTT, goal_ms: GOAL_FAR_MS, ..near(LeaderFault::Killed) };
    measure(bench, &mut cluster, "novacron", None, far)?;
    bench.write(out)
}

impl LeaderFault {
    fn name(self) -> &'static str {
        match self {
            Self::Killed => "killed",
            Self::Stopped => "stopped",
            Self::CutOff => "cut off",
        }
    }

    fn inflict(self, quorum: &mut impl Quorum, leader: usize) -> Result<()> {
        match self {
            Self::Killed => quorum.program(leader).kill(),
            Self::Stopped => quorum.program(leader).signal(Signal::STOP),
            Self::CutOff => quorum.cut_off(Some(leader)),
        }
    }

    fn undo(self, quorum: &mut impl Quorum, leader: usize) -> Result<()> {
        match self {
            Self::Killed => quorum.program(leader).restart(),
            Self::Stopped => quorum.program(leader).signal(Signal::CONT),
            Self::CutOff => quorum.cut_off(None),
        }
    }
}

fn measure(
    bench: &mut ClusterBench,
    quorum: &mut impl Quorum,
    system: &str,
    version: Option<&str>,
    trial: Trial,
) -> Result<Samples> {
    let Trial { loss, rounds, rtt, goal_ms } = trial;
    let mut outages = Vec::new();
    let disturbance = BackgroundLoad::begin(&quorum.pids())?;
    for round in 1..=rounds {
        // Give the member that failed in the previous iteration time to reconnect.
        thread::sleep(SETTLE);
        let outage = one_round(quorum, round as u64, loss)?;
        let how = loss.name();
        progress(&format!(
            "failover: {system} {how}, round {round} of {rounds}: {:.0} ms",
            ms(outage)
        ));
        outages.push(outage);
    }
    let background_cpu = disturbance.percent(&quorum.pids())?;
    let outages: Samples = outages.into_iter().collect();
    let mut case = json!({
        "name": "failover", "via": loss.name(), "rounds": rounds, "members": MEMBERS,
        "rtt_ms": ms(rtt),
    });
    if let Some(version) = version {
        case["version"] = json!(version);
    }
    if !rtt.is_zero() {
        case["state"] = json!("far");
    }
    let mut section = bench.section(system, case);
    section.add_latency("loss_to_write", &outages, (system == "novacron").then_some(goal_ms));
    section.add("other_work", background_cpu, "% of machine");
    Ok(outages)
}

fn one_round(quorum: &mut impl Quorum, round: u64, loss: LeaderFault) -> Result<Duration> {
    let leader = quorum.leader()?;
    let survivors: Vec<usize> = (0..MEMBERS).filter(|at| *at != leader).collect();
    for at in &survivors {
        quorum.writer(*at)(round)?;
    }
    let lost = Instant::now();
    loss.inflict(quorum, leader)?;
    let outage = probe(quorum, &survivors, lost, round);
    loss.undo(quorum, leader)?;
    quorum.wait_caught_up()?;
    outage
}

/// Sends writes to the surviving members until one is acknowledged. Returns the time from the
/// leader's failure at `lost` to that acknowledgement.
fn probe(quorum: &impl Quorum, survivors: &[usize], lost: Instant, round: u64) -> Result<Duration> {
    let (acknowledged_tx, acknowledged) = channel();
    let mut probes: Vec<JoinHandle<()>> = Vec::new();
    let mut first = None;
    for number in 0..PROBES_MAX {
        let at = survivors[number as usize % survivors.len()];
        let writer = quorum.writer(at);
        let unique = round * u64::from(PROBES_MAX) + u64::from(number);
        probes.push(start_probe(writer, unique, acknowledged_tx.clone()));
        let next = lost + PROBE_EVERY * (number + 1);
        first = first_by(&acknowledged, next);
        if first.is_some() {
            break;
        }
    }
    for probe in probes {
        let _ = probe.join();
    }
    match first.or_else(|| acknowledged.try_iter().min()) {
        Some(at) => Ok(at - lost),
        None => bail!("no write was acknowledged within {:?}", PROBE_EVERY * PROBES_MAX),
    }
}

fn start_probe(
    writer: Box<dyn Fn(u64) -> Result<()> + Send>,
    number: u64,
    acknowledged_tx: Sender<Instant>,
) -> JoinHandle<()> {
    thread::spawn(move || {
        if writer(number).is_ok() {
            let _ = acknowledged_tx.send(Instant::now());
        }
    })
}

fn first_by(acknowledged: &Receiver<Instant>, deadline: Instant) -> Option<Instant> {
    acknowledged.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()
}

/// Transfers leadership during continuous writes. Records the longest gap between acknowledgements
/// and the number of failed requests.
fn measure_transfer(bench: &mut ClusterBench, cluster: &Cluster, rounds: usize) -> Result<()> {
    let (mut responses, mut gaps, mut failed) = (Vec::new(), Vec::new(), 0);
    for round in 1..=rounds {
        let writing = BackgroundWriters::start(cluster, round as u64);
        thread::sleep(AROUND_TRANSFER);
        let requested_at = Instant::now();
        let done = cluster.api.transfer_leadership(round % MEMBERS);
        responses.push(requested_at.elapsed());
        thread::sleep(AROUND_TRANSFER);
        let (acknowledged, lost) = writing.stop();
        let done = done?;
        let pairs = acknowledged.windows(2).filter(|pair| pair[1] > requested_at);
        let gap = pairs.map(|pair| pair[1] - pair[0]).max().context("no write was acknowledged")?;
        progress(&format!(
            "failover: {} handed over to {}, round {round} of {rounds}: {:.0} ms without a write",
            done.from.name,
            done.to.name,
            ms(gap)
        ));
        gaps.push(gap);
        failed += lost;
        cluster.wait_caught_up()?;
    }
    let (responses, gaps): (Samples, Samples) =
        (responses.into_iter().collect(), gaps.into_iter().collect());
    let case =
        json!({ "name": "failover", "via": "transfer", "rounds": rounds, "members": MEMBERS });
    let mut section = bench.section("novacron", case);
    section.add_latency("longest_pause", &gaps, Some(GOAL_TRANSFER_MS));
    section.add_latency("answer", &responses, None);
    section.add_with_goal("failed", failed as f64, "requests", 0.0);
    Ok(())
}

/// Background clients, one per member, that each send a write as soon as their previous one
/// completes.
struct BackgroundWriters {
    is_on: Arc<AtomicBool>,
    clients: Vec<JoinHandle<(Vec<Instant>, u64)>>,
}

impl BackgroundWriters {
    fn start(cluster: &Cluster, round: u64) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let is_on = Arc::new(AtomicBool::new(true));
        let client = |at| {
            let (writer, is_on) = (cluster.writer(at), Arc::clone(&is_on));
            thread::spawn(move || {
                let (mut acknowledged, mut failed) = (Vec::new(), 0);
                while is_on.load(Ordering::Relaxed) {
                    match writer(NEXT.fetch_add(1, Ordering::Relaxed)) {
                        Ok(()) => acknowledged.push(Instant::now()),
                        Err(error) => {
                            progress(&format!("failover: round {round}: {error:#}"));
                            failed += 1;
                        }
                    }
                }
                (acknowledged, failed)
            })
        };
        Self { clients: (0..MEMBERS).map(client).collect(), is_on }
    }

    /// Stops the clients and returns the sorted acknowledgement times and the failure count.
    fn stop(self) -> (Vec<Instant>, u64) {
        self.is_on.store(false, Ordering::Relaxed);
        let done = self.clients.into_iter().filter_map(|client| client.join().ok());
        let (acknowledged, failed): (Vec<Vec<Instant>>, Vec<u64>) = done.unzip();
        let mut acknowledged = acknowledged.concat();
        acknowledged.sort_unstable();
        (acknowledged, failed.into_iter().sum())
    }
}

const PROBE_EVERY: Duration = Duration::from_millis(20);
/// Maximum writes attempted after a leader failure. At one per 20 ms they span 15 s, enough for
/// several elections in NovaCron or etcd.
const PROBES_MAX: u32 = 750;
const SETTLE: Duration = Duration::from_secs(2);
/// RTT between members in the WAN case.
const WAN_RTT: Duration = Duration::from_millis(100);
const RTT_ADAPTATION_TIME: Duration = Duration::from_secs(5);
const AROUND_TRANSFER: Duration = Duration::from_millis(500);
/// Performance target: after the Raft leader fails on a LAN, writes resume within this many
/// milliseconds (p99).
const GOAL_MS: f64 = 500.0;
const GOAL_FAR_MS: f64 = 5_000.0;
const GOAL_TRANSFER_MS: f64 = 100.0;
