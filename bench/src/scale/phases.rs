//! The measurements, which run one after the other on the same cluster.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::{available_parallelism, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use novacron_api::cluster::ClusterView;
use novacron_api::vm::{CreateVm, StartChoice};
use novacron_protocol::vm::{Nic, VmSpec};
use novacron_protocol::wire::agent::ReconnectWindow;
use novacron_protocol::{ByteCount, ImageId, Labels, Term, VcpuCount};
use novacron_transport::ClusterAuthority;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

use super::agent::SimulatedFleet;
use super::lists;
use super::records::{self, VMS_PER_HOST, host_id};
use crate::consensus::https::{AdminContext, Https};
use crate::consensus::quic::Dialer;
use crate::fleet::ClusterBench;
use crate::fleet::cluster::{Cluster, MEMBERS};
use crate::harness::program::Program;
use crate::harness::progress;
use crate::harness::report::{Goal, Section};
use crate::harness::usage::{self, BackgroundLoad};

/// The VMs are created in this many equal bursts.
const BURSTS: u32 = 5;
const HOSTS_PER_LEASE_HOLDER: u32 = 10;
const CLIENTS: usize = 128;
const BUSY_PROCESSES: usize = 50;
const AGENT_START_INTERVAL: Duration = Duration::from_millis(5);
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
/// Commit 0f5e265 with 500 agent processes: microseconds of the idle leader's CPU per host and
/// second, and VMs per second in a burst. The goals derive from these.
const EARLIER_IDLE_US: f64 = 540.0;
const EARLIER_VMS_PER_SECOND: f64 = 112.0;
const MEMORY_GOAL_MIB: f64 = 400.0;

/// A cluster with its simulated agents.
pub(super) struct ScaleRun {
    _agents: [Runtime; 2],
    pub(super) clients: Runtime,
    pub(super) cluster: Cluster,
    pub(super) fleet: Arc<SimulatedFleet>,
    admin: Arc<AdminContext>,
    hosts: u32,
    /// The Raft term when elections were last counted.
    term: Term,
}

impl ScaleRun {
    /// Starts the members and waits until `hosts` agents are connected to all of them.
    pub(super) fn start(
        bench: &ClusterBench,
        name: &str,
        hosts: u32,
        sends_metrics: bool,
    ) -> Result<Self> {
        // Real hosts do not wait for each other's CPU. Lease holders have a deadline, so they get
        // threads of their own, which run before those of the other agents.
        let (holders, agents) = (agent_runtime("holders", 0)?, agent_runtime("agents", 10)?);
        let clients = Builder::new_current_thread().enable_all().build()?;
        let cluster = Cluster::start(bench, name, 0)?;
        let (leader, data) = (&cluster.sites[cluster.leader()?], &cluster.sites[0].data);
        let term = cluster.api.cluster(0)?.term;
        agents.block_on(records::register(&Dialer::new(data, host_id(1))?, leader.quic, hosts))?;
        let addresses = cluster.sites.iter().map(|site| site.quic.into());
        let fleet = Arc::new(SimulatedFleet {
            started: Instant::now(),
            members: cluster.api.member_ids()?.into_iter().zip(addresses).collect(),
            window: ReconnectWindow::for_fleet(hosts as usize),
            sends_metrics,
            holds_reports: Default::default(),
            has_outages: Default::default(),
            counters: Default::default(),
        });
        let authority = ClusterAuthority::load(data)?;
        for number in 1..=hosts {
            let needs_lease = number.is_multiple_of(HOSTS_PER_LEASE_HOLDER);
            let _entered = if needs_lease { holders.enter() } else { agents.enter() };
            fleet.spawn(&authority, number, needs_lease)?;
            sleep(AGENT_START_INTERVAL);
            let connected = || fleet.counters.sessions.load(Relaxed) / MEMBERS as u64;
            wait("the agents to connect", || Ok(connected() + 25 > number.into()))?;
        }
        let admin = Arc::new(AdminContext::read(data, leader.api)?);
        let run = Self { _agents: [holders, agents], clients, cluster, fleet, admin, hosts, term };
        run.wait_connected()?;
        run.log("connected")?;
        Ok(run)
    }

