//! Decodes a deduplicated stream by reading the referenced pages from the local cache.

use std::ops::Range;

use bytes::{Buf, Bytes};

use super::dedup::{FRAME_HEADER_BYTES, ITEM_HEADER_BYTES};
use super::pages::{PAGE_BYTES, PageFinder, StreamSegment};
use super::receiver::{DeltaBase, DeltaError};
use crate::block::StreamError;
use crate::limits::DEDUP_FRAME_BYTES_MAX;
use crate::rope::Rope;

/// Decoder for one deduplicated stream. It verifies each frame's checksum before returning its
/// content.
#[derive(Debug)]
pub struct DedupDecoder<B> {
    pages: B,
    finder: PageFinder,
    input: Rope,
    /// Header of the partially received frame.
    header: Option<FrameHeader>,
}

#[derive(Debug, Clone, Copy)]
struct FrameHeader {
    encoded_len: usize,
    content_len: usize,
    check: u32,
}

struct DecodedFrame {
    content: Vec<u8>,
    /// Ranges of `content` that were filled from the local migration cache. The remaining bytes
    /// arrived over the network.
    cached: Vec<Range<usize>>,
}

/// Maximum encoded size of a frame in a deduplicated migration stream.
///
/// Encoding enlarges the data by at most one item header. Every further header is needed only after
/// a 4 KiB page was replaced by a reference, which saves more than the header costs.
const ENCODED_BYTES_MAX: usize = DEDUP_FRAME_BYTES_MAX + ITEM_HEADER_BYTES;

impl<B: DeltaBase> DedupDecoder<B> {
    /// Creates a decoder that resolves page references from `pages`, which must be the cached pages
    /// whose hashes the sender received.
    pub fn new(pages: B) -> Self {
        Self { pages, finder: PageFinder::default(), input: Rope::default(), header: None }
    }

    /// Appends received bytes to the input buffer.
    pub fn push(&mut self, bytes: Bytes) {
        self.input.push(bytes);
    }

    /// Returns the next frame's content, or `None` if more input is needed. Reading cached pages
    /// may block the thread.
    ///
    /// # Errors
    /// [`DeltaError`] if the frame is invalid or a cached page cannot be read. The decoder is
    /// unusable afterwards.
    pub fn poll(&mut self) -> Result<Option<Vec<u8>>, DeltaError> {
        let header = match self.header {
            Some(header) => header,
            None if self.input.len() < FRAME_HEADER_BYTES => return Ok(None),
            None => *self
                .header
                .insert(FrameHeader::read(self.input.copy_to_bytes(FRAME_HEADER_BYTES))?),
        };
        if self.input.len() < header.encoded_len {
            return Ok(None);
        }
        self.header = None;
        let items = self.input.copy_to_bytes(header.encoded_len);
        let restored = restore(items, header.content_len, &self.pages)?;
        if crc32c::crc32c(&restored.content) != header.check {
            return Err(StreamError::Corrupt.into());
        }
        self.offer_new_pages(&restored);
        Ok(Some(restored.content))
    }

    fn offer_new_pages(&mut self, DecodedFrame { content, cached }: &DecodedFrame) {
        let (mut new, mut at) = (Vec::new(), 0);
        for cached in cached {
            self.finder.push(&content[at..cached.start], |part| {
                if let StreamSegment::Page(page) = part {
                    new.extend_from_slice(page);
                }
            });
            self.finder.push(&content[cached.clone()], |_| {});
            at = cached.end;
        }
        self.pages.offer(&new);
    }

    /// Checks that the input ended at a frame boundary.
    ///
    /// # Errors
    /// [`StreamError::Truncated`] if a frame is incomplete.
    pub fn finish(&self) -> Result<(), DeltaError> {
        match self.input.is_empty() && self.header.is_none() {
            true => Ok(()),
            false => Err(StreamError::Truncated.into()),
        }
    }
}

impl FrameHeader {
    fn read(mut bytes: Bytes) -> Result<Self, StreamError> {
        let (encoded_len, content_len) = (bytes.get_u32_le() as usize, bytes.get_u32_le() as usize);
        for (len, max) in [(encoded_len, ENCODED_BYTES_MAX), (content_len, DEDUP_FRAME_BYTES_MAX)] {
            if len > max {
                return Err(StreamError::BlockTooLong { len, max });
            }
        }
        Ok(Self { encoded_len, content_len, check: bytes.get_u32_le() })
    }
}

fn restore(
    mut items: Bytes,
    len: usize,
    pages: &impl DeltaBase,
) -> Result<DecodedFrame, DeltaError> {
    let (mut content, mut cached) = (Vec::with_capacity(len), Vec::new());
    while !items.is_empty() {
        if items.len() < ITEM_HEADER_BYTES {
            return Err(StreamError::Malformed("truncated item").into());
        }
        let literal_len = items.get_u32_le() as usize;
        let (first, count) = (u64::from(items.get_u32_le()), items.get_u32_le() as usize);
        let pages_len = count.saturating_mul(PAGE_BYTES);
        let remaining = len - content.len();
        if literal_len > items.len() || literal_len.saturating_add(pages_len) > remaining {
            return Err(StreamError::Malformed("invalid item length").into());
        }
        content.extend_from_slice(&items.split_to(literal_len));
        let offset = first * PAGE_BYTES as u64;
        if offset + pages_len as u64 > pages.len() {
            return Err(StreamError::UnknownContent.into());
        }
        let start = content.len();
        cached.push(start..start + pages_len);
        if pages_len > 0 {
            content.resize(start + pages_len, 0);
            pages.read_at(offset, &mut content[start..]).map_err(DeltaError::DeltaBase)?;
        }
    }
    match content.len() == len {
        true => Ok(DecodedFrame { content, cached }),
        false => Err(StreamError::Malformed("invalid frame length").into()),
    }
}

#[cfg(test)]
mod tests;
