//! `dashboard`: measures the web dashboard in Chromium, against a member with 10 and 10,000 VMs.
//!
//! The VMs are registered directly with the leader, without agents. The script
//! `bench/browser/dashboard.mjs` drives the browser.

use std::process::Command;

use anyhow::Result;
use novacron_tests::lab::binaries::{self, Binaries};
use novacron_tests::lab::process;
use serde::Deserialize;
use serde_json::json;
use tokio::runtime::Runtime;

use crate::consensus::quic::Dialer;
use crate::fleet::ClusterBench;
use crate::fleet::cluster::{Cluster, ClusterOptions};
use crate::harness::{machine, progress};
use crate::scale::{self, LONG_DISCONNECT_TIMEOUT, VMS_PER_HOST};

/// Output of the browser script, which defines each measurement.
#[derive(Debug, Deserialize)]
struct BrowserResults {
    list_ready_ms: f64,
    initial_kib: f64,
    overview_slow_link_ms: f64,
    idle_requests_per_minute: f64,
}

pub(crate) fn run() -> Result<()> {
    let binaries = Binaries::obtain()?;
    let out = binaries.target.join("bench/dashboard.jsonl");
    let (key, value) = LONG_DISCONNECT_TIMEOUT;
    let mut bench = ClusterBench::begin(binaries, vec![(key.to_owned(), value.to_owned())])?;
    let small = measure(&mut bench, 10)?;
    let large = measure(&mut bench, 10_000)?;
    let mut section = bench.section("novacron", json!({ "name": "10000 VMs / 10 VMs" }));
    section.add_with_goal("list_ready_ratio", large / small, "x", 1.5);
    println!("\n{}\n{}", machine::description(), bench.table());
    bench.write(&out)?;
    println!("results (JSON Lines): {}", out.display());
    Ok(())
}

/// Adds the results for a cluster of `vms` VMs to the report, and returns `list_ready_ms`.
fn measure(bench: &mut ClusterBench, vms: u32) -> Result<f64> {
    progress(&format!("dashboard: {vms} VMs"));
    let runtime = Runtime::new()?;
    let options = ClusterOptions { members: Some(1), ..ClusterOptions::default() };
    let cluster = Cluster::start_with(bench, &format!("dashboard-{vms}"), options)?;
    let site = &cluster.sites[0];
    let dialer = Dialer::new(&site.data, scale::host_id(1))?;
    runtime.block_on(scale::fill(&dialer, site.quic, cluster.image, vms / VMS_PER_HOST))?;

    let mut browser = Command::new("node");
    browser.arg(binaries::workspace().join("bench/browser/dashboard.mjs"));
    browser.arg(site.api.to_string()).arg(&bench.binaries.cli).arg(site.data.join("admin.toml"));
    let output = process::output(process::without_our_variables(&mut browser))?;
    let found: BrowserResults = serde_json::from_str(&output)?;

    let case = json!({ "name": format!("{vms} VMs"), "vms": vms });
    let mut section = bench.section("novacron", case);
    section.add("list_ready_ms", found.list_ready_ms, "ms");
    section.add_with_goal("initial_kib", found.initial_kib, "KiB", 250.0);
    section.add_with_goal("overview_slow_link_ms", found.overview_slow_link_ms, "ms", 3_000.0);
    section.add_with_goal("idle_requests_per_minute", found.idle_requests_per_minute, "1/min", 6.0);
    Ok(found.list_ready_ms)
}
