//! Compares the time until a live-restored guest has booted with the time of a full restore.
//!
//! The repository is in MinIO, behind a link of 100 Mbit/s. The guest's boot loader, kernel and
//! initrd come from the backup. They are followed on the disk by the benchmark's files.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use novacron_api::backup::BackupView;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::network::member_address;
use novacron_tests::lab::process::{self, Daemon};
use novacron_tests::lab::{Lab, Plan, guest};
use novacron_tests::wait;
use serde_json::json;

use super::disk;
use crate::harness::progress;
use crate::harness::report::Report;

const LINK_MBIT: u32 = 100;
const RATIO_MAX: f64 = 0.2;
const BOOT_AREA_MIB: u64 = 32;
const LIMIT: Duration = Duration::from_secs(180);
/// MinIO's default user name and password.
const MINIO_LOGIN: &str = "minioadmin";

pub(super) fn run(report: &mut Report, dir: &Path, size_mib: u64) -> Result<()> {
    process::run("minio", &["--version"]).context("the live restore case needs minio on PATH")?;
    let plan = Plan { name: "benchliv".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
    let mut lab = Lab::lay_out(plan)?;
    lab.start()?;
    let mut minio = start_repository(&lab)?;
    create_vm(&lab, dir, size_mib)?;
    let (cli, fleet) = (lab.cli(), lab.fleet());
    let backup: BackupView = cli.json(&["backup", "create", "source"])?;
    cli.run(&["vm", "delete", "source"])?;
    let shape = format!(
        "-n {} qdisc add dev h1 root tbf rate {LINK_MBIT}mbit burst 128k latency 50ms",
        lab.network.net.name()
    );
    process::run("tc", &Vec::from_iter(shape.split(' ')))?;

    progress("restoring live");
    let started = Instant::now();
    cli.run(&["backup", "restore", backup.meta.name.as_str(), "--as", "live", "--live"])?;
    wait::for_true("the boot marker", LIMIT, || Ok(fleet.console("live")?.contains(guest::READY)))?;
    let boot_s = started.elapsed().as_secs_f64();
    cli.run(&["vm", "delete", "live"])?;

    progress("restoring in full");
    let started = Instant::now();
    let name = backup.meta.name.as_str();
    let operation = cli.run(&["backup", "restore", name, "--as", "full", "--detach"])?;
    // The restore can outlast the time limit of one CLI call.
    let finish = || cli.run(&["operation", "wait", operation.trim()]).map(Some);
    wait::until("the full restore", LIMIT, finish)?;
    let full_s = started.elapsed().as_secs_f64();
    let started = Instant::now();
    cli.run(&["vm", "start", "full"])?;
    wait::for_true("the boot marker", LIMIT, || Ok(fleet.console("full")?.contains(guest::READY)))?;
    let local_boot_s = started.elapsed().as_secs_f64();

    let case = json!({ "name": "live", "size_mib": size_mib, "link_mbit": LINK_MBIT });
    let mut section = report.section("novacron", case);
    section.add("stored_bytes", backup.statistics.unwrap_or_default().stored.0 as f64, "B");
    section.add("until the boot marker", boot_s, "s");
    section.add("the same from a local disk", local_boot_s, "s");
    section.add("full restore", full_s, "s");
    section.add_with_goal("boot, of full restore", boot_s / full_s, "x", RATIO_MAX);
    minio.kill()?;
    lab.take_down()
}

/// Starts MinIO beside the control plane and makes it the default repository.
fn start_repository(lab: &Lab) -> Result<Daemon> {
    let data = lab.dir().join("s3");
    // MinIO serves each directory as a bucket.
    fs::create_dir_all(data.join("vms"))?;
    let mut argv = lab.network.net.entry();
    argv.extend(["minio", "server", "--certs-dir"].map(str::to_owned));
    argv.extend([lab.dir().join("certs"), data].map(|path| path.display().to_string()));
    let log = lab.dir().join("minio.log");
    let mut minio = Daemon::new("minio", argv, &log).with_env("MINIO_BROWSER", "off");
    minio.start()?;
    wait::for_true("MinIO", LIMIT, || Ok(minio.count_in_log("API: http")? > 0))?;
    let url = format!("http://{}:9000/vms/bench", member_address(1));
    let mut create = lab.cli().command(&["repository", "create", "s3", &url, "--default"]);
    create.env("AWS_ACCESS_KEY_ID", MINIO_LOGIN).env("AWS_SECRET_ACCESS_KEY", MINIO_LOGIN);
    process::output(&mut create).map(|_| minio)
}

/// Creates the stopped VM `source`.
fn create_vm(lab: &Lab, dir: &Path, size_mib: u64) -> Result<()> {
    let (raw, files) = (dir.join("live.raw"), dir.join("live-files.raw"));
    let guest_dir = lab.guest.kernel.parent().context("the kernel has no directory")?;
    let script = include_str!("../../../tests/scripts/lab/shell-disk.sh");
    process::output(Command::new("bash").args(["-c", script, "bash"]).arg(guest_dir).arg(&raw))?;
    disk::create(&files, size_mib - BOOT_AREA_MIB)?;
    let mut whole = File::options().append(true).open(&raw)?;
    whole.set_len(BOOT_AREA_MIB << 20)?;
    io::copy(&mut File::open(&files)?, &mut whole)?;
    fs::remove_file(files)?;

    let (fleet, size) = (lab.fleet(), format!("disk = '{size_mib}MiB'"));
    fleet.import_disk("small", &lab.guest)?;
    lab.create_vm(&format!("name = 'source'\nimage = 'small'\nmemory = '192MiB'\n{size}"))?;
    fleet.cli.run(&["vm", "stop", "source", "--force"])?;
    let root = lab.hosts[0].boot_disk(&fleet.vm("source")?.meta.id.to_string());
    let mut convert = Command::new("qemu-img");
    process::output(
        convert.args(["convert", "-n", "-f", "raw", "-O", "qcow2"]).args([&raw, &root]),
    )?;
    Ok(fs::remove_file(raw)?)
}
