//! `start`: compares `novacron vm start` with `virsh start` for the same guest and host.
//!
//! Both return once the guest is running. NovaCron goes through the API, Raft and the agent;
//! `virsh` calls the local libvirtd directly.

use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, iter};

use anyhow::Result;
use novacron_tests::lab::fleet::SMALL;
use novacron_tests::lab::hypervisor::{Driver, virsh};
use novacron_tests::lab::{Lab, Plan};
use serde_json::json;

use crate::harness::machine;
use crate::harness::plain;
use crate::harness::progress;
use crate::harness::report::Report;
use crate::harness::samples::Samples;
use crate::harness::workspace::Workspace;

#[derive(Debug, clap::Args)]
pub(crate) struct StartArguments {
    /// Set how many times NovaCron and `virsh` each start the VM
    #[arg(long, default_value_t = 30)]
    rounds: usize,
    /// Write results to this file [default: bench/start.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
}

const VM: &str = "bench";
/// Performance target: `novacron vm start` takes at most this many times as long as `virsh start`.
const RATIO_MAX: f64 = 1.2;

pub(crate) fn run(arguments: StartArguments) -> Result<()> {
    let plan = Plan { name: "benchstart".to_owned(), members: 3, hosts: 1, driver: Driver::Qemu };
    let mut lab = Lab::lay_out(plan)?;
    lab.start()?;
    let workspace = Workspace::create(&lab.binaries.target)?;
    let out = arguments.out.unwrap_or_else(|| lab.binaries.target.join("bench/start.jsonl"));
    progress(&machine::description());
    let (fleet, space) = (lab.fleet(), &lab.host("h1")?.space);
    fleet.import_linux(VM, &lab.guest)?;
    fleet.cli.run(&[&["vm", "create", VM, "--image", VM, "--stopped"], &SMALL[..]].concat())?;
    let file = workspace.dir().join("plain.xml");
    fs::write(&file, plain::domain(&fleet, space, VM)?)?;
    virsh(space, &["define", &file.to_string_lossy()])?;

    let by_novacron = || timed(|| fleet.cli.run(&["vm", "start", VM]));
    let by_virsh = || timed(|| virsh(space, &["start", plain::NAME]));
    let round = || {
        let times = (by_novacron()?, {
            fleet.cli.run(&["vm", "stop", VM, "--force"])?;
            by_virsh()?
        });
        virsh(space, &["destroy", plain::NAME])?;
        Ok(times)
    };
    // Warm the caches: start the guest with NovaCron and with `virsh`, and discard the times.
    round()?;
    progress(&format!("timing {} VM starts each with NovaCron and virsh", arguments.rounds));
    let times: Result<Vec<(Duration, Duration)>> =
        iter::repeat_with(round).take(arguments.rounds).collect();
    let (ours, theirs): (Samples, Samples) = {
        let (ours, theirs): (Vec<_>, Vec<_>) = times?.into_iter().unzip();
        (ours.into_iter().collect(), theirs.into_iter().collect())
    };
    virsh(space, &["undefine", plain::NAME])?;
    lab.take_down()?;

    let mut report = Report::default();
    let case = json!({ "name": "start of a VM", "rounds": arguments.rounds });
    report.section("virsh", case.clone()).add_latency("start", &theirs, None);
    let mut section = report.section("novacron", case);
    section.add_latency("start", &ours, None);
    let ratio = ours.percentile(50).as_secs_f64() / theirs.percentile(50).as_secs_f64();
    section.add_with_goal("start_p50, of virsh's", ratio, "x", RATIO_MAX);
    report.write(&out)?;
    print!("{}", report.table());
    progress(&format!("results (JSON Lines): {}", out.display()));
    Ok(())
}

fn timed(act: impl FnOnce() -> Result<String>) -> Result<Duration> {
    let began = Instant::now();
    act()?;
    Ok(began.elapsed())
}
