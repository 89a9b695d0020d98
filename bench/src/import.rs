//! `import`: compares `novacron image import` of a VMDK with `qemu-img convert` alone.
//!
//! The import also hashes and uploads the disk, and a member on the same machine stores it.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::{Lab, Plan};
use serde_json::json;

use crate::harness::report::Report;
use crate::harness::workspace::Workspace;
use crate::harness::{machine, progress};

#[derive(Debug, clap::Args)]
pub(crate) struct ImportArguments {
    /// Set the amount of data on the disk, in MiB
    #[arg(long, default_value_t = 2048)]
    size_mib: u64,
    /// Write results to this file [default: bench/import.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
}

/// Performance target: an import takes at most this many times as long as `qemu-img convert`.
const RATIO_MAX: f64 = 1.5;

pub(crate) fn run(arguments: ImportArguments) -> Result<()> {
    let plan =
        Plan { name: "benchimp".to_owned(), members: 1, hosts: 1, driver: Driver::Simulated };
    let mut lab = Lab::lay_out(plan)?;
    lab.start()?;
    let workspace = Workspace::create(&lab.binaries.target)?;
    let out = arguments.out.unwrap_or_else(|| lab.binaries.target.join("bench/import.jsonl"));
    progress(&machine::description());
    let [raw, vmdk, qcow2] = ["a.raw", "a.vmdk", "a.qcow2"].map(|name| workspace.dir().join(name));
    let mut report = Report::default();
    for subformat in ["streamOptimized", "monolithicSparse"] {
        progress(&format!("creating a {subformat} VMDK"));
        write_disk(&raw, arguments.size_mib)?;
        convert(&["-O", "vmdk", "-o", &format!("subformat={subformat}")], &raw, &vmdk)?;
        fs::remove_file(&raw)?;
        File::open(&vmdk)?.sync_all()?;

        let started = Instant::now();
        convert(&["-f", "vmdk", "-O", "qcow2"], &vmdk, &qcow2)?;
        let convert_s = started.elapsed().as_secs_f64();
        fs::remove_file(&qcow2)?;

        let (name, disk) = (subformat.to_lowercase(), vmdk.to_string_lossy());
        let work_dir = format!("--work-dir={}", workspace.dir().display());
        let started = Instant::now();
        lab.fleet().cli.run(&["image", "import", &name, "--disk", &disk, &work_dir])?;
        let import_s = started.elapsed().as_secs_f64();

        let case = json!({ "name": subformat, "size_mib": arguments.size_mib });
        report.section("qemu-img", case.clone()).add("duration", convert_s, "s");
        let mut section = report.section("novacron", case);
        section.add("duration", import_s, "s");
        section.add_with_goal("duration, of qemu-img's", import_s / convert_s, "x", RATIO_MAX);
    }
    lab.take_down()?;
    report.write(&out)?;
    print!("{}", report.table());
    progress(&format!("results (JSON Lines): {}", out.display()));
    Ok(())
}

/// Writes random data with four bits per byte: it compresses to half and never deduplicates.
fn write_disk(path: &Path, size_mib: u64) -> Result<()> {
    let (mut random, mut file) = (File::open("/dev/urandom")?, File::create(path)?);
    let mut block = vec![0_u8; 1 << 20];
    for _ in 0..size_mib {
        random.read_exact(&mut block)?;
        for byte in &mut block {
            *byte &= 0x0f;
        }
        file.write_all(&block)?;
    }
    Ok(())
}

fn convert(options: &[&str], from: &Path, to: &Path) -> Result<()> {
    let status = Command::new("qemu-img").arg("convert").args(options).args([from, to]).status()?;
    ensure!(status.success(), "qemu-img convert failed: {status}");
    Ok(())
}
