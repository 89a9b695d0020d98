//! The benchmark's disk, and helpers for directory trees.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use novacron_tests::lab::process;
use rustix::fs::{Advice, fadvise};

/// Share of the disk that files occupy. The rest is metadata, the journal and free space.
const FILL_PERCENT: u64 = 80;
const BLOCK_BYTES: u64 = 4096;

/// Creates a raw ext4 disk with files from `/usr` and, if needed, from the Rust toolchain.
pub(super) fn create(path: &Path, size_mib: u64) -> Result<()> {
    let staging = path.with_extension("files");
    let wanted = (size_mib << 20) * FILL_PERCENT / 100;
    let toolchain = process::run("rustc", &["--print", "sysroot"]).ok();
    let (mut missing, mut count) = (wanted, 0);
    for root in ["/usr"].into_iter().chain(toolchain.as_deref().map(str::trim)) {
        for (file, bytes) in files(Path::new(root))? {
            let copy = staging.join(file.strip_prefix("/")?);
            let occupied = bytes.max(1).next_multiple_of(BLOCK_BYTES);
            if occupied <= missing && !copy.exists() {
                fs::create_dir_all(copy.parent().context("a file has no directory")?)?;
                fs::copy(&file, &copy)?;
                (missing, count) = (missing - occupied, count + 1);
            }
        }
    }
    ensure!(missing < wanted / 10, "this machine has too few files; lower --size-mib");
    let mut mkfs = Command::new("mke2fs");
    mkfs.args(["-qF", "-t", "ext4", "-b", "4096", "-N", &(2 * count + 100).to_string(), "-d"]);
    process::output(mkfs.arg(&staging).arg(path).arg(format!("{size_mib}M")))?;
    Ok(fs::remove_dir_all(staging)?)
}

/// Returns the regular files at or below `path` with their sizes in bytes, sorted by path.
pub(super) fn files(path: &Path) -> Result<Vec<(PathBuf, u64)>> {
    let (mut found, mut pending) = (Vec::new(), vec![path.to_owned()]);
    while let Some(path) = pending.pop() {
        let metadata = path.symlink_metadata().with_context(|| path.display().to_string())?;
        if metadata.is_dir() {
            for entry in fs::read_dir(path)? {
                pending.push(entry?.path());
            }
        } else if metadata.is_file() {
            found.push((path, metadata.len()));
        }
    }
    found.sort();
    Ok(found)
}

/// Removes the files at or below `path` from the page cache.
pub(super) fn evict(path: &Path) -> Result<()> {
    for (file, _) in files(path)? {
        let file = File::open(file)?;
        file.sync_all()?;
        fadvise(&file, 0, None, Advice::DontNeed)?;
    }
    Ok(())
}
