//! `site`: measures how closely the hosts of a site stay to their shared bandwidth cap.
//!
//! One host after another starts to download a different image. The rate is taken from the
//! member's packet counters, so it includes headers and retransmissions.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use novacron_api::dwcp::DwcpStatus;
use novacron_protocol::{Bitrate, ByteCount};
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::{Lab, Plan};
use serde_json::json;

use crate::harness::report::Report;
use crate::harness::{machine, progress};

const CAP_MBIT: u64 = 12;
const HOSTS: u8 = 3;
const WARM_UP: Duration = Duration::from_secs(8);
const WINDOW: Duration = Duration::from_secs(12);
/// Large enough that no download finishes during the benchmark.
const IMAGE_BYTES: u64 = 80 << 20;
/// Size of the IPv4 and UDP headers.
const HEADER_BYTES: u64 = 28;

pub(crate) fn run() -> Result<()> {
    let name = "benchsite".to_owned();
    let mut lab = Lab::lay_out(Plan { name, members: 1, hosts: HOSTS, driver: Driver::Qemu })?;
    lab.start()?;
    progress(&machine::description());
    lab.form_site(&format!("{CAP_MBIT}Mbit/s"))?;
    let (fleet, disk) = (lab.fleet(), lab.dir().join("random.raw"));
    for host in 1..=HOSTS {
        io::copy(&mut File::open("/dev/urandom")?.take(IMAGE_BYTES), &mut File::create(&disk)?)?;
        let (name, path) = (format!("data{host}"), disk.to_string_lossy());
        fleet.cli.run(&["image", "import", &name, "--disk", &path, "--raw"])?;
    }
    fs::remove_file(disk)?;
    let sent = || -> Result<(u64, Instant)> {
        let DwcpStatus { sessions, .. } = fleet.cli.json(&["dwcp", "status"])?;
        let bytes = sessions.iter().map(|it| it.sent_bytes + it.sent_packets * HEADER_BYTES);
        Ok((bytes.sum(), Instant::now()))
    };
    let mut report = Report::default();
    for host in 1..=HOSTS {
        let create = format!(
            "vm create vm{host} --image data{host} --host-label rack=r{host} --stopped --detach"
        );
        fleet.cli.run(&create.split(' ').collect::<Vec<_>>())?;
        thread::sleep(WARM_UP);
        let (before, began) = sent()?;
        thread::sleep(WINDOW);
        let (after, ended) = sent()?;
        let Bitrate(rate) = ByteCount(after.saturating_sub(before)) / (ended - began);
        let mbps = rate as f64 / 1e6;
        let case = json!({ "name": "site cap", "cap_mbps": CAP_MBIT, "busy_hosts": host });
        let mut section = report.section("novacron", case);
        section.add("rate", mbps, "Mbit/s");
        section.add_with_goal("deviation", (mbps / CAP_MBIT as f64 - 1.0).abs() * 100.0, "%", 5.0);
    }
    let out = lab.binaries.target.join("bench/site.jsonl");
    lab.take_down()?;
    report.write(&out)?;
    print!("{}", report.table());
    progress(&format!("results (JSON Lines): {}", out.display()));
    Ok(())
}
