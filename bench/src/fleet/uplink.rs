//! `uplink`: measures the traffic of idle hosts, as the provider of their uplink counts it, the
//! deadlines that a busy uplink misses, and on request two uplinks and a relay.

mod deadlines;
mod failover;
mod relay;

use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use novacron_tests::lab::binaries::{target_dir, workspace};
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::shop::{SITE, Shop};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;
use serde_json::json;

use crate::harness::report::Report;
use crate::harness::{machine, progress};

const HOSTS: u8 = 2;
/// Time for new sessions and for the models of the telemetry coder to settle.
const SETTLE: Duration = Duration::from_secs(40);
/// A whole number of the intervals of heartbeats and samples.
const SPAN: Duration = Duration::from_secs(100);
const MONTH: Duration = Duration::from_secs(30 * 86_400);
const LIMIT: Duration = Duration::from_secs(120);

#[derive(Debug, clap::Args)]
pub(crate) struct UplinkArguments {
    /// Read CSV bandwidth traces from this directory [default: the bundled synthetic trace]
    #[arg(long)]
    traces: Option<PathBuf>,
    /// Run only these cases
    #[arg(long, value_delimiter = ',', value_parser = ["deadlines", "failover", "idle", "relay"], default_value = "deadlines,idle")]
    only: Vec<String>,
}

pub(crate) fn run(UplinkArguments { traces, only }: UplinkArguments) -> Result<()> {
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
        measure_idle(&mut report)?;
    }
    let out = target_dir()?.join("bench/uplink.jsonl");
    report.write(&out)?;
    print!("{}", report.table());
    progress(&format!("results (JSON Lines): {}", out.display()));
    Ok(())
}

fn measure_idle(report: &mut Report) -> Result<()> {
    let mut lab = Lab::lay_out(Plan {
        name: "benchlink".to_owned(),
        members: 3,
        hosts: HOSTS,
        driver: Driver::Qemu,
    })?;
    let shop = Shop::create(&lab, &[1, 2])?;
    shop.meter_uplink()?;
    for host in &mut lab.hosts {
        host.set_site(SITE)?;
        host.set_metrics_interval(Duration::from_secs(10))?;
        host.agent.kill()?;
    }
    lab.start()?;
    progress(&machine::description());
    let (fleet, cli) = (lab.fleet(), lab.cli());
    fleet.import_with_disk("os", &lab.guest, "")?;
    for (vm, options) in [("till", " --ha --replicate 1m"), ("a", ""), ("b", ""), ("c", "")] {
        cli.run_line(&format!("vm create {vm} --image os --memory 128MiB{options}"))?;
        fleet.wait_booted(vm, LIMIT)?;
    }
    wait::until("the replica", LIMIT, || Ok(fleet.vm("till")?.replica.and_then(|it| it.at)))?;

    let mut measure = |name: &str, goal: f64| {
        progress(&format!("measuring {name}"));
        thread::sleep(SETTLE);
        let (before, began) = (shop.uplink_bytes()?, Instant::now());
        thread::sleep(SPAN);
        let mb_per_host = (shop.uplink_bytes()? - before) as f64 / 1e6 / f64::from(HOSTS);
        let per_month = mb_per_host * MONTH.div_duration_f64(began.elapsed());
        report.section("novacron", json!({ "name": name })).add_with_goal(
            "idle_mb_per_month",
            per_month,
            "MB",
            goal,
        );
        anyhow::Ok(())
    };
    measure("unmetered", 300.0)?;
    cli.run_line(&format!("site edit {SITE} --metered --link-caps 1GB/month"))?;
    measure("metered", 50.0)?;
    let follower = if fleet.leader()? == "m3" { 2 } else { 3 };
    lab.members[follower - 1].daemon.kill()?;
    measure("metered-member-unreachable", 75.0)?;

    lab.take_down()
}
