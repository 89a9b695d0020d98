//! `trash`: compares the time to delete a VM and bring it back, for little and for much data.

use std::process::Command;
use std::time::Instant;

use anyhow::Result;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::{Lab, Plan, process};
use serde_json::json;

use crate::harness::report::Report;
use crate::harness::samples::ms;
use crate::harness::{machine, progress};

const SIZES_MIB: [u64; 2] = [4, 4096];
const ROUNDS: usize = 9;

pub(crate) fn run() -> Result<()> {
    let name = "benchtrash".to_owned();
    let mut lab = Lab::lay_out(Plan { name, members: 1, hosts: 1, driver: Driver::Qemu })?;
    lab.start()?;
    progress(&machine::description());
    let (fleet, cli) = (lab.fleet(), lab.cli());
    fleet.import_disk("sector", &lab.guest)?;
    let access = |verb: &str, mib: u64| -> Result<()> {
        let mut command = Command::new("qemu-io");
        for at in (0..mib).step_by(4) {
            command.args(["-c", &format!("{verb} -q -P 7 {at}M 4M")]);
        }
        let disk = lab.hosts[0].boot_disk(&fleet.vm(&format!("vm{mib}"))?.meta.id.to_string());
        process::output(command.args(["-t", "writeback"]).arg(disk)).map(drop)
    };
    for mib in SIZES_MIB {
        cli.run_line(&format!(
            "vm create vm{mib} --image sector --memory 64MiB --disk 4GiB --stopped"
        ))?;
        access("write", mib)?;
    }
    let mut times = [Vec::new(), Vec::new()];
    for (at, mib) in SIZES_MIB.iter().enumerate().cycle().take(2 * ROUNDS) {
        let began = Instant::now();
        cli.run_line(&format!("vm delete vm{mib}"))?;
        cli.run_line(&format!("trash restore vm{mib}"))?;
        times[at].push(began.elapsed());
    }
    let medians = times.map(|mut all| ms(*all.select_nth_unstable(ROUNDS / 2).1));
    let mut report = Report::default();
    for (mib, median) in SIZES_MIB.into_iter().zip(medians) {
        access("read", mib)?;
        let mut section =
            report.section("novacron", json!({ "name": "delete and restore", "data_mib": mib }));
        section.add("median", median, "ms");
        section.add_with_goal("ratio_to_smallest", median / medians[0], "x", 2.0);
    }
    let out = lab.binaries.target.join("bench/trash.jsonl");
    lab.take_down()?;
    report.write(&out)?;
    print!("{}", report.table());
    progress(&format!("results (JSON Lines): {}", out.display()));
    Ok(())
}
