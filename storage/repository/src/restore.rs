//! Restoring whole disks with few, large read requests.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::error::{RepositoryError, Result};
use crate::format::codec::BlobDecoder;
use crate::format::manifest::{DiskIndex, Manifest};
use crate::format::pack::BlobRef;
use crate::parallel;
use crate::progress::Progress;
use crate::repository::Repository;

/// One request reads the adjacent blobs that start within such a window of a pack.
const REQUEST_BYTES: u32 = 2 << 20;
/// A restored file is flushed at this interval, so that writeback overlaps with decompression.
const FLUSH_BYTES: u64 = 128 << 20;

/// Receives a chunk's guest address and contents.
type ChunkSink<'a> = dyn Fn(u64, &[u8]) -> io::Result<()> + Sync + 'a;

impl Repository {
    /// Calls `sink(offset, data)` for each chunk of a disk, from several threads and in any order.
    ///
    /// Chunks of zeros are skipped, so the destination must start out zeroed.
    ///
    /// # Errors
    /// [`RepositoryError::DiskNotFound`], [`RepositoryError::Damaged`],
    /// [`RepositoryError::MissingPack`], [`RepositoryError::Sink`] or
    /// [`RepositoryError::Cancelled`]. Damaged data never reaches `sink`.
    pub fn restore(
        &self,
        manifest: &Manifest,
        disk: &str,
        sink: &ChunkSink<'_>,
        progress: &Progress,
    ) -> Result<()> {
        self.restore_index(manifest.disk(disk)?, sink, progress)
    }

    /// Replaces the contents of a regular file with a sparse raw image of a disk, and fsyncs it.
    ///
    /// # Errors
    /// As [`Self::restore`].
    pub fn restore_to_file(
        &self,
        manifest: &Manifest,
        disk: &str,
        file: &File,
        progress: &Progress,
    ) -> Result<()> {
        let disk = manifest.disk(disk)?;
        file.set_len(0).map_err(RepositoryError::Sink)?;
        file.set_len(disk.size_bytes).map_err(RepositoryError::Sink)?;
        let written = AtomicU64::new(0);
        let sink = |offset, data: &[u8]| {
            file.write_all_at(data, offset)?;
            let length = data.len() as u64;
            if written.fetch_add(length, Ordering::Relaxed) % FLUSH_BYTES + length >= FLUSH_BYTES {
                file.sync_data()?;
            }
            Ok(())
        };
        self.restore_index(disk, &sink, progress)?;
        file.sync_all().map_err(RepositoryError::Sink)
    }

    /// Reads an attachment, which has at most 64 MiB.
    ///
    /// # Errors
    /// [`RepositoryError::DiskNotFound`], [`RepositoryError::Damaged`] or
    /// [`RepositoryError::MissingPack`].
    pub fn attachment(&self, manifest: &Manifest, name: &str) -> Result<Vec<u8>> {
        let index = DiskIndex::find(&manifest.attachments, name)?;
        let bytes = Mutex::new(vec![0; index.size_bytes as usize]);
        let sink = |offset, data: &[u8]| {
            bytes.lock()[offset as usize..][..data.len()].copy_from_slice(data);
            Ok(())
        };
        self.restore_index(index, &sink, &Progress::default())?;
        Ok(bytes.into_inner())
    }

    fn restore_index(
        &self,
        disk: &DiskIndex,
        sink: &ChunkSink<'_>,
        progress: &Progress,
    ) -> Result<()> {
        progress.add_total(disk.size_bytes);
        for number in 0..disk.segments.len() {
            let ranges = self.layout.chunks(self.layout.segment(disk.size_bytes, number));
            let mut chunks = Vec::new();
            for (blob, range) in self.read_segment(disk, number)?.into_iter().zip(ranges) {
                match blob {
                    Some(blob) => chunks.push((blob, range)),
                    None => progress.add_done(range.end - range.start),
                }
            }
            chunks.sort_by_key(|(blob, _)| blob.location);
            let mut requests: Vec<_> =
                chunks.chunk_by(|left, right| share_request(&left.0, &right.0)).collect();
            // Writing roughly in address order keeps the destination unfragmented.
            requests.sort_by_key(|chunks| chunks[0].1.start);
            parallel::for_each(requests, |decoder, chunks| {
                self.restore_adjacent(decoder, chunks, sink, progress)
                    .inspect_err(|error| self.record_damage(chunks[0].0.location.pack, error))
            })?;
        }
        Ok(())
    }

    fn restore_adjacent(
        &self,
        decoder: &mut BlobDecoder,
        chunks: &[(BlobRef, Range<u64>)],
        sink: &ChunkSink<'_>,
        progress: &Progress,
    ) -> Result<()> {
        let (first, last) = (chunks[0].0.location, chunks[chunks.len() - 1].0.location);
        let length = last.offset + last.length - first.offset;
        let mut bytes = self.read_pack(first.pack, first.offset.into(), length as usize)?;
        progress.add_read(length.into());
        for copies in chunks.chunk_by(|left, right| left.0 == right.0) {
            let data = decoder.open(&self.cipher, &copies[0].0, first.offset, &mut bytes)?;
            for (blob, range) in copies {
                progress.check()?;
                if data.len() as u64 != range.end - range.start {
                    return Err(blob.damaged("has the wrong length"));
                }
                sink(range.start, data).map_err(RepositoryError::Sink)?;
                progress.add_done(data.len() as u64);
            }
        }
        Ok(())
    }
}

fn share_request(left: &BlobRef, right: &BlobRef) -> bool {
    let (left, right) = (left.location, right.location);
    left.pack == right.pack
        && right.offset <= left.offset + left.length
        && left.offset / REQUEST_BYTES == right.offset / REQUEST_BYTES
}
