//! `encryption`: compares the time to start, back up and migrate an encrypted and a plain VM.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use novacron_api::vm::VmView;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::{Lab, Plan, process};
use novacron_tests::wait;
use serde_json::json;

use crate::harness::report::Report;
use crate::harness::samples::ms;
use crate::harness::{machine, progress};

const PROJECTS: [&str; 2] = ["plain", "encrypted"];
const DATA_MIB: u64 = 256;
const ROUNDS: usize = 5;
const LIMIT: Duration = Duration::from_secs(120);

pub(crate) fn run() -> Result<()> {
    let name = "benchcrypt".to_owned();
    let mut lab = Lab::lay_out(Plan { name, members: 1, hosts: 2, driver: Driver::Qemu })?;
    lab.hosts.iter_mut().try_for_each(|host| host.use_own_disk("32G").map(drop))?;
    lab.start()?;
    lab.add_repository()?;
    progress(&machine::description());
    let cli = lab.cli();
    let run =
        |project: &str, line: &str| cli.run_line(&format!("--project {project} {line}")).map(drop);
    let show = |project: &str| cli.json::<VmView>(&["--project", project, "vm", "show", "vm"]);
    cli.run_line("project create plain")?;
    cli.run_line("project create encrypted --encrypt")?;
    for project in PROJECTS {
        run(project, &format!("image import sector --disk {}", lab.guest.disk.display()))?;
    }
    let data = lab.dir().join("data");
    process::run(
        "dd",
        &[
            "if=/dev/urandom",
            &format!("of={}", data.display()),
            "bs=1M",
            &format!("count={DATA_MIB}"),
        ],
    )?;

    let mut times: [[Vec<Duration>; 2]; 3] = Default::default();
    for (at, project) in PROJECTS.into_iter().enumerate().cycle().take(2 * ROUNDS) {
        // Each round has a new VM, so that neither a backup nor a migration can reuse anything.
        run(project, "vm create vm --image sector --memory 64MiB --disk 1GiB --stopped")?;
        let vm = show(project)?;
        let host = lab.host(vm.host.context("no host")?.name.as_str())?;
        let write = format!("write -q -s {} 1M {DATA_MIB}M", data.display());
        let disk = format!("{}/agent/vms/{}/disk.qcow2", host.space.dir().display(), vm.meta.id);
        process::output(&mut host.space.command("qemu-io", &["-c", &write, &disk])?)?;
        for (line, times) in
            ["vm start vm", "backup create vm", "vm migrate vm"].into_iter().zip(&mut times)
        {
            let began = Instant::now();
            run(project, line)?;
            times[at].push(began.elapsed());
        }
        wait::for_true("the source to clean up", LIMIT, || Ok(show(project)?.migration.is_none()))?;
        run(project, "vm delete vm --purge")?;
        cli.run_line("repository rotate-keys")?;
    }
    let mut report = Report::default();
    for (name, times) in ["start", "backup", "migrate"].into_iter().zip(times) {
        let [plain, encrypted] = times.map(|mut all| ms(*all.select_nth_unstable(ROUNDS / 2).1));
        let case = json!({ "name": name, "data_mib": DATA_MIB });
        report.section("plain", case.clone()).add("median", plain, "ms");
        let mut section = report.section("novacron", case);
        section.add("median", encrypted, "ms");
        section.add_with_goal("ratio_to_plain", encrypted / plain, "x", 1.25);
    }
    let out = lab.binaries.target.join("bench/encryption.jsonl");
    lab.take_down()?;
    report.write(&out)?;
    print!("{}", report.table());
    progress(&format!("results (JSON Lines): {}", out.display()));
    Ok(())
}
