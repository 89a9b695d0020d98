//! The downtime of a guest that is imported from a libvirt host, live and cold.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use novacron_api::import::ImportBatchView;
use novacron_protocol::import::batch::ImportState;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::source_host::{LIMIT, SourceHost, last_number};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;
use serde_json::json;

use crate::harness::progress;
use crate::harness::report::Report;

const LINK_MBIT: u32 = 100;
/// Performance target: the downtime is at most this share of a cold import's.
const RATIO_MAX: f64 = 0.1;
const COPY_LIMIT: Duration = Duration::from_secs(3_600);

/// Imports two equal guests at once, each from its own host and over its own link.
pub(super) fn measure(report: &mut Report, size_mib: u64) -> Result<()> {
    let plan = Plan { name: "benchlive".to_owned(), members: 1, hosts: 3, driver: Driver::Qemu };
    let mut lab = Lab::lay_out(plan)?;
    lab.start()?;
    let sources = [("live", 1), ("cold", 2)].map(|(name, host)| -> Result<SourceHost> {
        progress(&format!("starting the guest for the {name} import"));
        let source = SourceHost::start(&lab, name, host, 2222)?;
        source.start_writer(&lab, name, size_mib)?;
        source.register(&lab, "libvirt")?;
        let shape =
            format!("tc qdisc add dev eth0 root tbf rate {LINK_MBIT}mbit burst 128k latency 50ms");
        lab.hosts[host].space.shell(&shape).map(|_| source)
    });
    let [live, cold] = sources;
    let (live, cold) = (live?, cold?);
    let (live_s, cold_s) = std::thread::scope(|scope| {
        let cold_s = scope.spawn(|| import(&lab, &cold, "cold", false));
        (import(&lab, &live, "live", true), cold_s.join().expect("the thread does not panic"))
    });
    let (live_s, cold_s) = (live_s?, cold_s?);
    drop((live, cold));
    lab.take_down()?;

    let case = json!({ "name": "libvirt", "size_mib": size_mib, "link_mbit": LINK_MBIT });
    report.section("cold", case.clone()).add("downtime_s", cold_s, "s");
    let mut section = report.section("novacron", case);
    section.add("downtime_s", live_s, "s");
    section.add_with_goal("downtime, of cold's", live_s / cold_s, "x", RATIO_MAX);
    Ok(())
}

/// Returns the seconds from the guest's last write on the source until it has booted here.
fn import(lab: &Lab, source: &SourceHost, name: &str, is_live: bool) -> Result<f64> {
    let cli = lab.cli();
    if !is_live {
        source.virsh(lab, &format!("shutdown {name}"))?;
        wait::for_true("a shutdown", LIMIT, || {
            Ok(source.virsh(lab, &format!("domstate {name}"))? == "shut off")
        })?;
    }
    let (mut acknowledged, mut written_at) = (source.acknowledged(name)?, Instant::now());
    cli.run_line(&format!(
        "import create {name} --from {name} {name} --map-network lan=none --cutover --detach"
    ))?;
    let console =
        lab.hosts[0].vm_dir(&lab.fleet().vm(name)?.meta.id.to_string()).join("console.log");
    let (mut is_started, mut asked_at) = (is_live, Instant::now());
    let found = wait::until("the imported guest", COPY_LIMIT, || {
        if source.acknowledged(name)? > acknowledged {
            (acknowledged, written_at) = (source.acknowledged(name)?, Instant::now());
        }
        // A guest that was off stays off.
        if !is_started && asked_at.elapsed() > Duration::from_secs(1) {
            let batch: ImportBatchView = cli.json(&["import", "show", name])?;
            is_started = batch.vms[0].state == ImportState::Done
                && cli.run_line(&format!("vm start {name} --detach")).is_ok();
            asked_at = Instant::now();
        }
        last_number(&String::from_utf8_lossy(&fs::read(&console).unwrap_or_default()), "FOUND")
    })?;
    ensure!(found >= acknowledged, "the guest has lost a write");
    progress(&format!("the {name} import has ended"));
    Ok(written_at.elapsed().as_secs_f64())
}