    /// Creates all VMs. A burst is timed from its first request until every VM runs. In one untimed
    /// burst, the agents wait until all its operations are open.
    pub(super) fn create_vms(&self, section: &mut Section<'_>) -> Result<()> {
        let size = self.hosts * VMS_PER_HOST / BURSTS;
        let mut timed = Duration::ZERO;
        for burst in 1..=BURSTS {
            let (is_held, end) = (burst == BURSTS - 1, burst * size);
            if is_held {
                self.fleet.holds_reports.send_replace(true);
            }
            let began = Instant::now();
            self.clients.block_on(self.request_vms(end - size..end))?;
            wait("the placements", || Ok(self.fleet.counters.vms.load(Relaxed) >= end.into()))?;
            if is_held {
                let open = self.view()?.counts.operations_open;
                let goal = Some(Goal::AtLeast(size.into()));
                section.push("concurrent_operations", open.into(), "operations", goal);
                self.fleet.holds_reports.send_replace(false);
            }
            wait("the VMs to run", || Ok(self.view()?.counts.vms_running == end))?;
            timed += if is_held { Duration::ZERO } else { began.elapsed() };
            let rate = f64::from(size) / began.elapsed().as_secs_f64();
            section.add("last_burst_vms_per_s", rate, "1/s");
            self.log(&format!("{end} VMs, {rate:.0} per second"))?;
        }
        let rate = f64::from(size * (BURSTS - 1)) / timed.as_secs_f64();
        let goal = Some(Goal::AtLeast(10.0 * EARLIER_VMS_PER_SECOND));
        section.push("burst_vms_per_s", rate, "1/s", goal);
        let open = self.view()?.counts.operations_open;
        section.add_with_goal("operations_left_open", open.into(), "operations", 0.0);
        Ok(())
    }

    async fn request_vms(&self, numbers: Range<u32>) -> Result<()> {
        let (api, image) = (self.cluster.sites[self.cluster.leader()?].api, self.cluster.image);
        let mut clients = JoinSet::new();
        for first in 0..CLIENTS {
            let (admin, own) = (Arc::clone(&self.admin), numbers.clone().skip(first));
            clients.spawn(async move {
                let mut client = Https::connect(&admin, api).await?;
                for number in own.step_by(CLIENTS) {
                    let body = serde_json::to_string(&new_vm(number, image)?)?;
                    client.post("/api/v1/vms", &body).await?;
                }
                anyhow::Ok(())
            });
        }
        clients.join_all().await.into_iter().collect()
    }

    pub(super) fn idle(&self, section: &mut Section<'_>, seconds: u64) -> Result<()> {
        // Let the last snapshot finish, and the hosts announce the series of their new VMs.
        sleep(Duration::from_secs(seconds / 2));
        let (leader, pids) = (self.cluster.leader()?, self.cluster.pids());
        let cpu = || self.cluster.members.iter().map(Program::cpu).collect::<Result<Vec<_>>>();
        let (background, before) = (BackgroundLoad::begin(&pids)?, cpu()?);
        self.fleet.counters.samples.store(0, Relaxed);
        sleep(Duration::from_secs(seconds));
        let (after, samples) = (cpu()?, self.fleet.counters.samples.load(Relaxed));
        let cores = |at: usize| after[at].seconds_since(before[at]) / seconds as f64;
        section.add("idle_leader_cpu", cores(leader), "cores");
        let per_host = cores(leader) * 1e6 / f64::from(self.hosts);
        section.add_with_goal("idle_leader_cpu_per_host", per_host, "us/s", EARLIER_IDLE_US / 5.0);
        section.add("idle_follower_cpu", cores((leader + 1) % MEMBERS), "cores");
        section.add("idle_samples_per_s", samples as f64 / seconds as f64, "1/s");
        section.add("idle_background_cpu", background.percent(&pids)?, "%");
        section.add_with_goal("idle_member_rss", self.rss_mib()?, "MiB", MEMORY_GOAL_MIB);
        self.log("idle")
    }

    pub(super) fn list_under_writes(
        &mut self,
        section: &mut Section<'_>,
        seconds: u64,
    ) -> Result<()> {
        let lasting = Duration::from_secs(seconds);
        lists::measure(section, &self.cluster, &self.admin, lasting)?;
        self.add_stability(section, "under_load")?;
        self.log("lists")
    }

    pub(super) fn compete_for_cpus(
        &mut self,
        section: &mut Section<'_>,
        seconds: u64,
        nice: u8,
    ) -> Result<()> {
        let nice = nice.to_string();
        // Each program has its own session, and a kernel with autogroups weighs sessions instead
        // of processes. It limits how often their niceness may be set.
        let script = "until echo $0 >/proc/self/autogroup; do :; done; while :; do :; done";
        let argv = ["nice", "-n", &nice, "sh", "-c", script, &nice].map(str::to_owned);
        let start = |_| Program::start("busy", &argv, &[], Path::new("/dev/null"));
        let mut busy = (0..BUSY_PROCESSES).map(start).collect::<Result<Vec<_>>>()?;
        sleep(Duration::from_secs(seconds));
        busy.iter_mut().try_for_each(Program::expect_running)?;
        drop(busy);
        self.add_stability(section, "beside_busy_processes")?;
        self.log("busy processes")
    }

