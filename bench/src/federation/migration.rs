//! Live migration to another cluster, against one to a host of the same cluster.
//!
//! Both destinations are behind the same emulated link, and already have the guest's image. Each
//! migration uses a new VM, so no destination has cached its pages.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use novacron_tests::lab::federation::{Federation, FederationPlan, WEST};
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::{Lab, guest};
use novacron_tests::wait;
use serde_json::json;

use crate::harness::progress;
use crate::harness::report::Report;
use crate::harness::samples::median;

const RTT_MS: u64 = 100;
const RATE_MBPS: f64 = 100.0;
/// Performance target: the time between clusters divided by the time within one.
const RATIO_MAX: f64 = 1.2;
const SYSTEMS: [&str; 2] = ["one cluster", "two clusters"];
const CREATE: &str = "vm create bench --image bench --memory 256MiB --disk 32MiB";
const LIMIT: Duration = Duration::from_secs(120);

pub(super) fn run(report: &mut Report, runs: usize) -> Result<()> {
    let (rtt, rate_mbps) = (Duration::from_millis(RTT_MS), Some(RATE_MBPS));
    let plan = FederationPlan { rtt, rate_mbps, ..FederationPlan::new("benchfed", Driver::Qemu) };
    let mut clusters = Federation::start(plan)?;
    clusters.peer()?;
    let remote = clusters.add_remote_host()?;
    let Federation { east, west, .. } = &clusters;
    // The guest writes 96 MiB of random data to its memory and 32 MiB to its disk, and then idles.
    east.fleet().import_with_disk("bench", &east.guest, "fill=96")?;
    east.cli().run_line(&format!("image replicate bench --to-cluster {WEST}"))?;
    east.cli().run_line("host cordon h1")?;
    for lab in [east, west] {
        lab.cli().run_line(&format!("{CREATE} --stopped"))?;
        lab.cli().run_line("vm delete bench")?;
    }
    east.cli().run_line("host uncordon h1")?;

    let targets = [(format!("--to {remote}"), east), (format!("--to-cluster {WEST}"), west)];
    let (mut seconds, mut downtimes_ms) = ([vec![], vec![]], [vec![], vec![]]);
    for run in 0..runs {
        // Alternate the order, so that background load affects both equally.
        for at in [run % 2, 1 - run % 2] {
            let (option, destination) = &targets[at];
            start_guest(east, &remote)?;
            let began = Instant::now();
            east.cli().run_line(&format!("vm migrate bench {option}"))?;
            let took = began.elapsed();
            delete_guest(destination)?;
            let downtime_ms = last_downtime_ms(east)?;
            progress(&format!("{}: {took:.2?}, downtime {downtime_ms} ms", SYSTEMS[at]));
            seconds[at].push(took.as_secs_f64());
            downtimes_ms[at].push(downtime_ms);
        }
    }

    let case =
        json!({ "name": "migration", "rate_mbps": RATE_MBPS, "rtt_ms": RTT_MS, "runs": runs });
    for (at, system) in SYSTEMS.into_iter().enumerate() {
        let mut section = report.section(system, case.clone());
        section.add("time_p50", median(&seconds[at]), "s");
        section.add("downtime_p50", median(&downtimes_ms[at]), "ms");
    }
    let ratio = median(&seconds[1]) / median(&seconds[0]);
    let mut section = report.section(SYSTEMS[1], case);
    section.add_with_goal("time_p50, of one cluster", ratio, "x", RATIO_MAX);
    clusters.take_down()
}

/// Starts the guest on the host before the link, and waits until it has written its data.
fn start_guest(east: &Lab, remote: &str) -> Result<()> {
    east.cli().run_line(&format!("host cordon {remote}"))?;
    east.cli().run_line(CREATE)?;
    east.cli().run_line(&format!("host uncordon {remote}"))?;
    wait::for_true("the guest to write its data", LIMIT, || {
        Ok(east.fleet().console("bench")?.contains(guest::FILLED))
    })
}

fn delete_guest(lab: &Lab) -> Result<()> {
    wait::for_true("the migration's cleanup", LIMIT, || {
        let vm = lab.fleet().vm("bench")?;
        Ok(vm.migration.is_none() && vm.cluster_migration.is_none())
    })?;
    lab.cli().run_line("vm delete bench").map(drop)
}

/// Reads the downtime of the latest migration from the source agent's log.
fn last_downtime_ms(east: &Lab) -> Result<f64> {
    let log = fs::read_to_string(east.dir().join("h1/agent.log"))?;
    let newest = log.split_whitespace().rev().find_map(|it| it.strip_prefix("downtime_ms="));
    Ok(newest.context("the source agent logged no downtime")?.parse()?)
}
