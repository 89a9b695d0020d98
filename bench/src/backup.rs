//! `backup`: compares backup and restore of one disk with restic and borg, and times live restore.
//!
//! NovaCron backs up a running VM through the CLI, the control plane and the agent. The peers read
//! the same disk as a raw file. All encrypt, compress with zstd, and store in a local directory.

mod comparison;
mod disk;
mod live;
mod peers;
mod vm;

use std::path::PathBuf;

use anyhow::Result;
use novacron_tests::lab::binaries;

use crate::harness::report::Report;
use crate::harness::workspace::Workspace;
use crate::harness::{machine, progress};

#[derive(Debug, clap::Args)]
pub(crate) struct BackupArguments {
    /// Set the size of the disk, in MiB
    #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u64).range(100..))]
    size_mib: u64,
    /// Run only this part
    #[arg(long)]
    only: Option<BackupPart>,
    /// Write results to this file [default: bench/backup.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum BackupPart {
    /// Backup and restore by NovaCron and its peers
    Peers,
    /// Backup and restore by NovaCron alone
    Novacron,
    /// Live restore over a slow link
    Live,
}

pub(crate) fn run(BackupArguments { size_mib, only, out }: BackupArguments) -> Result<()> {
    let target = binaries::target_dir()?;
    let workspace = Workspace::create(&target)?;
    let out = out.unwrap_or_else(|| target.join("bench/backup.jsonl"));
    progress(&machine::description());
    let mut report = Report::default();
    let mut measure = || {
        if only != Some(BackupPart::Live) {
            let with_peers = only != Some(BackupPart::Novacron);
            comparison::run(&mut report, &workspace.dir().join("peers"), size_mib, with_peers)?;
        }
        if matches!(only, None | Some(BackupPart::Live)) {
            live::run(&mut report, workspace.dir(), size_mib)?;
        }
        Ok(())
    };
    // A failure does not discard the earlier results.
    let result = measure();
    report.write(&out)?;
    print!("{}", report.table());
    progress(&format!("results (JSON Lines): {}", out.display()));
    result
}
