//! Splits content into fixed-size or content-defined chunks.

use bytes::{Buf as _, Bytes};
use fastcdc::v2020::FastCDC;

use crate::rope::Rope;

/// Chunking method. Sender and receiver must use the same one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Chunking {
    /// Splits the data into chunks of this many bytes. Suits disk images, in which a write never
    /// moves other data.
    Fixed(u32),
    /// Content-defined chunks (FastCDC) of this average size in bytes. Sizes range from a quarter
    /// to four times the average. Suits files in which insertions move later data.
    Content(u32),
}

/// Minimum chunk size. For smaller chunks, the hashes cost more than they save.
pub(super) const CHUNK_BYTES_MIN: u32 = 1 << 10;
pub(super) const CHUNK_BYTES_MAX: u32 = 256 << 10;
/// Bytes scanned per FastCDC pass.
const VIEW_BYTES: usize = 4 << 20;

impl Chunking {
    /// Returns the smallest fixed chunk size, from 4 KiB to 256 KiB, that splits a `len`-byte disk
    /// into at most `SIGNATURE_HASHES_MAX` chunks.
    pub fn disk(len: u64) -> Self {
        let max = crate::limits::SIGNATURE_HASHES_MAX as u64;
        let mut block = 4 << 10;
        while len.div_ceil(u64::from(block)) > max && block < CHUNK_BYTES_MAX {
            block *= 2;
        }
        Self::Fixed(block)
    }

    pub(super) fn chunk_bytes(self) -> u32 {
        match self {
            Self::Fixed(len) | Self::Content(len) => len,
        }
    }

    /// Returns whether the chunk size is in the supported range.
    pub(super) fn is_valid(self) -> bool {
        (CHUNK_BYTES_MIN..=CHUNK_BYTES_MAX).contains(&self.chunk_bytes())
    }
}

/// Splits a byte stream into chunks as the data arrives.
#[derive(Debug, Clone)]
pub(super) struct Chunker {
    chunking: Chunking,
    pending: Rope,
    /// Complete chunks in reverse order, so that `pop` returns the earliest one.
    ready: Vec<Bytes>,
}

impl Chunker {
    pub(super) fn new(chunking: Chunking) -> Self {
        Self { chunking, pending: Rope::default(), ready: Vec::new() }
    }

    pub(super) fn push(&mut self, content: Bytes) {
        self.pending.push(content);
    }

    /// Returns the number of input bytes that [`Self::poll`] has not returned yet.
    pub(super) fn pending_bytes(&self) -> usize {
        self.pending.len() + self.ready.iter().map(Bytes::len).sum::<usize>()
    }

    /// Returns the next chunk, or `None` if more input is needed or all input is consumed.
    pub(super) fn poll(&mut self, finished: EndOfInput) -> Option<Bytes> {
        match self.chunking {
            Chunking::Fixed(len) => {
                let len = len as usize;
                let rest = finished == EndOfInput::Yes && !self.pending.is_empty();
                (self.pending.len() >= len || rest)
                    .then(|| self.pending.copy_to_bytes(len.min(self.pending.len())))
            }
            Chunking::Content(len) => {
                if self.ready.is_empty() {
                    self.find_boundaries(len, finished);
                }
                self.ready.pop()
            }
        }
    }

    fn find_boundaries(&mut self, len: u32, finished: EndOfInput) {
        if self.pending.len() < VIEW_BYTES && finished == EndOfInput::No || self.pending.is_empty()
        {
            return;
        }
        let mut view = self.pending.copy_to_bytes(self.pending.len().min(VIEW_BYTES));
        let is_last = finished == EndOfInput::Yes && self.pending.is_empty();
        // FastCDC scans pairs of bytes, and takes only even sizes.
        let [min, mean, max] = [len / 4, len, len * 4].map(|size| size as usize & !1);
        let cuts: Vec<usize> =
            FastCDC::new(&view, min, mean, max).map(|chunk| chunk.length).collect();
        // Unless the input has ended, the last chunk may be cut short by the end of the buffer.
        // Keep its bytes for the next scan.
        let complete = if is_last { cuts.len() } else { cuts.len() - 1 };
        self.ready = cuts[..complete].iter().map(|len| view.split_to(*len)).collect();
        self.ready.reverse();
        self.pending.unshift(view);
    }
}

/// Whether all input has been pushed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EndOfInput {
    Yes,
    No,
}
