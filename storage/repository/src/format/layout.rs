//! The division of disks into chunks and segments.

use std::ops::Range;

use bincode::{Decode, Encode};

/// Bounds the plaintext of a chunk and of a segment's index.
pub(crate) const MAX_BLOB_BYTES: usize = 1 << 20;

/// Sizes that are fixed when a repository is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Layout {
    /// The unit of deduplication and compression: 512 bytes to 1 MiB.
    pub chunk_bytes: u32,
    /// Chunks in a segment, the unit in which a disk's index is stored: 1 to 8,192.
    pub segment_chunks: u32,
    /// A pack is written once it reaches this size: at most 32 MiB.
    pub pack_bytes: u32,
}

impl Default for Layout {
    fn default() -> Self {
        Self { chunk_bytes: 512 << 10, segment_chunks: 2_048, pack_bytes: 8 << 20 }
    }
}

impl Layout {
    pub(crate) fn is_valid(self) -> bool {
        (512..=MAX_BLOB_BYTES).contains(&(self.chunk_bytes as usize))
            && (1..=8_192).contains(&self.segment_chunks)
            && self.pack_bytes <= 32 << 20
    }

    pub(crate) fn segment_bytes(self) -> u64 {
        u64::from(self.chunk_bytes) * u64::from(self.segment_chunks)
    }

    pub(crate) fn segment_count(self, disk_bytes: u64) -> usize {
        disk_bytes.div_ceil(self.segment_bytes()) as usize
    }

    /// The guest addresses of a disk's segment.
    pub(crate) fn segment(self, disk_bytes: u64, number: usize) -> Range<u64> {
        let start = number as u64 * self.segment_bytes();
        start..disk_bytes.min(start + self.segment_bytes())
    }

    /// Splits `range` at chunk boundaries.
    pub(crate) fn chunks(self, range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let size = u64::from(self.chunk_bytes);
        (range.start / size..range.end.div_ceil(size))
            .map(move |chunk| range.start.max(chunk * size)..range.end.min((chunk + 1) * size))
            .filter(|part| !part.is_empty())
    }

    /// Returns, for each chunk of `segment`, whether any of `extents` overlaps it.
    pub(crate) fn overlaps(self, segment: &Range<u64>, extents: &[Range<u64>]) -> Vec<bool> {
        let size = u64::from(self.chunk_bytes);
        let mut flags = vec![false; (segment.end - segment.start).div_ceil(size) as usize];
        for extent in extents {
            for part in self.chunks(extent.start.max(segment.start)..extent.end.min(segment.end)) {
                flags[((part.start - segment.start) / size) as usize] = true;
            }
        }
        flags
    }
}