    /// Kills all members at once. A host is back when the new leader has answered its heartbeat.
    pub(super) fn restart_members(&mut self, section: &mut Section<'_>) -> Result<()> {
        let peak = self.largest_mib(usage::peak_rss_bytes)?;
        section.add_with_goal("member_rss_peak", peak, "MiB", MEMORY_GOAL_MIB);
        self.cluster.members.iter_mut().try_for_each(Program::kill)?;
        let (counters, began) = (&self.fleet.counters, Instant::now());
        counters.restarted_ms.store(self.fleet.now().0, Relaxed);
        counters.hosts_back.store(0, Relaxed);
        counters.lease_holders_back.store(0, Relaxed);
        counters.lease_holders_back_ms.store(0, Relaxed);
        self.cluster.members.iter_mut().try_for_each(Program::restart)?;
        wait("a leader", || Ok(self.cluster.leader().is_ok()))?;
        section.add("restart_to_api", began.elapsed().as_secs_f64(), "s");
        let term = self.view()?.term;
        let connected = self.wait_connected();
        section.add("hosts_back", counters.hosts_back.load(Relaxed) as f64, "hosts");
        section.add("lease_holders", counters.lease_holders_back.load(Relaxed) as f64, "hosts");
        let holders = counters.lease_holders_back_ms.load(Relaxed) as f64 / 1e3;
        section.add("restart_to_lease_holders", holders, "s");
        self.add_witness_silence(section, "across_restart");
        connected?;
        section.add_with_goal("restart_to_all_hosts", began.elapsed().as_secs_f64(), "s", 30.0);
        let elections = (self.view()?.term.0 - term.0) as f64;
        section.add_with_goal("elections_while_reconnecting", elections, "terms", 0.0);
        self.log("restarted")
    }

    /// Reports the elections and lost sessions since the previous call.
    fn add_stability(&mut self, section: &mut Section<'_>, phase: &str) -> Result<()> {
        let term = self.view()?.term;
        let elections = (term.0 - std::mem::replace(&mut self.term, term).0) as f64;
        section.add_with_goal(&format!("elections_{phase}"), elections, "terms", 0.0);
        let lost = self.fleet.counters.sessions_lost.swap(0, Relaxed) as f64;
        section.add_with_goal(&format!("sessions_lost_{phase}"), lost, "sessions", 0.0);
        self.add_witness_silence(section, phase);
        Ok(())
    }

    /// For so long, a site of two hosts could not have failed over.
    fn add_witness_silence(&self, section: &mut Section<'_>, phase: &str) {
        let age = self.fleet.counters.witness_silence_max_ms.swap(0, Relaxed) as f64 / 1e3;
        section.add(&format!("witness_silence_max_{phase}"), age, "s");
    }

    fn wait_connected(&self) -> Result<()> {
        wait("all hosts to be connected", || {
            Ok(self.fleet.counters.hosts_back.load(Relaxed) >= self.hosts.into()
                && self.view()?.counts.hosts_connected == self.hosts)
        })
    }

    fn view(&self) -> Result<ClusterView> {
        self.cluster.api.cluster(0)
    }

    fn rss_mib(&self) -> Result<f64> {
        self.largest_mib(|pid| Ok(usage::Memory::of(pid)?.rss_bytes))
    }

    fn largest_mib(&self, bytes_of: fn(u32) -> Result<u64>) -> Result<f64> {
        let sizes = self.cluster.pids().into_iter().map(bytes_of).collect::<Result<Vec<_>>>()?;
        Ok(sizes.into_iter().max().context("no member runs")? as f64 / f64::from(1 << 20))
    }

    fn log(&self, step: &str) -> Result<()> {
        let (seconds, rss) = (self.fleet.started.elapsed().as_secs(), self.rss_mib()?);
        progress(&format!("scale: {seconds} s: {step} (largest member: {rss:.0} MiB)"));
        Ok(())
    }
}

fn agent_runtime(name: &str, niceness: i32) -> Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(available_parallelism()?.get().div_ceil(2)).thread_name(name);
    // On Linux, niceness is a property of each thread.
    builder.on_thread_start(move || _ = rustix::process::nice(niceness));
    Ok(builder.enable_all().build()?)
}

fn new_vm(number: u32, image: ImageId) -> Result<CreateVm> {
    let mut spec = VmSpec::new(VcpuCount(2), ByteCount::gib(8), image);
    spec.networks = vec![Nic { bridge: Some("br0".parse()?), ..Nic::default() }];
    let labels = Labels::from_pairs([format!("app=a{}", number % 500).as_str(), "tier=web"])?;
    Ok(CreateVm { name: format!("vm-{number}").parse()?, spec, start: StartChoice::Start, labels })
}

/// Polls rarely, because a member counts all VMs for each answer.
pub(super) fn wait(subject: &str, mut is_done: impl FnMut() -> Result<bool>) -> Result<()> {
    let began = Instant::now();
    while !is_done()? {
        ensure!(began.elapsed() < STEP_TIMEOUT, "timed out waiting for {subject}");
        sleep(Duration::from_millis(100));
    }
    Ok(())
}
