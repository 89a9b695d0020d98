//! `disk`: compares the disk options of new VMs with those of hardware version 1, which are QEMU's
//! defaults. fio drives QEMU's block layer over NBD, so the speed of a virtual CPU plays no part.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use novacron_agent::disk::tuning::{
    METADATA_CACHE_BYTES, OVERLAY_OPTIONS, aio_mode, extend_sparsely,
};
use novacron_protocol::ByteCount;
use novacron_protocol::storage::pool::DiskCache;
use novacron_tests::lab::{binaries, process};
use novacron_tests::wait;
use serde_json::{Value, json};

use crate::harness::program::Program;
use crate::harness::report::{Goal, Report};
use crate::harness::samples::median;
use crate::harness::workspace::Workspace;
use crate::harness::{machine, progress};

const IMAGE_BYTES: u64 = 2 << 30;
const ROUNDS: usize = 5;
/// The name and fio options of each case. They run in this order on one disk, which is new at first
/// and fully written after `sequential-write`.
const CASES: [(&str, &str); 7] = [
    ("image-read", "--rw=randread --bs=4k --iodepth=16 --runtime=2"),
    ("first-write", "--rw=randwrite --bs=4k --iodepth=16 --io_size=32m"),
    ("sequential-write", "--rw=write --bs=1m --iodepth=4"),
    ("sequential-read", "--rw=read --bs=1m --iodepth=4"),
    ("random-read", "--rw=randread --bs=4k --iodepth=16 --runtime=2"),
    ("overwrite", "--rw=randwrite --bs=4k --iodepth=16 --runtime=2"),
    ("flushed-write", "--rw=randwrite --bs=4k --fsync=1 --runtime=2"),
];

#[derive(Default)]
struct DiskOptions {
    create: String,
    open: String,
    is_extended: bool,
}

struct CaseResult {
    iops: f64,
    allocated_bytes: f64,
}

pub(crate) fn run() -> Result<()> {
    let target = binaries::target_dir()?;
    let workspace = Workspace::create(&target)?;
    progress(&machine::description());
    let mut image = File::create(workspace.dir().join("image.raw"))?;
    io::copy(&mut File::open("/dev/urandom")?.take(IMAGE_BYTES), &mut image)?;
    image.sync_all()?;

    let aio = aio_mode(DiskCache::None);
    let tuned = DiskOptions {
        create: format!("-o {OVERLAY_OPTIONS}"),
        open: format!(",cache-size={METADATA_CACHE_BYTES},file.aio={aio},backing.file.aio={aio}"),
        is_extended: true,
    };
    let systems = [DiskOptions::default(), tuned];
    let mut rounds = [Vec::new(), Vec::new()];
    for round in 1..=ROUNDS {
        progress(&format!("round {round} of {ROUNDS}"));
        // Alternating the order spreads changes in the disk's speed over both systems.
        for system in [round % 2, 1 - round % 2] {
            rounds[system].push(run_cases(workspace.dir(), &systems[system])?);
        }
    }
    let report = compare(&rounds);
    report.write(&target.join("bench/disk.jsonl"))?;
    print!("{}", report.table());
    Ok(())
}

/// Reports the medians of `rounds`, which holds the baseline's results and then NovaCron's.
fn compare(rounds: &[Vec<Vec<CaseResult>>; 2]) -> Report {
    let mut report = Report::default();
    for (at, (name, _)) in CASES.into_iter().enumerate() {
        let case = json!({ "name": name, "cache": "none" });
        let mut add = |metric: &str, unit, goal, value: fn(&CaseResult) -> f64| {
            let [baseline, ours] = rounds.each_ref().map(|rounds| {
                median(&rounds.iter().map(|cases| value(&cases[at])).collect::<Vec<_>>())
            });
            report.section("baseline", case.clone()).add(metric, baseline, unit);
            let mut section = report.section("novacron", case.clone());
            section.add(metric, ours, unit);
            section.push(&format!("{metric}_ratio"), ours / baseline, "x", Some(goal));
        };
        if name == "first-write" {
            add("iops", "1/s", Goal::AtLeast(3.0), |it| it.iops);
            add("allocated_bytes", "B", Goal::AtMost(0.25), |it| it.allocated_bytes);
        } else {
            add("iops", "1/s", Goal::AtLeast(0.9), |it| it.iops);
        }
    }
    report
}

fn run_cases(dir: &Path, options: &DiskOptions) -> Result<Vec<CaseResult>> {
    let run = |program: &str, args: &str| {
        process::output(Command::new(program).args(args.split_whitespace()).current_dir(dir))
    };
    run("qemu-img", &format!("create -f qcow2 -b image.raw -F raw {} disk", options.create))?;
    if options.is_extended {
        extend_sparsely(&dir.join("disk"), ByteCount(IMAGE_BYTES))?;
    }
    let server = format!(
        "qemu-storage-daemon --pidfile pid --nbd-server addr.type=unix,addr.path=nbd
         --blockdev qcow2,node-name=disk,cache.direct=on,discard=unmap,file.driver=file,file.filename=disk,\
         backing.driver=raw,backing.file.driver=file,backing.file.filename=image.raw{}
         --export nbd,id=disk,node-name=disk,writable=on",
        options.open
    );
    let mut argv = vec!["env".to_owned(), format!("--chdir={}", dir.display())];
    argv.extend(server.split_whitespace().map(str::to_owned));
    let mut server = Program::start("qemu-storage-daemon", &argv, &[], &dir.join("log"))?;
    wait::for_true("the NBD export", Duration::from_secs(30), || {
        server.expect_running().map(|()| dir.join("pid").exists())
    })?;
    let measure = |(name, job): &(&str, &str)| {
        let common = "--ioengine=nbd --uri=nbd+unix:///disk?socket=nbd --end_fsync=1";
        let output = run("fio", &format!("--output-format=json --name={name} {common} {job}"))?;
        // The NBD engine prints a line before the JSON.
        let result: Value = serde_json::from_str(output.trim_start_matches(|it| it != '{'))?;
        let direction = if name.ends_with("read") { "read" } else { "write" };
        Ok(CaseResult {
            iops: result["jobs"][0][direction]["iops"].as_f64().context("fio reported no IOPS")?,
            allocated_bytes: (fs::metadata(dir.join("disk"))?.blocks() * 512) as f64,
        })
    };
    let results = CASES.iter().map(measure).collect();
    server.kill()?;
    ["disk", "pid"].into_iter().try_for_each(|file| fs::remove_file(dir.join(file)))?;
    // The next round must not pay for freeing these blocks.
    run("sync", "--file-system .")?;
    results
}
