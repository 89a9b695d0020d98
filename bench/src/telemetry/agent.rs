//! Compares an agent that samples real guests with node_exporter, scraped at the same interval.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use novacron_protocol::metrics::QueryResult;
use novacron_tests::lab::fleet::{Fleet, SMALL};
use novacron_tests::lab::hypervisor::{Driver, Libvirtd};
use novacron_tests::lab::{Lab, Plan};
use serde_json::json;

use super::cost::mib;
use crate::fleet::ClusterBench;
use crate::fleet::peer::node_exporter::NodeExporter;
use crate::harness::progress;
use crate::harness::usage::{Cpu, Memory};

const GUESTS: usize = 20;
/// The agent's default sampling interval.
const INTERVAL: Duration = Duration::from_secs(10);
/// Sampling interval for measuring libvirtd's CPU usage without sampling.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);
const WARM_UP: Duration = Duration::from_secs(30);
const BOOT_TIMEOUT: Duration = Duration::from_secs(180);

pub(super) fn run(bench: &mut ClusterBench, duration: Duration) -> Result<()> {
    let exporter = NodeExporter::start(bench)?.context("cannot obtain node_exporter")?;
    let mut lab = boot_guests()?;
    let agent = lab.hosts[0].agent.pid().context("the agent is not running")?;
    let libvirtd = lab.hosts[0].libvirtd.as_ref().and_then(Libvirtd::pid);
    let libvirtd = libvirtd.context("libvirtd is not running")?;

    progress(&format!("agent: sampling for {duration:?}"));
    let scrape = || exporter.scrape();
    cpu_per_minute([], WARM_UP, scrape)?;
    let pids = [agent, exporter.program.pid()?, libvirtd];
    let [agent_cpu, exporter_cpu, libvirtd_cpu] = cpu_per_minute(pids, duration, scrape)?;
    let agent_rss = mib(Memory::of(agent)?.rss_bytes);
    let exporter_rss = mib(exporter.program.memory()?.rss_bytes);
    check_sampled(&lab.fleet(), duration)?;

    progress(&format!("agent: not sampling for {duration:?}"));
    lab.hosts[0].set_metrics_interval(IDLE_INTERVAL)?;
    thread::sleep(WARM_UP);
    let [libvirtd_idle_cpu] = cpu_per_minute([libvirtd], duration, || Ok(()))?;
    lab.hosts[0].agent.expect_running()?;

    let mut case = json!({ "name": "agent", "vms": GUESTS, "seconds": duration.as_secs() });
    let mut section = bench.section("novacron", case.clone());
    section.add_with_goal("agent_cpu", agent_cpu, "ms/min", exporter_cpu);
    section.add_with_goal("agent_rss", agent_rss, "MiB", exporter_rss);
    section.add("libvirtd_added_cpu", libvirtd_cpu - libvirtd_idle_cpu, "ms/min");
    case["version"] = json!(exporter.version);
    let mut section = bench.section("node_exporter", case);
    section.add("agent_cpu", exporter_cpu, "ms/min");
    section.add("agent_rss", exporter_rss, "MiB");
    lab.take_down()
}

fn boot_guests() -> Result<Lab> {
    progress(&format!("agent: booting {GUESTS} guests"));
    let plan = Plan { name: "benchtele".to_owned(), members: 3, hosts: 1, driver: Driver::Qemu };
    let mut lab = Lab::lay_out(plan)?;
    lab.hosts[0].space.show_own_interfaces()?;
    lab.hosts[0].space.net.ip(&["link", "add", "name", "br0", "up", "type", "bridge"])?;
    lab.start()?;
    lab.hosts[0].set_metrics_interval(INTERVAL)?;
    let fleet = lab.fleet();
    fleet.import_with_disk("bench", &lab.guest, "")?;
    for number in 1..=GUESTS {
        let vm = format!("vm-{number}");
        let create = ["vm", "create", &vm, "--image", "bench", "--network", "bridge:br0"];
        fleet.cli.run(&[&create[..], &SMALL[..]].concat())?;
        fleet.wait_booted(&vm, BOOT_TIMEOUT)?;
    }
    Ok(lab)
}

/// Calls `tick` once per sampling interval. Returns each process's CPU milliseconds per minute.
fn cpu_per_minute<const N: usize>(
    pids: [u32; N],
    duration: Duration,
    tick: impl Fn() -> Result<()>,
) -> Result<[f64; N]> {
    let (began, before) = (Instant::now(), pids.map(Cpu::of));
    let mut due = began;
    while due < began + duration {
        tick()?;
        due += INTERVAL;
        thread::sleep(due.saturating_duration_since(Instant::now()));
    }
    let mut usage = [0.0; N];
    for ((used, pid), before) in usage.iter_mut().zip(pids).zip(before) {
        *used = Cpu::of(pid)?.seconds_since(before?) * 60_000.0 / began.elapsed().as_secs_f64();
    }
    Ok(usage)
}

/// Checks that the members received every guest's samples, so that skipped work cannot look cheap.
fn check_sampled(fleet: &Fleet, duration: Duration) -> Result<()> {
    let since = format!("--since={}s", duration.as_secs());
    let metric = "novacron_vm_cpu_seconds_total";
    let output =
        fleet.cli.run(&["metrics", "query", metric, "--function=count", &since, "-o", "json"])?;
    let result: QueryResult = serde_json::from_str(&output)?;
    // The newest sample may still be in transit.
    let expected = duration.div_duration_f64(INTERVAL) - 1.0;
    let complete = result.series.iter().filter(|series| series.values[0] >= Some(expected)).count();
    ensure!(complete == GUESTS, "only {complete} of {GUESTS} guests have all their samples");
    Ok(())
}
