//! `import`: compares `novacron image import` of a VMDK with `qemu-img convert` alone, and the downtime
//! of a live import with that of a cold one.
//!
//! An image's import also hashes and uploads the disk, and a member on the same machine stores it.

mod downtime;

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use novacron_tests::lab::binaries::Binaries;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::{Lab, Plan};
use serde_json::json;

use crate::harness::report::Report;
use crate::harness::workspace::Workspace;
use crate::harness::{machine, progress};

#[derive(Debug, clap::Args)]
pub(crate) struct ImportArguments {
    /// Run only these cases
    #[arg(long, value_parser = ["vmdk", "live"])]
    only: Option<String>,
    /// Set the amount of data on a VMDK, in MiB
    #[arg(long, default_value_t = 1024)]
    size_mib: u64,
    /// Set the amount of data of a running guest, in MiB
    #[arg(long, default_value_t = 4096)]
    live_size_mib: u64,
    /// Write results to this file [default: bench/import.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
}

/// Performance target: an import takes at most this many times as long as `qemu-img convert`.
const RATIO_MAX: f64 = 1.3;
/// The start of the CLI's progress line for each step, and the step's name in the report.
const STEPS: [(&str, &str); 5] = [
    ("converting", "- convert and upload"),
    ("uploading", "- upload after converting"),
    ("reading", "- hash"),
    ("verifying", "- verify on the member"),
    ("", "- start and finish"),
];

pub(crate) fn run(arguments: ImportArguments) -> Result<()> {
    progress(&machine::description());
    let mut report = Report::default();
    if arguments.only.as_deref() != Some("live") {
        measure_vmdks(&mut report, arguments.size_mib)?;
    }
    if arguments.only.as_deref() != Some("vmdk") {
        downtime::measure(&mut report, arguments.live_size_mib)?;
    }
    let out = arguments.out.unwrap_or(Binaries::obtain()?.target.join("bench/import.jsonl"));
    report.write(&out)?;
    print!("{}", report.table());
    progress(&format!("results (JSON Lines): {}", out.display()));
    Ok(())
}

fn measure_vmdks(report: &mut Report, size_mib: u64) -> Result<()> {
    let plan =
        Plan { name: "benchimp".to_owned(), members: 1, hosts: 1, driver: Driver::Simulated };
    let mut lab = Lab::lay_out(plan)?;
    lab.start()?;
    let workspace = Workspace::create(&lab.binaries.target)?;
    let [raw, vmdk, qcow2] = ["a.raw", "a.vmdk", "a.qcow2"].map(|name| workspace.dir().join(name));
    for subformat in ["streamOptimized", "monolithicSparse"] {
        progress(&format!("creating a {subformat} VMDK"));
        write_disk(&raw, size_mib)?;
        convert(&["-O", "vmdk", "-o", &format!("subformat={subformat}")], &raw, &vmdk)?;
        fs::remove_file(&raw)?;
        File::open(&vmdk)?.sync_all()?;

        let started = Instant::now();
        convert(&["-f", "vmdk", "-O", "qcow2"], &vmdk, &qcow2)?;
        File::open(&qcow2)?.sync_all()?;
        let convert_s = started.elapsed().as_secs_f64();
        fs::remove_file(&qcow2)?;

        let (name, disk) = (subformat.to_lowercase(), vmdk.to_string_lossy());
        let work_dir = format!("--work-dir={}", workspace.dir().display());
        let import = ["image", "import", &name, "--disk", &disk, &work_dir];
        let steps = time_steps(&mut lab.fleet().cli.command(&import))?;
        let import_s: f64 = steps.iter().sum();

        let case = json!({ "name": subformat, "size_mib": size_mib });
        report.section("qemu-img", case.clone()).add("seconds", convert_s, "s");
        let mut section = report.section("novacron", case);
        section.add("seconds", import_s, "s");
        for ((_, label), seconds) in STEPS.iter().zip(steps) {
            section.add(label, seconds, "s");
        }
        section.add_with_goal("seconds, of qemu-img's", import_s / convert_s, "x", RATIO_MAX);
    }
    lab.take_down()
}

/// Runs an import and returns the seconds that it spends in each of [`STEPS`].
fn time_steps(import: &mut Command) -> Result<[f64; STEPS.len()]> {
    let (mut seconds, mut step, mut since) = ([0.0; STEPS.len()], STEPS.len() - 1, Instant::now());
    let mut child = import.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    for line in BufReader::new(child.stderr.take().context("no pipe from the CLI")?).lines() {
        let line = line?;
        seconds[step] += since.elapsed().as_secs_f64();
        since = Instant::now();
        step = STEPS.iter().position(|(start, _)| line.starts_with(start)).unwrap_or(step);
        progress(&line);
    }
    let status = child.wait()?;
    ensure!(status.success(), "novacron image import failed: {status}");
    seconds[step] += since.elapsed().as_secs_f64();
    Ok(seconds)
}

/// Fills a disk with this machine's `/usr`, which compresses like a guest's system disk. Each
/// 64 KiB block starts with random bytes, so that nothing is deduplicated.
fn write_disk(path: &Path, size_mib: u64) -> Result<()> {
    let mut tar = Command::new("sh");
    // Repeats the archive until SIGPIPE ends `tar`.
    tar.args(["-c", "while tar c --ignore-failed-read --sort=name -C /usr .; do :; done"]);
    let mut tar = tar.stdout(Stdio::piped()).spawn()?;
    let mut content = tar.stdout.take().context("no pipe from tar")?;
    let (mut random, mut file) = (File::open("/dev/urandom")?, File::create(path)?);
    let mut block = vec![0_u8; 64 << 10];
    for _ in 0..size_mib * 16 {
        content.read_exact(&mut block)?;
        random.read_exact(&mut block[..16])?;
        file.write_all(&block)?;
    }
    drop(content);
    tar.wait()?;
    Ok(())
}

fn convert(options: &[&str], from: &Path, to: &Path) -> Result<()> {
    let status = Command::new("qemu-img").arg("convert").args(options).args([from, to]).status()?;
    ensure!(status.success(), "qemu-img convert failed: {status}");
    Ok(())
}
