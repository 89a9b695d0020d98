//! The disks that a backup reads.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// A disk's contents at one instant. Offsets and ranges are guest addresses in bytes.
///
/// Returned extents may be unaligned, overlap, and reach outside the requested range.
pub trait DiskSource: Sync {
    /// Virtual size in bytes.
    fn size(&self) -> u64;

    /// Fills `buffer`. Several threads call this at once, also for ranges that did not change.
    ///
    /// # Errors
    /// If the range cannot be read completely.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Returns the extents of `range` that may hold bytes other than zero.
    ///
    /// # Errors
    /// If the allocation map cannot be read.
    fn allocated(&self, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
        Ok(vec![range])
    }

    /// Returns the extents of `range` that may differ from the parent backup, or `None` if unknown.
    ///
    /// # Errors
    /// If the dirty bitmap cannot be read.
    fn changed(&self, _range: Range<u64>) -> io::Result<Option<Vec<Range<u64>>>> {
        Ok(None)
    }
}

impl DiskSource for &[u8] {
    fn size(&self) -> u64 {
        self.len() as u64
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        io::Read::read_exact(&mut self.get(offset as usize..).unwrap_or_default(), buffer)
    }
}

impl DiskSource for Vec<u8> {
    fn size(&self) -> u64 {
        self.len() as u64
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.as_slice().read_at(offset, buffer)
    }
}

/// A raw file or block device that does not change during the backup.
#[derive(Debug)]
pub struct FileSource {
    file: File,
    size: u64,
}

impl FileSource {
    /// Wraps a file that is open for reading.
    ///
    /// # Errors
    /// If the file is not seekable.
    pub fn new(mut file: File) -> io::Result<Self> {
        Ok(Self { size: file.seek(SeekFrom::End(0))?, file })
    }
}

impl DiskSource for FileSource {
    fn size(&self) -> u64 {
        self.size
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }
}
