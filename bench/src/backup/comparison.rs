//! Runs the cases `full`, `incremental` and `restore` for every system.
//!
//! Each case starts with its input outside the page cache, as is usual for a VM's disk, and ends
//! when its output is durable.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result};
use novacron_tests::lab::process;
use serde_json::json;

use super::disk;
use super::peers::{Peer, PeerProgram};
use super::vm::BackupVm;
use crate::harness::progress;
use crate::harness::report::Report;

/// Each case, and its target for NovaCron's time as a fraction of the fastest peer's.
const CASES: [(&str, f64); 3] =
    [("full", 2.0 / 3.0), ("incremental", 0.05), ("restore", 2.0 / 3.0)];
const STORED_RATIO_MAX: f64 = 1.1;
const AGENT_MIB_MAX: f64 = 200.0;

struct Measurement {
    seconds: f64,
    /// Size of the whole repository after the case.
    stored_bytes: f64,
}

pub(super) fn run(report: &mut Report, dir: &Path, size_mib: u64, with_peers: bool) -> Result<()> {
    fs::create_dir(dir)?;
    let raw = dir.join("disk.raw");
    progress(&format!("creating a disk of {size_mib} MiB"));
    disk::create(&raw, size_mib)?;
    let mut vm = BackupVm::start(&raw, size_mib)?;
    let (vm_disk, repository) = (vm.disk.clone(), vm.repository.clone());
    let programs = PeerProgram::ALL.into_iter().filter(|_| with_peers);
    let peers: Vec<_> = programs.map(|it| Peer::init(it, &raw)).collect::<Result<_>>()?;

    for (name, ratio_max) in CASES {
        if name == "incremental" {
            vm.change_one_percent(&raw)?;
        }
        let case = json!({ "name": name, "size_mib": size_mib });
        let mut record = |system: &str, result: Measurement| {
            progress(&format!("{name}: {system} took {:.2} s", result.seconds));
            let mut section = report.section(system, case.clone());
            section.add("seconds", result.seconds, "s");
            if name != "restore" {
                section.add("stored_bytes", result.stored_bytes, "B");
            }
            result
        };
        let ours = match name {
            "restore" => time_restore(&repository, &raw, || vm.restore()),
            _ => time(&vm_disk, &repository, || vm.back_up()),
        };
        let (ours, mut theirs) = (record("novacron", ours?), Vec::new());
        for peer in &peers {
            let result = match name {
                "restore" => time_restore(&peer.repository, &raw, || peer.restore("incremental")),
                _ => time(&raw, &peer.repository, || peer.back_up(name)),
            };
            theirs.push(record(peer.program.name(), result?));
        }
        let mut section = report.section("novacron", case);
        section.add_with_goal("agent's peak RSS", vm.agent_peak_mib()?, "MiB", AGENT_MIB_MAX);
        let ratio = |of: fn(&Measurement) -> f64| {
            theirs.iter().map(of).reduce(f64::min).map(|best| of(&ours) / best)
        };
        if let Some(ratio) = ratio(|it| it.seconds) {
            section.add_with_goal("seconds, of best peer's", ratio, "x", ratio_max);
        }
        if let Some(ratio) = ratio(|it| it.stored_bytes).filter(|_| name != "restore") {
            section.add_with_goal("stored, of best peer's", ratio, "x", STORED_RATIO_MAX);
        }
    }
    vm.lab.take_down()?;
    Ok(fs::remove_dir_all(dir)?)
}

fn time(input: &Path, repository: &Path, work: impl FnOnce() -> Result<()>) -> Result<Measurement> {
    rustix::fs::sync();
    disk::evict(input)?;
    let started = Instant::now();
    work()?;
    let seconds = started.elapsed().as_secs_f64();
    let stored_bytes = disk::files(repository)?.iter().map(|file| file.1).sum::<u64>() as f64;
    Ok(Measurement { seconds, stored_bytes })
}

/// Times `restore`, and then compares the disk file that it returns with `expected`.
fn time_restore(
    repository: &Path,
    expected: &Path,
    restore: impl FnOnce() -> Result<PathBuf>,
) -> Result<Measurement> {
    let mut restored = PathBuf::new();
    let result = time(repository, repository, || {
        restored = restore()?;
        Ok(File::open(&restored)?.sync_all()?)
    })?;
    process::output(Command::new("qemu-img").arg("compare").arg(&restored).arg(expected))
        .with_context(|| format!("{} differs from the original", restored.display()))?;
    fs::remove_file(restored)?;
    Ok(result)
}
