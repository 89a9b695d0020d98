//! Computes the minimum length of a qcow2 file, to detect truncation.
//!
//! The file must contain every cluster that its refcount, L1 and L2 tables reference. Tables are
//! read one at a time, and their total size is bounded by the file size.

use crate::header::{Extent, Header};
use crate::{InspectError, InvalidDisk};

/// Length of the shortest qcow2 header (version 2).
const LEN_MIN: u64 = 72;
/// Maximum size in bytes of a qcow2 metadata table that QEMU accepts.
const TABLE_BYTES_MAX: u64 = 32 << 20;
/// Bit mask that extracts the file offset from a qcow2 table entry.
const OFFSET: u64 = (1 << 56) - (1 << 9);
const IS_COMPRESSED: u64 = 1 << 62;
/// L2 entry flag: the cluster reads as zeros, regardless of the file content.
const IS_ZERO: u64 = 1;
/// Size in bytes of the sectors in which qcow2 counts a compressed cluster's length. The compressed
/// data may end partway through its last sector.
const SECTOR: u64 = 512;

/// Returns the minimum length that a qcow2 file must have to contain all data that its metadata
/// tables point to. `file_len` is the file's actual length.
pub(crate) fn required_len<E>(
    header: &Header,
    file_len: u64,
    read_at: impl FnMut(u64, &mut [u8]) -> Result<(), E>,
) -> Result<u64, InspectError<E>> {
    let mut disk =
        TableScanner { header, read_at, file_len, unread: file_len, required_len: LEN_MIN };
    let cluster = disk.cluster();
    for block in disk.table(header.refcounts)? {
        disk.require(block & OFFSET, if block == 0 { 0 } else { cluster });
    }
    let bytes_per_l2_table = cluster / if header.extended_l2 { 16 } else { 8 } * cluster;
    let entries = disk.table(header.l1)?.into_iter().zip(0..);
    let mut tables: Vec<_> =
        entries.map(|(entry, at)| (entry & OFFSET, at * bytes_per_l2_table)).collect();
    tables.retain(|(at, _)| *at != 0);
    // Read the L2 tables in file order, because seeks can be expensive for the `read_at` callback.
    tables.sort_unstable();
    for (at, guest_at) in tables {
        disk.scan_l2_table(at, guest_at)?;
    }
    Ok(disk.required_len)
}

struct TableScanner<'a, R> {
    header: &'a Header,
    read_at: R,
    file_len: u64,
    /// Remaining budget, in bytes, for reading qcow2 tables. Valid tables do not overlap, so their
    /// total size cannot exceed the file size. A disk that exceeds the budget is damaged.
    unread: u64,
    /// Minimum length that the qcow2 file must have: the end of the furthest table or data block
    /// found so far.
    required_len: u64,
}

