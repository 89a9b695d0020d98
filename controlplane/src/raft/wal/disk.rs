//! The file system interface of the WAL, so that tests can substitute a simulated disk.
//!
//! It models one flat directory. File contents become durable with [`DiskFile::sync`], directory
//! entries with [`Disk::sync_dir`].

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, OFlags, flock};

/// How long to wait for another process to release the directory lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const LOCK_RETRY: Duration = Duration::from_millis(5);
/// Buffer alignment for `O_DIRECT` writes: one page, which every disk accepts.
const ALIGNMENT: usize = 4096;

/// Large files are fsynced in chunks of this size, so that a concurrent WAL fsync on the same disk
/// waits for one chunk at most.
const SYNC_CHUNK_BYTES: usize = 512 << 10;

/// A flat directory of files. Every method returns the I/O error of the underlying file system.
pub trait Disk: Send + Sync + fmt::Debug {
    /// Creates an empty file, replacing any file of that name.
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;
    /// Opens an existing file for in-place writes.
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;
    fn read(&self, name: &str) -> io::Result<Vec<u8>>;
    fn names(&self) -> io::Result<Vec<String>>;
    /// Renames a file, replacing `to` if it exists.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Fsyncs the directory, making created, renamed and removed entries durable.
    fn sync_dir(&self) -> io::Result<()>;
}

/// A file open for writing.
pub trait DiskFile: Send + fmt::Debug {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Makes the written data and the file length durable (`fdatasync`).
    fn sync(&mut self) -> io::Result<()>;
}

/// Atomically and durably replaces the file `name` with the concatenation of `parts`.
pub(crate) fn replace(disk: &dyn Disk, name: &str, parts: &[&[u8]]) -> io::Result<()> {
    let temp_name = format!("{name}.new");
    let mut file = disk.create(&temp_name)?;
    let (mut at, mut unsynced) = (0, 0);
    for piece in parts.iter().flat_map(|part| part.chunks(SYNC_CHUNK_BYTES)) {
        if unsynced >= SYNC_CHUNK_BYTES {
            file.sync()?;
            unsynced = 0;
        }
        file.write_at(at, piece)?;
        at += piece.len() as u64;
        unsynced += piece.len();
    }
    file.sync()?;
    disk.rename(&temp_name, name)?;
    disk.sync_dir()
}

/// A directory on the real file system, locked against other processes.
#[derive(Debug)]
pub(crate) struct LockedDirectory {
    path: PathBuf,
    /// Holds the exclusive `flock` until dropped.
    _lock: File,
}

impl LockedDirectory {
    /// Creates the directory if needed and locks it, waiting up to [`LOCK_TIMEOUT`].
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(path.join("lock"))?;
        let deadline = Instant::now() + LOCK_TIMEOUT;
        while let Err(error) = flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            if Instant::now() >= deadline {
                return Err(io::Error::other(format!("locked by another process: {error}")));
            }
            std::thread::sleep(LOCK_RETRY);
        }
        // Fsync the parent, because the directory may just have been created.
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        File::open(parent.unwrap_or(Path::new(".")))?.sync_all()?;
        Ok(Self { path: path.to_owned(), _lock: lock })
    }

    fn file(&self, name: &str, options: &mut OpenOptions) -> io::Result<Box<dyn DiskFile>> {
        let path = self.path.join(name);
        let file = options.write(true).mode(0o600).open(&path)?;
        Ok(Box::new(RealFile { file, direct: DirectIo::Untried, path }))
    }
}

impl Disk for LockedDirectory {
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        match fs::remove_file(self.path.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        self.file(name, OpenOptions::new().create_new(true))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        self.file(name, &mut OpenOptions::new())
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        File::open(self.path.join(name))?.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        let name = |item: io::Result<fs::DirEntry>| {
            item.map(|item| item.file_name().to_string_lossy().into_owned())
        };
        fs::read_dir(&self.path)?.map(name).collect()
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        File::open(&self.path)?.sync_all()
    }
}

/// A file written with `O_DIRECT` where supported. A small write then costs one sector instead of a
/// page, and the following fsync only flushes the disk's cache.
#[derive(Debug)]
struct RealFile {
    file: File,
    direct: DirectIo,
    path: PathBuf,
}

#[derive(Debug)]
enum DirectIo {
    Untried,
    /// A second descriptor opened with `O_DIRECT`, and its write buffer.
    Supported(File, AlignedBuffer),
    Unsupported,
}

impl RealFile {
    /// Reopens the file with `O_DIRECT` and attempts the write.
    fn try_direct(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let flags = OFlags::DIRECT.bits().cast_signed();
        let file = OpenOptions::new().write(true).custom_flags(flags).open(&self.path)?;
        let mut aligned = AlignedBuffer::default();
        file.write_all_at(aligned.copy(bytes), offset)?;
        self.direct = DirectIo::Supported(file, aligned);
        Ok(())
    }

    fn is_sector_aligned(offset: u64, bytes: &[u8]) -> bool {
        let sector = super::SECTOR_BYTES;
        offset.is_multiple_of(sector as u64) && bytes.len().is_multiple_of(sector)
    }
}

impl DiskFile for RealFile {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if !Self::is_sector_aligned(offset, bytes) {
            return self.file.write_all_at(bytes, offset);
        }
        match &mut self.direct {
            DirectIo::Supported(file, aligned) => file.write_all_at(aligned.copy(bytes), offset),
            DirectIo::Unsupported => self.file.write_all_at(bytes, offset),
            DirectIo::Untried => {
                // Flush earlier buffered writes, so that they cannot land after the direct write.
                self.file.sync_data()?;
                match self.try_direct(offset, bytes) {
                    // `EINVAL`: the file system lacks `O_DIRECT`, or the disk has larger sectors.
                    Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                        self.direct = DirectIo::Unsupported;
                        self.file.write_all_at(bytes, offset)
                    }
                    tried => tried,
                }
            }
        }
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()
    }
}

/// A page-aligned buffer for `O_DIRECT` writes.
#[derive(Debug, Default)]
struct AlignedBuffer {
    buffer: Vec<u8>,
}

impl AlignedBuffer {
    fn copy(&mut self, bytes: &[u8]) -> &[u8] {
        let needed = bytes.len() + ALIGNMENT;
        if self.buffer.len() < needed {
            self.buffer = vec![0; needed];
        }
        let start = self.buffer.as_ptr().align_offset(ALIGNMENT);
        let aligned = &mut self.buffer[start..start + bytes.len()];
        aligned.copy_from_slice(bytes);
        aligned
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replace_writes_large_unaligned_file_completely() {
        let dir = tempfile::tempdir().unwrap();
        let disk = LockedDirectory::open(dir.path()).unwrap();
        let bytes: Vec<u8> = (0..3 * SYNC_CHUNK_BYTES + 5).map(|at| (at / 512) as u8).collect();
        replace(&disk, "long", &[&bytes, b"end"]).unwrap();
        assert_eq!(disk.read("long").unwrap(), [&bytes[..], b"end"].concat());
    }
}
