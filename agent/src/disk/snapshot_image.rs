//! Extracts the internal snapshots of a qcow2 disk, also while a guest writes to it.
//!
//! QEMU has no command that copies internal snapshots. It never modifies a cluster that a snapshot
//! references, so those clusters can be copied from the open file, each to the same offset. The
//! result has all snapshots, including their memory, and an empty active layer. Its reference
//! counts must be built with [`super::qemu_img::rebuild_refcounts`] before use.
//!
//! Field offsets are from QEMU's `docs/interop/qcow2.txt`. Numbers are big-endian.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// Byte ranges of the header fields.
const VERSION: Range<usize> = 4..8;
const BACKING_FILE: Range<usize> = 8..20;
const CLUSTER_BITS: Range<usize> = 20..24;
const L1_ENTRIES: Range<usize> = 36..40;
const L1_OFFSET: Range<usize> = 40..48;
const REFCOUNT_OFFSET: Range<usize> = 48..56;
const REFCOUNT_CLUSTERS: Range<usize> = 56..60;
const SNAPSHOT_COUNT: Range<usize> = 60..64;
const SNAPSHOT_OFFSET: Range<usize> = 64..72;
const INCOMPATIBLE_FEATURES: Range<usize> = 72..80;
const AUTOCLEAR_FEATURES: Range<usize> = 88..96;
const HEADER_LEN: Range<usize> = 100..104;
const EXTENDED_L2: u64 = 1 << 4;

/// Fields of a snapshot table entry. An id, a name and extra data follow its fixed part.
const ENTRY_BYTES: u64 = 40;
const ENTRY_L1_OFFSET: Range<usize> = 0..8;
const ENTRY_L1_ENTRIES: Range<usize> = 8..12;
const ENTRY_LENGTHS: [Range<usize>; 3] = [12..14, 14..16, 36..40];

/// Masks of L1 and L2 entries.
const OFFSET: u64 = (1 << 56) - (1 << 9);
const IS_COMPRESSED: u64 = 1 << 62;
const SECTOR_BYTES: u64 = 512;
/// Size of the largest table that QEMU accepts.
const TABLE_BYTES_MAX: u64 = 32 << 20;

/// The parts of a qcow2 file that belong to its snapshots.
#[derive(Debug)]
pub(crate) struct SnapshotImage {
    file: File,
    file_len: u64,
    header: Vec<u8>,
    cluster_bytes: u64,
    /// For each cluster of the file, whether a snapshot references it.
    referenced: Vec<bool>,
}

impl SnapshotImage {
    /// Scans the disk at `path`. Its snapshots must not be created, deleted or reverted while the
    /// result is in use.
    pub(crate) fn scan(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let file_len = file.metadata()?.len();
        let mut header = vec![0; SECTOR_BYTES as usize];
        file.read_exact_at(&mut header, 0)?;
        let bits = number(&header[CLUSTER_BITS]);
        if !header.starts_with(novacron_qcow2::MAGIC) || !(9..=21).contains(&bits) {
            return Err(damaged());
        }
        let header_len = match number(&header[VERSION]) {
            2 => SNAPSHOT_OFFSET.end,
            _ => number(&header[HEADER_LEN]) as usize,
        };
        // Drop the header extensions, which describe the backing file and dirty bitmaps.
        header.get_mut(header_len..).ok_or_else(damaged)?.fill(0);
        header[AUTOCLEAR_FEATURES].fill(0);
        let referenced = vec![false; file_len.div_ceil(1 << bits) as usize];
        let mut image = Self { file, file_len, header, cluster_bytes: 1 << bits, referenced };
        image.scan_snapshots()?;
        Ok(image)
    }

    /// Whether the scanned disk has a backing file. The extracted image names none.
    pub(crate) fn has_backing_file(&self) -> bool {
        self.header[BACKING_FILE].iter().any(|byte| *byte != 0)
    }

