//! Runs Ganeti's `hbal` on a snapshot, through the text format that htools(1) describes.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result};
use novacron_tests::lab::binaries::target_dir;
use novacron_tests::lab::process;

use super::scenario::Scenario;

/// The cores that hosts claim to have. This removes the vCPU ratio from the score, so that `hbal`
/// spends all its moves on CPU load and memory, which the benchmark compares.
const CORES: u32 = 1_000_000;

/// Looks for the program in `PATH` and in the directories of Debian's versioned packages.
pub(super) fn find() -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let versions = fs::read_dir("/usr/lib/ganeti").into_iter().flatten().flatten();
    let dirs = env::split_paths(&path).chain(versions.map(|it| it.path().join("usr/bin")));
    dirs.map(|dir| dir.join("hbal")).find(|program| program.is_file())
}

/// Balances the loads of `step` with up to `moves_max` moves. Returns the result, and the score
/// that `hbal` gives to `start`.
pub(super) fn balance<'a>(
    program: &Path,
    start: &Scenario<'a>,
    step: usize,
    moves_max: usize,
) -> Result<(Scenario<'a>, f64)> {
    let dir = target_dir()?.join("bench/hbal");
    fs::create_dir_all(&dir)?;
    fs::write(dir.join("cluster"), describe(start)?)?;
    let loads = (0..start.vms.len()).map(|vm| format!("v{vm} {:.6} 0 0 0", start.cpu(vm, step)));
    fs::write(dir.join("loads"), loads.collect::<Vec<_>>().join("\n"))?;
    let output = process::output(
        Command::new(program)
            .current_dir(&dir)
            .args(["-t", "cluster", "-U", "loads", "-S", "result"])
            .args(["--static-kvm-node-memory=0", "--ignore-soft-errors"])
            .arg(format!("--max-length={moves_max}")),
    )?;
    let score = output.lines().find_map(|line| line.strip_prefix("Initial score: ")?.parse().ok());
    let score = score.with_context(|| format!("hbal printed no score: {output}"))?;
    let mut result = start.clone();
    for line in fs::read_to_string(dir.join("result.balanced"))?.lines() {
        let Some(line) = line.strip_prefix('v') else { continue };
        if let [vm, _, _, _, _, _, host, ..] = line.split('|').collect::<Vec<_>>()[..] {
            result.placement[vm.parse::<usize>()?] = host.trim_start_matches('h').parse()?;
        }
    }
    Ok((result, score))
}

fn describe(scenario: &Scenario<'_>) -> Result<String> {
    let memory_mib = scenario.memory_mib;
    let mut text = "default|g|preferred||\n\n".to_owned();
    let reserved = scenario.sum_by_host(|vm| scenario.vms[vm].memory_mib.into());
    for (host, reserved) in reserved.into_iter().enumerate() {
        let (free, role) = (memory_mib - reserved as u32, if host == 0 { 'M' } else { 'N' });
        writeln!(text, "h{host}|{memory_mib}|0|{free}|1000|1000|{CORES}|{role}|g|1||N|0|0|1.0")?;
    }
    text.push('\n');
    for (number, (vm, host)) in scenario.vms.iter().zip(&scenario.placement).enumerate() {
        let (memory, cpus) = (vm.memory_mib, vm.cpus);
        writeln!(text, "v{number}|{memory}|0|{cpus}|running|Y|h{host}||sharedfile||0|-")?;
    }
    Ok(text + "\n\n")
}
