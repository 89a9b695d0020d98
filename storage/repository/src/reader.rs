//! Random access to a disk in a backup.

use std::collections::VecDeque;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::sync::Arc;
use std::{fmt, mem};

use parking_lot::Mutex;

use crate::error::Result;
use crate::format::key::BlobId;
use crate::format::manifest::{DiskIndex, Manifest, SegmentIndex};
use crate::format::pack::BlobRef;
use crate::parallel;
use crate::repository::Repository;
use crate::source::DiskSource;

const CACHE_ENTRIES: usize = 32;

/// Reads a disk of a backup on demand, and caches the last 32 chunks and segment indexes.
///
/// Threads can share it through [`DiskSource`]. A read that spans chunks fetches them in parallel.
/// An [`io::Error`] of kind `Other` wraps a [`RepositoryError`](crate::RepositoryError).
pub struct DiskReader {
    repository: Repository,
    disk: DiskIndex,
    segments: LoadingCache<usize, SegmentIndex>,
    chunks: LoadingCache<BlobId, Vec<u8>>,
    position: u64,
}

impl Repository {
    /// Opens a disk for random access, without any request to the store.
    ///
    /// # Errors
    /// If the backup has no such disk.
    pub fn disk_reader(&self, manifest: &Manifest, disk: &str) -> Result<DiskReader> {
        Ok(DiskReader {
            repository: self.clone(),
            disk: manifest.disk(disk)?.clone(),
            segments: LoadingCache(Mutex::default()),
            chunks: LoadingCache(Mutex::default()),
            position: 0,
        })
    }
}

impl DiskReader {
    /// The id of the chunk that contains `offset`, or `None` if it is all zeros.
    pub(crate) fn chunk_id(&self, offset: u64) -> Result<Option<BlobId>> {
        Ok(self.chunk(offset)?.map(|blob| blob.id))
    }

    /// Merges the parts of `range` in whose chunks `select(offset)` is true.
    pub(crate) fn extents(
        &self,
        range: Range<u64>,
        select: impl Fn(u64) -> Result<bool>,
    ) -> Result<Vec<Range<u64>>> {
        let mut extents: Vec<Range<u64>> = Vec::new();
        for part in self.repository.layout.chunks(range.start..range.end.min(self.size())) {
            if select(part.start)? {
                match extents.last_mut() {
                    Some(last) if last.end == part.start => last.end = part.end,
                    _ => extents.push(part),
                }
            }
        }
        Ok(extents)
    }

    fn chunk(&self, offset: u64) -> Result<Option<BlobRef>> {
        let segment_bytes = self.repository.layout.segment_bytes();
        let number = (offset / segment_bytes) as usize;
        let index =
            self.segments.get(number, || self.repository.read_segment(&self.disk, number))?;
        let position = offset % segment_bytes / self.repository.chunk_bytes();
        Ok(index.get(position as usize).copied().flatten())
    }

    fn read_within_chunk(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        let Some(blob) = self.chunk(offset)? else {
            buffer.fill(0);
            return Ok(());
        };
        let data = self.chunks.get(blob.id, || self.repository.read_blob(&blob))?;
        let start = (offset % self.repository.chunk_bytes()) as usize;
        let part = data.get(start..start + buffer.len());
        buffer.copy_from_slice(part.ok_or_else(|| blob.damaged("has the wrong length"))?);
        Ok(())
    }
}

impl DiskSource for DiskReader {
    fn size(&self) -> u64 {
        self.disk.size_bytes
    }

    fn read_at(&self, offset: u64, mut buffer: &mut [u8]) -> io::Result<()> {
        let end = offset.saturating_add(buffer.len() as u64);
        if end > self.size() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut parts = Vec::new();
        for Range { start, end } in self.repository.layout.chunks(offset..end) {
            let (part, rest) = mem::take(&mut buffer).split_at_mut((end - start) as usize);
            parts.push((start, part));
            buffer = rest;
        }
        parallel::for_each(parts, |(): &mut (), (start, part)| self.read_within_chunk(start, part))
            .map_err(io::Error::other)
    }

    fn allocated(&self, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
        self.extents(range, |offset| Ok(self.chunk(offset)?.is_some())).map_err(io::Error::other)
    }
}

impl Read for DiskReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let start = self.position.min(self.size());
        let length = (self.size() - start).min(buffer.len() as u64);
        self.read_at(start, &mut buffer[..length as usize])?;
        self.position += length;
        Ok(length as usize)
    }
}

impl Seek for DiskReader {
    fn seek(&mut self, target: SeekFrom) -> io::Result<u64> {
        let position = match target {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(delta) => self.size().checked_add_signed(delta),
            SeekFrom::Current(delta) => self.position.checked_add_signed(delta),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

impl fmt::Debug for DiskReader {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("DiskReader").field("disk", &self.disk.name).finish_non_exhaustive()
    }
}

/// An LRU cache in which concurrent requests for a key wait for one load. Errors are not cached.
struct LoadingCache<K, V>(Mutex<VecDeque<(K, CacheSlot<V>)>>);

type CacheSlot<V> = Arc<Mutex<Option<Arc<V>>>>;

impl<K: PartialEq, V> LoadingCache<K, V> {
    fn get(&self, key: K, load: impl FnOnce() -> Result<V>) -> Result<Arc<V>> {
        let mut entries = self.0.lock();
        let found = entries.iter().position(|(cached, _)| *cached == key);
        let slot = found.and_then(|index| entries.remove(index)).map(|it| it.1).unwrap_or_default();
        entries.push_front((key, Arc::clone(&slot)));
        entries.truncate(CACHE_ENTRIES);
        drop(entries);
        let mut value = slot.lock();
        match &*value {
            Some(value) => Ok(Arc::clone(value)),
            None => Ok(Arc::clone(value.insert(Arc::new(load()?)))),
        }
    }
}
