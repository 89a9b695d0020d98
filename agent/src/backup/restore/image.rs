//! Creates the qcow2 files of restored disks with `qemu-img` and `qemu-io`.
//!
//! Every cluster of a complete disk has data or is marked as zero. A migration or clone puts a root
//! disk on top of its image again, whose content would show through unallocated clusters.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use novacron_protocol::ByteCount;
use novacron_repository::DiskSource;
use serde::Deserialize;

use crate::disk::{StorageError, StorageResult, available_in, qemu_img};
use crate::files;

/// The default cluster size of qcow2.
const CLUSTER_BYTES: u64 = 64 << 10;
/// Maximum length of a request that transfers no data.
const EXTENT_BYTES: u64 = 1 << 30;
const READ_BYTES: u64 = 8 << 20;
/// Keeps a command line far below the kernel's limit.
const REQUESTS_PER_RUN: usize = 2_000;
/// Space that a restore leaves free, because other guests pause when the file system is full.
const RESERVE: ByteCount = ByteCount::mib(64);

/// The parts of a backed-up disk that are not zero.
pub(super) struct DiskLayout {
    size_bytes: u64,
    /// Sorted, disjoint byte ranges that cover whole clusters.
    data: Vec<Range<u64>>,
}

impl DiskLayout {
    pub(super) fn of(source: &dyn DiskSource) -> io::Result<Self> {
        let (size_bytes, mut data) = (source.size(), Vec::<Range<u64>>::new());
        for window in split(0..size_bytes, EXTENT_BYTES) {
            for extent in source.allocated(window)? {
                let start = extent.start / CLUSTER_BYTES * CLUSTER_BYTES;
                let end = extent.end.next_multiple_of(CLUSTER_BYTES).min(size_bytes);
                match data.last_mut() {
                    Some(last) if last.end >= start => last.end = end,
                    _ => data.push(start..end),
                }
            }
        }
        Ok(Self { size_bytes, data })
    }

    pub(super) fn size(&self) -> ByteCount {
        ByteCount(self.size_bytes)
    }

    pub(super) fn data_bytes(&self) -> u64 {
        self.data.iter().map(|extent| extent.end - extent.start).sum()
    }

    /// Checks that the data fits into the file system of the new file `path`.
    pub(super) fn check_free_space(&self, path: &Path) -> io::Result<()> {
        self.check_fits(ByteCount(available_in(path.parent().unwrap_or(path))?))
    }

    pub(super) fn check_fits(&self, free: ByteCount) -> io::Result<()> {
        let needed = ByteCount(self.data_bytes()) + RESERVE;
        match free < needed {
            true => Err(io::Error::other(format!("a disk needs {needed}, but {free} are free"))),
            false => Ok(()),
        }
    }

    fn holes(&self) -> impl Iterator<Item = Range<u64>> {
        let starts = [0].into_iter().chain(self.data.iter().map(|extent| extent.end));
        let ends = self.data.iter().map(|extent| extent.start).chain([self.size_bytes]);
        starts.zip(ends).flat_map(|(start, end)| split(start..end, EXTENT_BYTES))
    }
}

/// Writes directly into the preallocated clusters of a new qcow2 file, from any number of threads.
pub(super) struct ImageWriter {
    file: File,
    extents: Vec<MappedExtent>,
}

/// An entry in the output of `qemu-img map`, in bytes.
#[derive(Deserialize)]
struct MappedExtent {
    start: u64,
    length: u64,
    /// Position in the file.
    offset: Option<u64>,
    /// Whether the clusters have data or are marked as zero.
    present: bool,
}

impl ImageWriter {
    /// Creates a disk of zeros with room for the data of `layout`, and grows it to `size`.
    pub(super) fn create(
        path: &Path,
        layout: &DiskLayout,
        size: Option<ByteCount>,
    ) -> StorageResult<Self> {
        create(path, layout, size, "preallocation=metadata")?;
        let failed =
            |error: io::Error| StorageError::Refused(format!("cannot map a disk: {error}"));
        let file = File::options().write(true).open(path).map_err(failed)?;
        Ok(Self { file, extents: map(path).map_err(failed)? })
    }

    /// Writes `data` at a guest address. The caller must fsync the file.
    pub(super) fn write_at(&self, mut address: u64, mut data: &[u8]) -> io::Result<()> {
        while !data.is_empty() {
            let index = self.extents.partition_point(|it| it.start + it.length <= address);
            let Some(&MappedExtent { start, length, offset: Some(offset), .. }) =
                self.extents.get(index)
            else {
                return Err(io::Error::other(format!("no cluster is allocated at {address}")));
            };
            let count = (start + length - address).min(data.len() as u64);
            let (position, (part, rest)) =
                (offset + address - start, data.split_at(count as usize));
            self.file.write_all_at(part, position)?;
            // This starts the writeback, so that the final fsync has little to do.
            let advice = rustix::fs::Advice::DontNeed;
            rustix::fs::fadvise(&self.file, position, NonZeroU64::new(count), advice)?;
            (address, data) = (address + count, rest);
        }
        Ok(())
    }
}

/// Creates a disk of at least `size` that reads the data of `layout` from the raw image `backing`.
pub(super) fn create_overlay(
    path: &Path,
    layout: &DiskLayout,
    size: Option<ByteCount>,
    backing: &str,
) -> StorageResult<()> {
    create(path, layout, size, "preallocation=off")?;
    set_backing(path, backing)
}

