//! Deduplicates a migration stream: a page that the destination has cached is sent as a reference.
//!
//! ```text
//! stream  frame*
//! frame   encoded_len:u32 content_len:u32 check:u32 item*     integers are little-endian
//! item    literal_len:u32 first:u32 count:u32 literal         literal, then `count` pages from `first`
//! ```
//!
//! `encoded_len` is the size of all items and `check` is the CRC-32C of the content. A frame holds
//! only the data available at the time, so framing adds no latency. The output is compressed
//! afterwards, which shrinks the repetitive page headers.

use std::sync::Arc;

use bytes::Bytes;

use super::index::ChunkIndex;
use super::pages::{PAGE_BYTES, PageFinder, StreamSegment};
use crate::limits::DEDUP_FRAME_BYTES_MAX;

pub(super) const FRAME_HEADER_BYTES: usize = 12;
pub(super) const ITEM_HEADER_BYTES: usize = 12;
/// The deduplicator starts a new frame once the current frame covers this many input bytes. The
/// last write to a frame can double its size, so this threshold is half of
/// [`DEDUP_FRAME_BYTES_MAX`].
const FRAME_BYTES: usize = DEDUP_FRAME_BYTES_MAX / 2;

/// Deduplicates the pages of one migration stream.
#[derive(Debug)]
pub struct Deduplicator {
    known: Arc<ChunkIndex>,
    pages: PageFinder,
    /// Byte offset in the migration destination's cache at which the next guest page is expected.
    /// Lookups try this offset first, because pages usually arrive in the order in which they were
    /// cached.
    expected: u64,
}

impl Deduplicator {
    /// Creates a deduplicator for a peer that has the pages indexed by `known`.
    pub fn new(known: Arc<ChunkIndex>) -> Self {
        Self { known, pages: PageFinder::default(), expected: 0 }
    }

    /// Hashes and deduplicates `content`, buffering an incomplete page at its end. CPU-bound.
    pub fn push(&mut self, content: &[u8]) -> Bytes {
        let Self { known, pages, expected } = self;
        let mut frames = FrameWriter::default();
        pages.push(content, |segment| match segment {
            StreamSegment::Other(bytes) => frames.add_literal(bytes),
            StreamSegment::Page(page) => match known.find(page, *expected) {
                None => frames.add_literal(page),
                Some(offset) => {
                    *expected = offset + PAGE_BYTES as u64;
                    frames.add_page(offset, page);
                }
            },
        });
        frames.finish()
    }

    /// Returns whether the input ended within a guest page or QEMU header, whose first bytes are
    /// still buffered.
    pub fn has_buffered(&self) -> bool {
        self.pages.has_buffered()
    }

    /// Encodes all buffered input without deduplicating it. The buffer holds an incomplete guest
    /// page or QEMU header. Call this method when the input pauses, so that those bytes are not
    /// delayed.
    pub fn flush(&mut self) -> Bytes {
        let mut frames = FrameWriter::default();
        self.pages.flush(|segment| {
            let (StreamSegment::Other(bytes) | StreamSegment::Page(bytes)) = segment;
            frames.add_literal(bytes);
        });
        frames.finish()
    }
}

#[derive(Debug, Default)]
struct FrameWriter {
    out: Vec<u8>,
    frame: Option<OpenFrame>,
}

/// The output frame that the deduplicator is currently writing.
///
/// A frame is a list of items. Each item holds literal bytes followed by references to cached
/// pages. The fields from `item_at` onwards describe the frame's last item.
#[derive(Debug, Default)]
struct OpenFrame {
    at: usize,
    content_len: usize,
    check: u32,
    item_at: usize,
    literal_len: usize,
    first: u64,
    count: u64,
}

impl FrameWriter {
    fn add_literal(&mut self, literal: &[u8]) {
        for literal in literal.chunks(FRAME_BYTES) {
            let frame = self.frame.get_or_insert_with(|| OpenFrame::begin(&mut self.out));
            if frame.count > 0 {
                frame.next_item(&mut self.out);
            }
            self.out.extend_from_slice(literal);
            frame.literal_len += literal.len();
            self.count(literal);
        }
    }

    fn add_page(&mut self, offset: u64, page: &[u8]) {
        let number = offset / PAGE_BYTES as u64;
        let frame = self.frame.get_or_insert_with(|| OpenFrame::begin(&mut self.out));
        if frame.count > 0 && frame.first + frame.count != number {
            frame.next_item(&mut self.out);
        }
        if frame.count == 0 {
            frame.first = number;
        }
        frame.count += 1;
        self.count(page);
    }

    fn count(&mut self, content: &[u8]) {
        let frame = self.frame.as_mut().expect("a frame is open after adding content");
        frame.check = crc32c::crc32c_append(frame.check, content);
        frame.content_len += content.len();
        if frame.content_len >= FRAME_BYTES {
            self.end_frame();
        }
    }

    fn end_frame(&mut self) {
        if let Some(frame) = self.frame.take() {
            frame.end(&mut self.out);
        }
    }

    fn finish(mut self) -> Bytes {
        self.end_frame();
        self.out.into()
    }
}

impl OpenFrame {
    fn begin(out: &mut Vec<u8>) -> Self {
        let at = out.len();
        out.resize(at + FRAME_HEADER_BYTES, 0);
        let mut frame = Self { at, ..Self::default() };
        frame.begin_item(out);
        frame
    }

    fn begin_item(&mut self, out: &mut Vec<u8>) {
        self.item_at = out.len();
        (self.literal_len, self.first, self.count) = (0, 0, 0);
        out.resize(self.item_at + ITEM_HEADER_BYTES, 0);
    }

    fn end_item(&self, out: &mut [u8]) {
        let fields = [self.literal_len as u32, self.first as u32, self.count as u32];
        put(&mut out[self.item_at..], fields);
    }

    fn next_item(&mut self, out: &mut Vec<u8>) {
        self.end_item(out);
        self.begin_item(out);
    }

    fn end(self, out: &mut [u8]) {
        self.end_item(out);
        let encoded_len = out.len() - self.at - FRAME_HEADER_BYTES;
        put(&mut out[self.at..], [encoded_len as u32, self.content_len as u32, self.check]);
    }
}

fn put(out: &mut [u8], fields: [u32; 3]) {
    for (slot, field) in out.as_chunks_mut().0.iter_mut().zip(fields) {
        *slot = field.to_le_bytes();
    }
}
