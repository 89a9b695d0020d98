//! Writes pages with `O_DIRECT`. The page cache would cost CPU time during the migration and evict
//! useful data.

use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use novacron_hde::delta::PAGE_BYTES;
use rustix::fs::OFlags;

const BUFFER_BYTES: usize = 256 * PAGE_BYTES;

/// An append-only file that is written in whole pages.
#[derive(Debug)]
pub(super) struct PageFile {
    file: File,
    /// Holds pages until they are written. Only [`BUFFER_BYTES`] bytes from index `start` are used,
    /// because `O_DIRECT` needs page-aligned memory.
    buffer: Box<[u8]>,
    start: usize,
    filled: usize,
}

impl PageFile {
    pub(super) fn create(path: &Path, mode: u32) -> io::Result<Self> {
        let create = |flags: OFlags| {
            let flags = flags.bits().cast_signed();
            File::options()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(mode)
                .custom_flags(flags)
                .open(path)
        };
        let file = match create(OFlags::DIRECT) {
            // Some file systems do not support `O_DIRECT`.
            Err(error) if error.kind() == ErrorKind::InvalidInput => create(OFlags::empty()),
            created => created,
        };
        let buffer = vec![0; BUFFER_BYTES + PAGE_BYTES].into_boxed_slice();
        let start = buffer.as_ptr().align_offset(PAGE_BYTES);
        Ok(Self { file: file?, buffer, start, filled: 0 })
    }

    /// Buffers one page, and flushes when the buffer is full.
    pub(super) fn push(&mut self, page: &[u8]) -> io::Result<()> {
        let at = self.start + self.filled;
        self.buffer[at..at + PAGE_BYTES].copy_from_slice(page);
        self.filled += PAGE_BYTES;
        if self.filled == BUFFER_BYTES { self.flush() } else { Ok(()) }
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        let filled = std::mem::take(&mut self.filled);
        self.file.write_all(&self.buffer[self.start..self.start + filled])
    }

    pub(super) fn file(&self) -> &File {
        &self.file
    }
}