/// Makes an inactive disk read its missing clusters from the raw image `backing`.
pub(super) fn set_backing(path: &Path, backing: &str) -> StorageResult<()> {
    rebase(path, &["-F", "raw", "-b", backing])
}

/// Whether the file of a restored disk, which may be in use, holds all its clusters.
///
/// QEMU 10.0 drops the backing file at the end of a block pull, while the tables for the pulled data
/// are only in its memory; see `findings/qemu-stream-unflushed.sh`.
pub(super) fn is_complete(path: &Path) -> io::Result<bool> {
    Ok(!qemu_img::has_backing_file(path)? && map(path)?.iter().all(|extent| extent.present))
}

fn map(path: &Path) -> io::Result<Vec<MappedExtent>> {
    let mut command = Command::new("qemu-img");
    command.args(["map", "--force-share", "-f", "qcow2", "--output", "json"]).arg(path);
    let output = command.output()?;
    serde_json::from_slice(&output.stdout)
        .map_err(|_| io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}

/// Copies the missing data into an overlay that no guest uses, and drops its backing file.
pub(super) fn complete_overlay(
    path: &Path,
    layout: &DiskLayout,
    should_abort: &dyn Fn() -> bool,
) -> StorageResult<()> {
    let reads = layout.data.iter().flat_map(|extent| split(extent.clone(), READ_BYTES));
    qemu_io(path, "--copy-on-read", "read -q", reads, should_abort)?;
    rebase(path, &["-b", ""])
}

fn create(
    path: &Path,
    layout: &DiskLayout,
    size: Option<ByteCount>,
    option: &str,
) -> StorageResult<()> {
    let mut command = Command::new("qemu-img");
    command.args(["create", "-q", "-f", "qcow2", "-o", option]).arg(path);
    qemu_img::run(command.arg(layout.size_bytes.to_string()), &|| false)?;
    files::restrict_access(path);
    mark_zero(path, layout.holes())?;
    let Some(size) = size else { return Ok(()) };
    qemu_img::grow(path, size)?;
    mark_zero(path, split(layout.size_bytes.next_multiple_of(CLUSTER_BYTES)..size.0, EXTENT_BYTES))
}

fn mark_zero(path: &Path, ranges: impl Iterator<Item = Range<u64>>) -> StorageResult<()> {
    qemu_io(path, "--discard=unmap", "write -q -z -u", ranges, &|| false)
}

fn rebase(path: &Path, backing: &[&str]) -> StorageResult<()> {
    let mut command = Command::new("qemu-img");
    command.args(["rebase", "-q", "-u", "-f", "qcow2"]).args(backing);
    qemu_img::run(command.arg(path), &|| false)
}

/// Runs the `qemu-io` command `request` on each of the `ranges`.
fn qemu_io(
    path: &Path,
    option: &str,
    request: &str,
    ranges: impl Iterator<Item = Range<u64>>,
    should_abort: &dyn Fn() -> bool,
) -> StorageResult<()> {
    let mut ranges = ranges.peekable();
    while ranges.peek().is_some() {
        let mut command = Command::new("qemu-io");
        command.args(["-f", "qcow2", "-t", "writeback", option]);
        for Range { start, end } in ranges.by_ref().take(REQUESTS_PER_RUN) {
            command.arg("-c").arg(format!("{request} {start} {}", end - start));
        }
        qemu_img::run(command.args(["-c", "flush"]).arg(path), should_abort)?;
    }
    Ok(())
}

fn split(range: Range<u64>, step_bytes: u64) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    range.step_by(step_bytes as usize).map(move |start| start..end.min(start + step_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_disks_equal_their_source_even_on_top_of_an_image() {
        let dir = tempfile::tempdir().unwrap();
        let [source, base, written, pulled] = ["a", "b", "c", "d"].map(|it| dir.path().join(it));
        // An L2 table interrupts the data at 512 MiB, and the last cluster is incomplete.
        let (boundary, size_bytes) = (512 << 20, (513 << 20) + 512);
        let crossing = boundary - CLUSTER_BYTES..boundary + CLUSTER_BYTES;
        let data = vec![0..CLUSTER_BYTES, crossing.clone(), 513 << 20..size_bytes];
        let layout = DiskLayout { size_bytes, data };
        let writer = ImageWriter::create(&written, &layout, None).unwrap();
        let raw = File::create(&source).unwrap();
        for extent in [crossing, 513 << 20..size_bytes] {
            let bytes: Vec<u8> = extent.clone().map(|at| (at % 251) as u8).collect();
            raw.write_all_at(&bytes, extent.start).unwrap();
            writer.write_at(extent.start, &bytes).unwrap();
        }
        writer.write_at(1 << 20, b"x").expect_err("a hole has no clusters");
        let backing = source.to_str().unwrap();
        create_overlay(&pulled, &layout, Some(ByteCount((514 << 20) + 512)), backing).unwrap();
        rebase(&pulled, &["-b", ""]).unwrap();
        assert!(!is_complete(&pulled).unwrap());
        set_backing(&pulled, backing).unwrap();
        complete_overlay(&pulled, &layout, &|| false).unwrap();

        std::fs::write(&base, vec![0xff; 1 << 20]).unwrap();
        for disk in [written, pulled] {
            assert!(is_complete(&disk).unwrap());
            set_backing(&disk, base.to_str().unwrap()).unwrap();
            qemu_img::run(Command::new("qemu-img").arg("check").arg(&disk), &|| false).unwrap();
            let mut compare = Command::new("qemu-img");
            qemu_img::run(compare.arg("compare").args([&disk, &source]), &|| false).unwrap();
        }
    }
}