    /// Returns the size of the clusters that snapshots reference.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.referenced.iter().filter(|it| **it).count() as u64 * self.cluster_bytes
    }

    /// Calls `write` with each file offset and piece, of at most 2 MiB, of the extracted image. The
    /// gaps between pieces must read as zeros.
    pub(crate) fn extract(
        &self,
        mut write: impl FnMut(u64, Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let cluster = self.cluster_bytes;
        let mut end = cluster;
        for (_, index) in self.referenced.iter().zip(0_u64..).filter(|(it, _)| **it) {
            let at = index * cluster;
            write(at, self.read(at, cluster.min(self.file_len - at))?)?;
            end = at + cluster;
        }
        // Append an empty refcount table and an empty active L1 table.
        let mut header = self.header.clone();
        header[BACKING_FILE].fill(0);
        header[REFCOUNT_OFFSET].copy_from_slice(&end.to_be_bytes());
        header[REFCOUNT_CLUSTERS].copy_from_slice(&1_u32.to_be_bytes());
        header[L1_OFFSET].copy_from_slice(&(end + cluster).to_be_bytes());
        let l1_bytes = (number(&header[L1_ENTRIES]) * 8).next_multiple_of(cluster);
        write(end + cluster + l1_bytes - 1, vec![0])?;
        write(0, header)
    }

    fn scan_snapshots(&mut self) -> io::Result<()> {
        let mut at = number(&self.header[SNAPSHOT_OFFSET]);
        for _ in 0..number(&self.header[SNAPSHOT_COUNT]) {
            let entry = self.read(at, ENTRY_BYTES)?;
            let tail: u64 = ENTRY_LENGTHS.into_iter().map(|field| number(&entry[field])).sum();
            self.mark(at, ENTRY_BYTES + tail);
            at += (ENTRY_BYTES + tail).next_multiple_of(8);
            let l1_bytes = number(&entry[ENTRY_L1_ENTRIES]) * 8;
            for l2 in self.table(number(&entry[ENTRY_L1_OFFSET]), l1_bytes)? {
                if l2 & OFFSET != 0 {
                    self.scan_l2_table(l2 & OFFSET)?;
                }
            }
        }
        Ok(())
    }

    fn scan_l2_table(&mut self, at: u64) -> io::Result<()> {
        let is_extended = number(&self.header[INCOMPATIBLE_FEATURES]) & EXTENDED_L2 != 0;
        let entries = self.table(at, self.cluster_bytes)?;
        for entry in entries.into_iter().step_by(if is_extended { 2 } else { 1 }) {
            if entry & IS_COMPRESSED != 0 {
                let offset_bits = 62 - (self.cluster_bytes.ilog2() - 8);
                let sectors = ((entry & (IS_COMPRESSED - 1)) >> offset_bits) + 1;
                self.mark(entry & ((1 << offset_bits) - SECTOR_BYTES), sectors * SECTOR_BYTES);
            } else if entry & OFFSET != 0 {
                self.mark(entry & OFFSET, self.cluster_bytes);
            }
        }
        Ok(())
    }

    /// Reads an L1 or L2 table and marks its clusters as referenced.
    fn table(&mut self, at: u64, len: u64) -> io::Result<Vec<u64>> {
        let bytes = self.read(at, len)?;
        self.mark(at, len);
        Ok(bytes.as_chunks::<8>().0.iter().map(|entry| u64::from_be_bytes(*entry)).collect())
    }

    fn mark(&mut self, at: u64, len: u64) {
        let end = (at + len).min(self.file_len).div_ceil(self.cluster_bytes);
        for index in at / self.cluster_bytes..end {
            self.referenced[index as usize] = true;
        }
    }

    fn read(&self, at: u64, len: u64) -> io::Result<Vec<u8>> {
        if len > TABLE_BYTES_MAX || at.saturating_add(len) > self.file_len {
            return Err(damaged());
        }
        let mut bytes = vec![0; len as usize];
        self.file.read_exact_at(&mut bytes, at)?;
        Ok(bytes)
    }
}

fn number(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte))
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the disk's qcow2 metadata is damaged")
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::disk::qemu_img::rebuild_refcounts;

    #[test]
    fn snapshots_are_extracted_although_the_disk_changes_after_the_scan() {
        for options in ["compat=1.1", "compat=0.10", "cluster_size=512", "extended_l2=on"] {
            let dir = tempfile::tempdir().unwrap();
            let shell = |script: &str| {
                let output = Command::new("sh").args(["-ec", script]).current_dir(&dir).output();
                let output = output.unwrap();
                assert!(output.status.success(), "{options}: {output:?}");
            };
            shell(&format!(
                "qemu-img create -f qcow2 -o {options} disk 4M
                 qemu-io disk -c 'write -P 1 0 1M' -c 'write -c -P 2 2M 128k'
                 qemu-img snapshot -c one disk; cp disk one
                 qemu-io disk -c 'write -P 3 4k 70k' -c 'write -z 512k 64k'
                 qemu-img snapshot -c two disk; cp disk two"
            ));
            let (disk, copy) = (dir.path().join("disk"), dir.path().join("copy"));
            let image = SnapshotImage::scan(&disk).unwrap();
            shell("qemu-io disk -c 'write -P 4 0 4M'");
            assert_eq!(SnapshotImage::scan(&disk).unwrap().data_bytes(), image.data_bytes());
            let file = File::create(&copy).unwrap();
            image.extract(|at, bytes| file.write_all_at(&bytes, at)).unwrap();
            rebuild_refcounts(&copy).unwrap();
            shell(
                "qemu-io copy -c 'read -P 0 0 4M' -c 'write -P 5 0 4M'
                 for it in one two; do qemu-img snapshot -a $it copy; qemu-img compare $it copy; done
                 qemu-img check copy
                 truncate -s 512k disk",
            );
            assert_eq!(SnapshotImage::scan(&disk).unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }
}
