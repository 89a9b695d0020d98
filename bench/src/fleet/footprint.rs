//! Measures the memory and CPU usage of idle agents and members.

use std::ops::Range;
use std::time::{Duration, Instant};
use std::{iter, thread};

use anyhow::{Context, Result};
use novacron_tests::wait;
use serde_json::{Value, json};

use super::ClusterBench;
use super::cluster::{Cluster, ClusterOptions, Hypervisor};
use super::peer::node_exporter::NodeExporter;
use crate::harness::load::OpenLoop;
use crate::harness::program::Program;
use crate::harness::progress;
use crate::harness::report::Section;
use crate::harness::usage::{BackgroundLoad, Cpu, Memory};

/// Measures the memory and CPU usage of one agent with 0 to 1,000 VMs, and the memory of
/// node_exporter for comparison.
pub(super) fn agent(bench: &mut ClusterBench) -> Result<()> {
    progress("agent: starting 3 members and a host");
    let cluster = Cluster::start(bench, "agent", 1)?;
    let exporter = NodeExporter::start(bench)?;
    thread::sleep(SETTLE);
    let programs: Vec<&Program> = cluster.agents.iter().chain(&cluster.members).collect();
    let idle_for = bench.scale.idle_for;
    progress(&format!("agent: idle for {idle_for:?}"));
    let watch = CpuMeter::begin(&programs)?;
    thread::sleep(idle_for);
    let per_minute = watch.seconds_per_minute(&programs)?;
    let background_cpu = watch.background_cpu(&programs)?;
    let [agent, members @ ..] = &per_minute[..] else { unreachable!("one agent was started") };

    let mut section = section(bench, "agent", "idle", json!({ "hosts": 1, "vms": 0 }));
    add_memory(&mut section, "agent", cluster.agents[0].memory()?, Some(15.0));
    section.add("agent_cpu", *agent, "s/min");
    section.add("member_cpu_max", largest(members), "s/min");
    section.add("other_work", background_cpu, "% of machine");
    if let Some(exporter) = &exporter {
        let memory = exporter.program.memory()?;
        let case = json!({ "name": "agent", "state": "idle", "version": exporter.version });
        let case = bench.case(case);
        let mut section = bench.report.section("node_exporter", case);
        add_memory(&mut section, "agent", memory, None);
        exporter.scrape_a_while()?;
        section.add("agent_rss_after_scrapes", mib(exporter.program.memory()?.rss_bytes), "MiB");
    }
    drop(exporter);

    for (had, vms, rss_goal_mib) in [(0, 100, 25.0), (100, VMS, 60.0)] {
        create(&cluster, had..vms)?;
        measure_agent(bench, &cluster, "simulated", vms, rss_goal_mib)?;
    }
    drop(cluster);
    let hypervisor = Hypervisor::LibvirtTest;
    let options = ClusterOptions { hosts: 1, hypervisor, ..ClusterOptions::default() };
    let cluster = Cluster::start_with(bench, "agent-libvirt", options)?;
    let began = Instant::now();
    create(&cluster, 0..VMS)?;
    progress(&format!("agent: {VMS} VMs ran after {:.1?}", began.elapsed()));
    measure_agent(bench, &cluster, "test:///", VMS, 60.0)
}

/// Measures the memory and CPU usage of an idle agent that manages `vms` VMs.
fn measure_agent(
    bench: &mut ClusterBench,
    cluster: &Cluster,
    hypervisor: &str,
    vms: u32,
    rss_goal_mib: f64,
) -> Result<()> {
    progress(&format!("agent: {vms} VMs, {hypervisor}"));
    thread::sleep(SETTLE);
    let agents: Vec<&Program> = cluster.agents.iter().collect();
    let watch = CpuMeter::begin(&agents)?;
    thread::sleep(bench.scale.idle_for);
    let per_minute = watch.seconds_per_minute(&agents)?;
    let memory = cluster.agents[0].memory()?;
    let size = json!({ "hosts": 1, "vms": vms, "hypervisor": hypervisor });
    let mut section = section(bench, "agent", &format!("{vms} VMs, {hypervisor}"), size);
    add_memory(&mut section, "agent", memory, Some(rss_goal_mib));
    section.add_with_goal("agent_cpu", largest(&per_minute), "s/min", AGENT_CPU_MAX);
    Ok(())
}

