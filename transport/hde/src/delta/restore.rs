//! The receiver of an abridged stream: puts back the pages that it has.

use std::ops::Range;

use bytes::{Buf, Bytes};

use super::abridge::{ITEM_HEADER_BYTES, PART_HEADER_BYTES};
use super::pages::{PAGE_BYTES, PageFinder, Part};
use super::receiver::{Base, DeltaError};
use crate::block::StreamError;
use crate::limits::PART_BYTES_MAX;
use crate::rope::Rope;

/// Restores one stream. What it gives was checked: a wrong page is an error and never content.
#[derive(Debug)]
pub struct Restorer<B> {
    pages: B,
    finder: PageFinder,
    input: Rope,
    /// Of the part whose items have not all come.
    header: Option<Header>,
}

#[derive(Debug, Clone, Copy)]
struct Header {
    coded_len: usize,
    content_len: usize,
    check: u32,
}

/// The content of a part.
struct Restored {
    content: Vec<u8>,
    /// For each item, where its pages from the base lie: its literal is before them.
    named: Vec<Range<usize>>,
}

/// Longest coded form of a part: each item but the first has a page, which is longer than its header.
const CODED_BYTES_MAX: usize = PART_BYTES_MAX + ITEM_HEADER_BYTES;

impl<B: Base> Restorer<B> {
    /// `pages` is what the sender has the signature of.
    pub fn new(pages: B) -> Self {
        Self { pages, finder: PageFinder::default(), input: Rope::default(), header: None }
    }

    /// Takes the next bytes of the stream.
    pub fn push(&mut self, bytes: Bytes) {
        self.input.push(bytes);
    }

    /// The next content; `None` until more bytes have come. Reads pages: that is the work of this call. After an
    /// error there is nothing more to have.
    pub fn poll(&mut self) -> Result<Option<Vec<u8>>, DeltaError> {
        let header = match self.header {
            Some(header) => header,
            None if self.input.len() < PART_HEADER_BYTES => return Ok(None),
            None => *self.header.insert(Header::read(self.input.copy_to_bytes(PART_HEADER_BYTES))?),
        };
        if self.input.len() < header.coded_len {
            return Ok(None);
        }
        self.header = None;
        let items = self.input.copy_to_bytes(header.coded_len);
        let restored = restore(items, header.content_len, &self.pages)?;
        if crc32c::crc32c(&restored.content) != header.check {
            return Err(StreamError::Damaged.into());
        }
        self.offer_new_pages(&restored);
        Ok(Some(restored.content))
    }

    fn offer_new_pages(&mut self, Restored { content, named }: &Restored) {
        let (mut new, mut at) = (Vec::new(), 0);
        for named in named {
            self.finder.push(&content[at..named.start], |part| {
                if let Part::Page(page) = part {
                    new.extend_from_slice(page);
                }
            });
            self.finder.push(&content[named.clone()], |_| {});
            at = named.end;
        }
        self.pages.offer(&new);
    }

    /// Judges the end of the bytes: a part that was cut off is an error.
    pub fn finish(&self) -> Result<(), DeltaError> {
        match self.input.is_empty() && self.header.is_none() {
            true => Ok(()),
            false => Err(StreamError::Truncated.into()),
        }
    }
}

impl Header {
    fn read(mut bytes: Bytes) -> Result<Self, StreamError> {
        let (coded_len, content_len) = (bytes.get_u32_le() as usize, bytes.get_u32_le() as usize);
        for (len, max) in [(coded_len, CODED_BYTES_MAX), (content_len, PART_BYTES_MAX)] {
            if len > max {
                return Err(StreamError::BlockTooLong { len, max });
            }
        }
        Ok(Self { coded_len, content_len, check: bytes.get_u32_le() })
    }
}

fn restore(mut items: Bytes, len: usize, pages: &impl Base) -> Result<Restored, DeltaError> {
    let (mut content, mut named) = (Vec::with_capacity(len), Vec::new());
    while !items.is_empty() {
        if items.len() < ITEM_HEADER_BYTES {
            return Err(StreamError::Malformed("an item that was cut off").into());
        }
        let literal_len = items.get_u32_le() as usize;
        let (first, count) = (u64::from(items.get_u32_le()), items.get_u32_le() as usize);
        let pages_len = count.saturating_mul(PAGE_BYTES);
        let left = len - content.len();
        if literal_len > items.len() || literal_len.saturating_add(pages_len) > left {
            return Err(StreamError::Malformed("length of an item").into());
        }
        content.extend_from_slice(&items.split_to(literal_len));
        let offset = first * PAGE_BYTES as u64;
        if offset + pages_len as u64 > pages.len() {
            return Err(StreamError::UnknownContent.into());
        }
        let start = content.len();
        named.push(start..start + pages_len);
        if pages_len > 0 {
            content.resize(start + pages_len, 0);
            pages.read_at(offset, &mut content[start..]).map_err(DeltaError::Base)?;
        }
    }
    match content.len() == len {
        true => Ok(Restored { content, named }),
        false => Err(StreamError::Malformed("length of a part").into()),
    }
}

#[cfg(test)]
mod tests;
