//! How long the file of a disk has to be.
//!
//! The tables of a disk name all that its file has, so it reaches at least behind the last of that. One table is read at a
//! time, and no more in all than the file has.

use crate::header::{Extent, Header};
use crate::{Error, Unfit};

/// Of the shortest header.
const LEN_MIN: u64 = 72;
/// QEMU opens no disk with a larger table.
const TABLE_BYTES_MAX: u64 = 32 << 20;
/// Of an entry: where in the file that is which it names.
const OFFSET: u64 = (1 << 56) - (1 << 9);
const IS_COMPRESSED: u64 = 1 << 62;
/// A cluster of zeros, whatever is in the file for it.
const IS_ZERO: u64 = 1;
/// What the length of a compressed cluster is counted in; it may end within the last of them.
const SECTOR: u64 = 512;

/// The least length of the file that begins with `header`, and has `file_len` bytes.
pub(crate) fn needed<E>(
    header: &Header,
    file_len: u64,
    read_at: impl FnMut(u64, &mut [u8]) -> Result<(), E>,
) -> Result<u64, Error<E>> {
    let mut disk = Disk { header, read_at, file_len, unread: file_len, needed: LEN_MIN };
    let cluster = disk.cluster();
    for block in disk.table(header.refcounts)? {
        disk.need(block & OFFSET, if block == 0 { 0 } else { cluster });
    }
    let seen_by_table = cluster / if header.has_halves { 16 } else { 8 } * cluster;
    let entries = disk.table(header.l1)?.into_iter().zip(0..);
    let mut tables: Vec<_> =
        entries.map(|(entry, at)| (entry & OFFSET, at * seen_by_table)).collect();
    tables.retain(|(at, _)| *at != 0);
    // As they lie in the file: a reader may have to fetch much for each jump.
    tables.sort_unstable();
    for (at, guest_at) in tables {
        disk.need_all_of(at, guest_at)?;
    }
    Ok(disk.needed)
}

struct Disk<'a, R> {
    header: &'a Header,
    read_at: R,
    file_len: u64,
    /// Bytes of tables that there can still be, as no two of them overlap.
    unread: u64,
    /// The least length of the file, by what was read so far.
    needed: u64,
}

impl<E, R: FnMut(u64, &mut [u8]) -> Result<(), E>> Disk<'_, R> {
    fn cluster(&self) -> u64 {
        1 << self.header.cluster_bits
    }

    fn need(&mut self, at: u64, len: u64) {
        self.needed = self.needed.max(at.saturating_add(len));
    }

    /// Entries of a table, as far as the file has them.
    fn table(&mut self, Extent { at, len }: Extent) -> Result<Vec<u64>, Error<E>> {
        self.need(at, len);
        let there = len.min(self.file_len.saturating_sub(at));
        self.unread = self.unread.checked_sub(there).ok_or(Unfit::Damaged)?;
        if len > TABLE_BYTES_MAX {
            return Err(Unfit::Damaged.into());
        }
        let mut content = vec![0; usize::try_from(there).expect("32 MiB fit")];
        if there > 0 {
            (self.read_at)(at, &mut content).map_err(Error::Read)?;
        }
        let (entries, _) = content.as_chunks();
        Ok(entries.iter().map(|entry| u64::from_be_bytes(*entry)).collect())
    }

    /// Needs the L2 table at `at` and the clusters that it names, which the guest sees from `guest_at` on.
    fn need_all_of(&mut self, at: u64, mut guest_at: u64) -> Result<(), Error<E>> {
        let cluster = self.cluster();
        let entries = self.table(Extent { at, len: cluster })?;
        for entry in entries.chunks(if self.header.has_halves { 2 } else { 1 }) {
            // The last cluster may be in the file only as far as the guest sees it.
            let seen = self.header.virtual_size.saturating_sub(guest_at).min(cluster);
            guest_at += cluster;
            match *entry {
                [entry, ..] if entry & IS_COMPRESSED != 0 => {
                    let len_at = 62 - (self.header.cluster_bits - 8);
                    let sectors = (entry & (IS_COMPRESSED - 1)) >> len_at;
                    let first = (entry & ((1 << len_at) - 1)) / SECTOR;
                    self.need((first + sectors) * SECTOR, 1);
                }
                [entry, parts] if entry & OFFSET != 0 => {
                    // A bit for each of the 32 parts that is there.
                    let parts = u64::from(u32::BITS - (parts as u32).leading_zeros());
                    self.need(entry & OFFSET, seen.min(parts * cluster / 32));
                }
                [entry] if entry & OFFSET != 0 && entry & IS_ZERO == 0 => {
                    self.need(entry & OFFSET, seen);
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

    /// The least length of a file with that content.
    fn needed_of(content: &[u8]) -> Result<u64, Error<()>> {
        needed(&Header::parse(content)?, content.len() as u64, |at, buffer| {
            buffer.copy_from_slice(&content[at as usize..][..buffer.len()]);
            Ok(())
        })
    }

    /// A disk of 700 bytes in clusters of 512: header, refcounts and their table, L1, L2, two clusters.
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
    fn a_disk_needs_all_that_its_tables_name_wherever_it_was_cut() {
        let (disk, end) = (disk(), 6 * 512 + 700 - 512);
        for len in end..=disk.len() {
            assert_eq!(needed_of(&disk[..len]).unwrap(), end as u64, "{len}");
        }
        for len in 80..end {
            assert!(needed_of(&disk[..len]).unwrap() > len as u64, "{len}");
        }
    }

    #[test]
    fn tables_that_make_no_sense_end_soon_and_never_in_a_panic() {
        let whole = disk();
        for at in 0..whole.len() {
            for byte in [1, 0x80, 0xff] {
                let mut damaged = whole.clone();
                damaged[at] = byte;
                let _ = needed_of(&damaged);
            }
        }
        let mut twice = whole;
        twice[36..40].copy_from_slice(&64_u32.to_be_bytes());
        for at in (3 * 512..4 * 512).step_by(8) {
            twice.copy_within(3 * 512..3 * 512 + 8, at);
        }
        assert_eq!(needed_of(&twice), Err(Unfit::Damaged.into()));
    }

    #[test]
    fn whatever_qemu_writes_is_whole_and_no_longer_is_when_cut() {
        if Command::new("qemu-img").arg("--version").output().is_err() {
            eprintln!("qemu-img is not installed: nothing to prove");
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let (raw, disk) = (dir.path().join("raw"), dir.path().join("disk"));
        // Of an odd size, with a hole, and half of it can be compressed.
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
            assert!(needed_of(&whole).unwrap() <= whole.len() as u64, "{options}");
            for percent in [10, 60, 80] {
                let cut = &whole[..whole.len() / 100 * percent];
                assert!(needed_of(cut).unwrap() > cut.len() as u64, "{options} {percent}");
            }
        }
    }
}
