//! `uplink`: measures the traffic of idle hosts, as the provider of their uplink counts it, the
//! deadlines that a busy uplink misses, and on request two uplinks and a relay.

mod deadlines;
mod failover;
mod relay;

use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use novacron_tests::lab::binaries::{Binaries, target_dir, workspace};
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::shop::{SITE, Shop};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;
use serde_json::json;

use crate::harness::report::Report;
use crate::harness::{machine, progress};

const HOSTS: u8 = 2;
/// Time for new sessions and for the models of the telemetry coder to settle.
const SETTLE: Duration = Duration::from_secs(75);
/// A whole number of the intervals of heartbeats, samples, replicas and reports on the budget.
const SPAN: Duration = Duration::from_secs(300);
const MONTH: Duration = Duration::from_secs(30 * 86_400);
const LIMIT: Duration = Duration::from_secs(120);
const IDLE_CASES: [(&str, IdleCase); 3] = [
    ("unmetered", IdleCase::Unmetered),
    ("metered", IdleCase::Metered),
    ("metered-member-unreachable", IdleCase::MemberUnreachable),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum IdleCase {
    Unmetered,
    Metered,
    MemberUnreachable,
}

#[derive(Debug, clap::Args)]
pub(crate) struct UplinkArguments {
    /// Read CSV bandwidth traces from this directory [default: the bundled synthetic trace]
    #[arg(long)]
    traces: Option<PathBuf>,
    /// Also measure the idle traffic of the programs in this directory, as the baseline
    #[arg(long, value_name = "DIR")]
    baseline: Option<PathBuf>,
    /// Run only these cases
    #[arg(long, value_delimiter = ',', value_parser = ["deadlines", "failover", "idle", "relay"], default_value = "deadlines,idle")]
    only: Vec<String>,
}

pub(crate) fn run(UplinkArguments { traces, baseline, only }: UplinkArguments) -> Result<()> {
    let mut report = Report::default();
    if only.iter().any(|it| it == "deadlines") {
        deadlines::run(&mut report, &traces.unwrap_or_else(|| workspace().join("bench/traces")))?;
    }
    if only.iter().any(|it| it == "failover") {
        failover::run(&mut report)?;
    }
    if only.iter().any(|it| it == "relay") {
        relay::run(&mut report)?;
    }
    if only.iter().any(|it| it == "idle") {
        measure_idle(&mut report, baseline.as_deref())?;
    }
    let out = target_dir()?.join("bench/uplink.jsonl");
    report.write(&out)?;
    print!("{}", report.table());
    progress(&format!("results (JSON Lines): {}", out.display()));
    Ok(())
}

/// Each case has a fleet of its own, and all are measured in the same minutes.
fn measure_idle(report: &mut Report, baseline: Option<&Path>) -> Result<()> {
    progress(&machine::description());
    let own = Binaries::obtain()?;
    let mut cases =
        Vec::from_iter(IDLE_CASES.map(|(name, case)| ("novacron", name, case, own.clone())));
    if let Some(dir) = baseline {
        cases.push(("baseline", "unmetered", IdleCase::Unmetered, Binaries::in_dir(dir)?));
    }
    let start = |(number, (_, _, case, binaries)): (usize, &(_, _, IdleCase, Binaries))| {
        start_shop(number, *case, binaries.clone())
    };
    let fleets = cases.iter().enumerate().map(start).collect::<Result<Vec<_>>>()?;
    progress("measuring idle hosts");
    thread::sleep(SETTLE);
    let bytes = || fleets.iter().map(|(_, shop)| shop.uplink_bytes()).collect::<Result<Vec<_>>>();
    let (before, began) = (bytes()?, Instant::now());
    thread::sleep(SPAN);
    let scale = MONTH.div_duration_f64(began.elapsed()) / 1e6 / f64::from(HOSTS);
    let mb = Vec::from_iter(
        bytes()?.iter().zip(before).map(|(after, before)| (after - before) as f64 * scale),
    );

    for ((system, name, ..), mb) in cases.iter().zip(&mb) {
        report.section(system, json!({ "name": name })).add("idle_mb_per_month", *mb, "MB");
    }
    let mut compare = |case: usize, metric, other: Option<&f64>, goal| {
        if let Some(other) = other {
            let mut section = report.section("novacron", json!({ "name": IDLE_CASES[case].0 }));
            section.add_with_goal(metric, mb[case] / other, "x", goal);
        }
    };
    compare(0, "ratio_to_baseline", mb.get(IDLE_CASES.len()), 1.0 / 3.0);
    compare(1, "ratio_to_baseline", mb.get(IDLE_CASES.len()), 1.0 / 18.0);
    compare(2, "ratio_to_metered", mb.get(1), 1.5);
    fleets.into_iter().try_for_each(|(lab, _)| lab.take_down())
}

/// Starts three members, and a shop with four VMs. One of them is HA, with a replica every minute.
fn start_shop(number: usize, case: IdleCase, binaries: Binaries) -> Result<(Lab, Shop)> {
    let name = format!("benchidle{number}");
    let mut lab =
        Lab::lay_out_with(Plan { name, members: 3, hosts: HOSTS, driver: Driver::Qemu }, binaries)?;
    let shop = Shop::create(&lab, &[1, 2])?;
    shop.meter_uplink()?;
    for host in &mut lab.hosts {
        host.set_site(SITE)?;
        host.set_metrics_interval(Duration::from_secs(10))?;
        host.agent.kill()?;
    }
    lab.start_hypervisors()?;
    lab.start_members()?;
    let (fleet, cli) = (lab.fleet(), lab.cli());
    if case != IdleCase::Unmetered {
        cli.run_line(&format!("site create {SITE} --metered --link-caps 1GB/month"))?;
    }
    lab.start_agents()?;
    fleet.wait_complete(lab.plan.members, HOSTS, LIMIT)?;
    fleet.import_with_disk("os", &lab.guest, "")?;
    for (vm, options) in [("till", " --ha --replicate 1m"), ("a", ""), ("b", ""), ("c", "")] {
        cli.run_line(&format!("vm create {vm} --image os --memory 128MiB{options}"))?;
    }
    wait::until("the replica", LIMIT, || Ok(fleet.vm("till")?.replica.and_then(|it| it.at)))?;
    if case == IdleCase::MemberUnreachable {
        let follower = if fleet.leader()? == "m3" { 2 } else { 3 };
        lab.members[follower - 1].daemon.kill()?;
    }
    Ok((lab, shop))
}
