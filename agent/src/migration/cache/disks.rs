//! Reads a VM's local disk files into the migration cache after the VM has migrated away. Disk data
//! therefore does not have to be recorded during the transfer.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use novacron_hde::delta::PAGE_BYTES;
use rustix::fs::{SeekFrom, seek};

const PART_BYTES: usize = 256 * PAGE_BYTES;

/// Reads pages from open disk files, which stay readable after the VM's directory is deleted.
#[derive(Debug)]
pub(super) struct DiskPages {
    /// Disk files that remain to be read, in reverse order: the last element is the current file.
    files: Vec<File>,
    offset: u64,
    bytes_left: u64,
    part: Vec<u8>,
}

impl DiskPages {
    /// Opens the disk files at `paths`, to read at most `bytes_max` bytes in total. Skips files
    /// that cannot be opened, because the VM may have been migrated to escape failing storage.
    pub(super) fn open(paths: &[PathBuf], bytes_max: u64) -> Self {
        let files = paths.iter().rev().filter_map(|path| File::open(path).ok()).collect();
        Self { files, offset: 0, bytes_left: bytes_max, part: Vec::new() }
    }

    /// Reads the next pages from the VM's disk files, skipping all-zero pages. Returns `None` when
    /// done. The qcow2 format needs no parsing, because its guest data is page-aligned.
    pub(super) fn next_pages(&mut self) -> Option<Vec<&[u8]>> {
        self.part.resize(PART_BYTES, 0);
        loop {
            let file = self.files.last().filter(|_| self.bytes_left > 0)?;
            if let Ok(data) = seek(file, SeekFrom::Data(self.offset))
                && let offset = data - data % PAGE_BYTES as u64
                && let Ok(read @ PAGE_BYTES..) = file.read_at(&mut self.part, offset)
            {
                let len = read - read % PAGE_BYTES;
                self.offset = offset + len as u64;
                self.bytes_left = self.bytes_left.saturating_sub(len as u64);
                let (pages, _) = self.part[..len].as_chunks();
                let used = pages.iter().filter(|page| **page != [0; PAGE_BYTES]);
                return Some(used.map(<[u8; PAGE_BYTES]>::as_slice).collect());
            }
            self.files.pop();
            self.offset = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_read_past_holes_and_after_their_files_were_removed() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["root", "missing", "data"].map(|name| dir.path().join(name));
        let root = File::create(&paths[0]).unwrap();
        root.write_all_at(&[[1; PAGE_BYTES], [0; PAGE_BYTES]].concat(), 0).unwrap();
        root.write_all_at(&[2; PAGE_BYTES], 1 << 40).unwrap();
        std::fs::write(&paths[2], [3; PAGE_BYTES + 9]).unwrap();
        let mut disks = DiskPages::open(&paths, u64::MAX);
        drop(dir);
        let mut found = Vec::new();
        while let Some(pages) = disks.next_pages() {
            found.extend(pages.iter().map(|page| (page[0], page[PAGE_BYTES - 1])));
        }
        assert_eq!(found, [(1, 1), (2, 2), (3, 3)]);
    }
}
