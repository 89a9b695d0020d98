//! A read-only byte range of a disk or a logical volume.

use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::rc::Rc;

/// Fills a buffer from a byte offset.
type ReadAt = dyn Fn(u64, &mut [u8]) -> io::Result<()>;

#[derive(Clone)]
pub(crate) struct Region {
    source: Rc<ReadAt>,
    start: u64,
    pub(crate) size_bytes: u64,
    position: u64,
}

impl Region {
    pub(crate) fn new(
        size_bytes: u64,
        source: impl Fn(u64, &mut [u8]) -> io::Result<()> + 'static,
    ) -> Self {
        Self { source: Rc::new(source), start: 0, size_bytes, position: 0 }
    }

    /// Returns a part of the region, cut off at the region's end.
    pub(crate) fn slice(&self, offset: u64, size_bytes: u64) -> Self {
        let offset = offset.min(self.size_bytes);
        let size_bytes = size_bytes.min(self.size_bytes - offset);
        Self { start: self.start + offset, size_bytes, position: 0, ..self.clone() }
    }

    pub(crate) fn fill(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        if offset.saturating_add(buffer.len() as u64) > self.size_bytes {
            return Err(io::Error::other("data lies beyond the end of the volume"));
        }
        (self.source)(self.start + offset, buffer)
    }

    pub(crate) fn has_magic(&self, offset: u64, magic: &[u8]) -> bool {
        let mut found = vec![0; magic.len()];
        self.fill(offset, &mut found).is_ok() && found == magic
    }
}

impl Read for Region {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.size_bytes.saturating_sub(self.position).min(buffer.len() as u64);
        self.fill(self.position, &mut buffer[..len as usize])?;
        self.position += len;
        Ok(len as usize)
    }
}

impl Seek for Region {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(delta) => self.size_bytes.checked_add_signed(delta),
            SeekFrom::Current(delta) => self.position.checked_add_signed(delta),
        };
        self.position = position.ok_or(ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

/// `fatfs` needs this trait even for reading.
impl Write for Region {
    fn write(&mut self, _: &[u8]) -> io::Result<usize> {
        Err(ErrorKind::ReadOnlyFilesystem.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