/// Measures the memory and CPU usage of three control-plane members that manage 100 hosts and 1,000
/// VMs.
pub(super) fn members(bench: &mut ClusterBench) -> Result<()> {
    progress(&format!("members: starting 3 members and {HOSTS} hosts"));
    let cluster = Cluster::start(bench, "members", HOSTS)?;
    let leader = cluster.leader()?;
    progress(&format!("members: creating {VMS} VMs"));
    let began = Instant::now();
    create(&cluster, 0..VMS)?;
    let created_in = began.elapsed();
    thread::sleep(SETTLE);
    let size = json!({ "hosts": HOSTS, "vms": VMS });
    let mut settled = section(bench, "members", "settled", size.clone());
    settled.add("create_all", created_in.as_secs_f64(), "s");
    add_members(&mut settled, &cluster, leader)?;

    let programs: Vec<&Program> = cluster.members.iter().chain(&cluster.agents).collect();
    let telemetry_for = bench.scale.telemetry_for;
    progress(&format!("members: {telemetry_for:?} of telemetry"));
    let watch = CpuMeter::begin(&programs)?;
    thread::sleep(telemetry_for);
    let per_minute = watch.seconds_per_minute(&programs)?;
    let background_cpu = watch.background_cpu(&programs)?;
    let (members, agents) = per_minute.split_at(cluster.members.len());
    let mut later = section(bench, "members", "telemetry", {
        let mut case = size;
        case["seconds"] = json!(telemetry_for.as_secs());
        case
    });
    add_members(&mut later, &cluster, leader)?;
    later.add("leader_cpu", members[leader], "s/min");
    later.add("member_cpu_max", largest(members), "s/min");
    later.add("agent_cpu_mean", agents.iter().sum::<f64>() / agents.len() as f64, "s/min");
    let agent_rss: Result<Vec<f64>> =
        cluster.agents.iter().map(|agent| Ok(mib(agent.memory()?.rss_bytes))).collect();
    later.add("agent_10_vms_rss_max", largest(&agent_rss?), "MiB");
    later.add("other_work", background_cpu, "% of machine");
    Ok(())
}

/// Creates a VM named `vm-N` for each `N` in `vms`, and waits until all of them are running. The
/// requests are spread over all control-plane members.
fn create(cluster: &Cluster, vms: Range<u32>) -> Result<()> {
    let load = OpenLoop { per_second: CREATES_PER_SECOND, count: vms.len() };
    let creates = load.run(|number| {
        let at = number % cluster.api.count();
        let number = vms.start as usize + number;
        cluster.api.create_vm(at, &format!("vm-{number}"), cluster.image)
    });
    for create in creates {
        create.response.context("create a VM")?;
    }
    wait::for_true("the VMs to run", RUN_WITHIN, || {
        Ok(cluster.api.cluster(0)?.counts.vms_running == vms.end)
    })
}

fn section<'a>(bench: &'a mut ClusterBench, name: &str, state: &str, size: Value) -> Section<'a> {
    let mut case = size;
    case["name"] = json!(name);
    case["state"] = json!(state);
    let case = bench.case(case);
    bench.report.section("novacron", case)
}

fn add_members(section: &mut Section<'_>, cluster: &Cluster, leader: usize) -> Result<()> {
    let memory = cluster.members.iter().map(Program::memory).collect::<Result<Vec<_>>>()?;
    let worst =
        memory.iter().copied().max_by_key(|memory| memory.rss_bytes).context("no member")?;
    add_memory(section, "member_max", worst, Some(60.0));
    section.add("leader_rss", mib(memory[leader].rss_bytes), "MiB");
    Ok(())
}

fn add_memory(section: &mut Section<'_>, prefix: &str, memory: Memory, rss_goal_mib: Option<f64>) {
    let rss = mib(memory.rss_bytes);
    match rss_goal_mib {
        Some(goal) => section.add_with_goal(&format!("{prefix}_rss"), rss, "MiB", goal),
        None => section.add(&format!("{prefix}_rss"), rss, "MiB"),
    }
    section.add(&format!("{prefix}_pss"), mib(memory.pss_bytes), "MiB");
    section.add(&format!("{prefix}_anonymous"), mib(memory.anonymous_bytes), "MiB");
}

/// Measures the CPU time that a set of processes uses after a starting point.
struct CpuMeter {
    began: Instant,
    counters: Vec<Cpu>,
    disturbance: BackgroundLoad,
}

impl CpuMeter {
    fn begin(programs: &[&Program]) -> Result<Self> {
        Ok(Self {
            began: Instant::now(),
            counters: programs.iter().map(|program| program.cpu()).collect::<Result<_>>()?,
            disturbance: BackgroundLoad::begin(&pids(programs))?,
        })
    }

    fn seconds_per_minute(&self, programs: &[&Program]) -> Result<Vec<f64>> {
        let minutes = self.began.elapsed().as_secs_f64() / 60.0;
        let used =
            |(program, then): (&&Program, &Cpu)| Ok(program.cpu()?.seconds_since(*then) / minutes);
        iter::zip(programs, &self.counters).map(used).collect()
    }

    fn background_cpu(&self, programs: &[&Program]) -> Result<f64> {
        self.disturbance.percent(&pids(programs))
    }
}

fn pids(programs: &[&Program]) -> Vec<u32> {
    programs.iter().filter_map(|program| program.pid().ok()).collect()
}

fn largest(values: &[f64]) -> f64 {
    values.iter().copied().fold(0.0, f64::max)
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

const HOSTS: u32 = 100;
const VMS: u32 = 1_000;
/// Target limit for the agent's CPU usage, in CPU seconds per minute; equal to 1 % of one CPU.
const AGENT_CPU_MAX: f64 = 0.6;
const CREATES_PER_SECOND: u32 = 50;
/// Delay before measuring resource usage, so that agents have connected and sent their first
/// metrics.
const SETTLE: Duration = Duration::from_secs(15);
const RUN_WITHIN: Duration = Duration::from_secs(120);