impl<E, R: FnMut(u64, &mut [u8]) -> Result<(), E>> TableScanner<'_, R> {
    fn cluster(&self) -> u64 {
        1 << self.header.cluster_bits
    }

    fn require(&mut self, at: u64, len: u64) {
        self.required_len = self.required_len.max(at.saturating_add(len));
    }

    /// Reads the entries of a qcow2 table, omitting any that lie beyond the end of the file.
    fn table(&mut self, Extent { at, len }: Extent) -> Result<Vec<u64>, InspectError<E>> {
        self.require(at, len);
        let available = len.min(self.file_len.saturating_sub(at));
        self.unread = self.unread.checked_sub(available).ok_or(InvalidDisk::Damaged)?;
        if len > TABLE_BYTES_MAX {
            return Err(InvalidDisk::Damaged.into());
        }
        let mut content = vec![0; usize::try_from(available).expect("32 MiB fit")];
        if available > 0 {
            (self.read_at)(at, &mut content).map_err(InspectError::Read)?;
        }
        let (entries, _) = content.as_chunks();
        Ok(entries.iter().map(|entry| u64::from_be_bytes(*entry)).collect())
    }

    /// Records how long the qcow2 file must be to contain the L2 table at file offset `at` and its
    /// data clusters, in order to detect truncation. `guest_at` is the guest disk offset that the
    /// table's first entry maps.
    fn scan_l2_table(&mut self, at: u64, mut guest_at: u64) -> Result<(), InspectError<E>> {
        let cluster = self.cluster();
        let entries = self.table(Extent { at, len: cluster })?;
        for entry in entries.chunks(if self.header.extended_l2 { 2 } else { 1 }) {
            // The file may omit the part of the last qcow2 cluster that lies beyond the disk's
            // virtual size.
            let visible = self.header.virtual_size.saturating_sub(guest_at).min(cluster);
            guest_at += cluster;
            match *entry {
                [entry, ..] if entry & IS_COMPRESSED != 0 => {
                    let len_at = 62 - (self.header.cluster_bits - 8);
                    let sectors = (entry & (IS_COMPRESSED - 1)) >> len_at;
                    let first = (entry & ((1 << len_at) - 1)) / SECTOR;
                    self.require((first + sectors) * SECTOR, 1);
                }
                [entry, parts] if entry & OFFSET != 0 => {
                    // The low 32 bits of an extended L2 entry's bitmap mark the allocated
                    // subclusters.
                    let parts = u64::from(u32::BITS - (parts as u32).leading_zeros());
                    self.require(entry & OFFSET, visible.min(parts * cluster / 32));
                }
                [entry] if entry & OFFSET != 0 && entry & IS_ZERO == 0 => {
                    self.require(entry & OFFSET, visible);
                }
                _ => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::process::Command;

    /// Returns the minimum length of the qcow2 file in `content`.
    fn required_len_of(content: &[u8]) -> Result<u64, InspectError<()>> {
        required_len(&Header::parse(content)?, content.len() as u64, |at, buffer| {
            buffer.copy_from_slice(&content[at as usize..][..buffer.len()]);
            Ok(())
        })
    }

    /// Builds a qcow2 file with a 700-byte virtual size and seven 512-byte clusters: header,
    /// refcount table, refcount block, L1 table, L2 table and two data clusters.
    fn disk() -> Vec<u8> {
        let mut disk = vec![0; 7 * 512];
        disk[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03");
        for (at, value) in [(20, 9_u32), (36, 1), (56, 1)] {
            disk[at..at + 4].copy_from_slice(&value.to_be_bytes());
        }
        let clusters = [(24, 700), (40, 3 * 512), (48, 512)];
        let tables =
            [(512, 2 * 512), (3 * 512, 4 * 512), (4 * 512, 5 * 512), (4 * 512 + 8, 6 * 512)];
        for (at, value) in clusters.into_iter().chain(tables) {
            disk[at..at + 8].copy_from_slice(&u64::to_be_bytes(value));
        }
        disk
    }

    #[test]
    fn truncation_is_detected_at_every_offset() {
        let (disk, end) = (disk(), 6 * 512 + 700 - 512);
        for len in end..=disk.len() {
            assert_eq!(required_len_of(&disk[..len]).unwrap(), end as u64, "{len}");
        }
        for len in 80..end {
            assert!(required_len_of(&disk[..len]).unwrap() > len as u64, "{len}");
        }
    }

    #[test]
    fn corrupt_tables_neither_hang_nor_panic() {
        let whole = disk();
        for at in 0..whole.len() {
            for byte in [1, 0x80, 0xff] {
                let mut damaged = whole.clone();
                damaged[at] = byte;
                let _ = required_len_of(&damaged);
            }
        }
        let mut twice = whole;
        twice[36..40].copy_from_slice(&64_u32.to_be_bytes());
        for at in (3 * 512..4 * 512).step_by(8) {
            twice.copy_within(3 * 512..3 * 512 + 8, at);
        }
        assert_eq!(required_len_of(&twice), Err(InvalidDisk::Damaged.into()));
    }

    #[test]
    fn qemu_images_pass_unless_truncated() {
        let dir = tempfile::tempdir().unwrap();
        let (raw, disk) = (dir.path().join("raw"), dir.path().join("disk"));
        // Build a raw disk from zeros, pseudo-random bytes and a compressible run of one byte. Its
        // size is not a multiple of the sector size.
        let noise = (0..1_000_001_u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 23) as u8);
        let mut content = vec![0; 3 << 20];
        content.extend(noise);
        content.resize(content.len() + 1_000_000, 7);
        fs::write(&raw, content).unwrap();
        for options in [
            "compat=1.1",
            "compat=0.10",
            "cluster_size=512",
            "cluster_size=2M",
            "preallocation=metadata",
            "extended_l2=on",
            "extended_l2=on,preallocation=metadata",
            "compression_type=zlib",
            "compression_type=zlib,cluster_size=2M",
        ] {
            let mut command = Command::new("qemu-img");
            command.args(["convert", "-f", "raw", "-O", "qcow2", "-o", options]);
            command.args(options.contains("compression").then_some("-c"));
            assert!(command.args([&raw, &disk]).status().unwrap().success(), "{options}");
            let whole = fs::read(&disk).unwrap();
            assert!(required_len_of(&whole).unwrap() <= whole.len() as u64, "{options}");
            for percent in [10, 60, 80] {
                let cut = &whole[..whole.len() / 100 * percent];
                assert!(required_len_of(cut).unwrap() > cut.len() as u64, "{options} {percent}");
            }
        }
    }
}
