//! Finds guest pages in QEMU's RAM migration and NBD streams.
//!
//! QEMU precedes memory pages with a header and disk writes with an NBD request:
//!
//! ```text
//! memory  header:u64 page                       address, and flags in its low bits    (big-endian)
//! memory  magic:u32 version:u32 flags:u32 slots:u32 count:u32 .. slot:u64* page*      (multifd)
//! disk    magic:u32 flags:u16 type:u16 cookie:u64 offset:u64 len:u32 page*
//! disk    the same with another magic and len:u64                                     (since QEMU 8.2)
//! ```
//!
//! Page contents recur between migrations, but headers do not. Unrecognized data passes through
//! unchanged, which costs bandwidth but is always correct.

/// Page size of x86 and most ARM guests, and the block size of most file systems.
pub const PAGE_BYTES: usize = 4096;

/// A segment of a migration stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamSegment<'a> {
    /// A guest page of [`PAGE_BYTES`] bytes.
    Page(&'a [u8]),
    /// Bytes that are not a guest page: QEMU or NBD headers, and unrecognized data.
    Other(&'a [u8]),
}

/// Incremental parser that splits a migration stream into pages and other data.
#[derive(Debug, Default)]
pub struct PageFinder {
    /// Incomplete page or header that is waiting for more input.
    buffered: Vec<u8>,
    /// Number of payload bytes that remain before the next QEMU or NBD header.
    announced: u64,
}

/// `RAM_SAVE_FLAG_PAGE | RAM_SAVE_FLAG_CONTINUE` in QEMU's `migration/ram.c`: a page in the same
/// RAM block as the previous one.
const PAGE_FLAGS: u8 = 0x28;
/// Magic and version of `MultiFDPacket_t` in QEMU's `migration/multifd.h`.
const MULTIFD: [u8; 8] = [0x11, 0x22, 0x33, 0x44, 0, 0, 0, 1];
/// Length of a multifd packet header up to and including the page count.
const MULTIFD_HEAD_BYTES: usize = 20;
/// Size of the ignored fields in a QEMU multifd packet header. They lie between the page count and
/// the array of page addresses.
const MULTIFD_REST_BYTES: u64 = 300;
/// Maximum number of page addresses in a QEMU multifd packet, which holds 512 KiB in 4 KiB pages.
const MULTIFD_SLOTS_MAX: u64 = 128;
/// NBD request magic, from NBD's `doc/proto.md`.
const NBD_REQUEST: [u8; 4] = [0x25, 0x60, 0x95, 0x13];
const NBD_EXTENDED_REQUEST: [u8; 4] = [0x21, 0xe4, 0x1c, 0x71];
const NBD_WRITE: [u8; 2] = [0, 1];
const HEADER_BYTES_MAX: usize = 32;

impl PageFinder {
    /// Parses `content` and passes each complete segment to `emit` in order.
    pub fn push(&mut self, mut content: &[u8], mut emit: impl FnMut(StreamSegment<'_>)) {
        let mut buffered = std::mem::take(&mut self.buffered);
        if !buffered.is_empty() {
            let before = buffered.len();
            let enough = content.len().min(PAGE_BYTES + HEADER_BYTES_MAX);
            buffered.extend_from_slice(&content[..enough]);
            let consumed = self.parse(&buffered, before, &mut emit);
            if consumed < before {
                buffered.drain(..consumed);
                self.buffered = buffered;
                return;
            }
            content = &content[consumed - before..];
            buffered.clear();
        }
        let consumed = self.parse(content, content.len(), &mut emit);
        buffered.extend_from_slice(&content[consumed..]);
        self.buffered = buffered;
    }

    /// Returns whether the input ended within a guest page or QEMU header, whose first bytes are
    /// still buffered.
    pub fn has_buffered(&self) -> bool {
        !self.buffered.is_empty()
    }

    /// Passes any buffered input to `emit` as [`StreamSegment::Other`], without waiting for the
    /// rest of the page or header.
    pub fn flush(&mut self, mut emit: impl FnMut(StreamSegment<'_>)) {
        let buffered = std::mem::take(&mut self.buffered);
        // Count the flushed bytes as parsed. Otherwise `parse` would look for the next guest page
        // at the wrong offset.
        self.announced = self.announced.saturating_sub(buffered.len() as u64);
        if !buffered.is_empty() {
            emit(StreamSegment::Other(&buffered));
        }
    }

    /// Splits `bytes` into guest pages and other data, and passes each part to `emit`. Stops once
    /// it has consumed at least `until` bytes or needs more input. Returns the number of bytes
    /// consumed.
    fn parse(
        &mut self,
        bytes: &[u8],
        until: usize,
        emit: &mut impl FnMut(StreamSegment<'_>),
    ) -> usize {
        let mut consumed = 0;
        while consumed < until {
            let rest = &bytes[consumed..];
            let len = match self.announced {
                0 => {
                    let (len, announced) = find_header(rest);
                    self.announced = announced;
                    emit_other(&rest[..len], emit);
                    len
                }
                announced => {
                    let unaligned = (announced % PAGE_BYTES as u64) as usize;
                    let len = match unaligned {
                        0 if rest.len() < PAGE_BYTES => 0,
                        0 => {
                            emit(StreamSegment::Page(&rest[..PAGE_BYTES]));
                            PAGE_BYTES
                        }
                        unaligned => {
                            let len = unaligned.min(rest.len());
                            emit(StreamSegment::Other(&rest[..len]));
                            len
                        }
                    };
                    self.announced -= len as u64;
                    len
                }
            };
            if len == 0 {
                break;
            }
            consumed += len;
        }
        consumed
    }
}

fn emit_other(bytes: &[u8], emit: &mut impl FnMut(StreamSegment<'_>)) {
    if !bytes.is_empty() {
        emit(StreamSegment::Other(bytes));
    }
}

/// Finds the first QEMU or NBD header in `bytes`. Returns the offset at which the header ends and
/// the length of its payload.
///
/// If there is no header, returns `(n, 0)`, where no header can start in the first `n` bytes.
fn find_header(bytes: &[u8]) -> (usize, u64) {
    let found = (0..bytes.len()).find_map(|at| {
        let (len, announced) = header(&bytes[at..])?;
        Some((at + len, announced))
    });
    found.unwrap_or((bytes.len().saturating_sub(HEADER_BYTES_MAX - 1), 0))
}

/// Parses a header at the start of `bytes` and returns its length and payload length.
fn header(bytes: &[u8]) -> Option<(usize, u64)> {
    let written = |len: u64| if bytes[6..8] == NBD_WRITE { len } else { 0 };
    match bytes.first_chunk()? {
        // A QEMU page header starts with the page's big-endian address. Its first two bytes are
        // zero, because guests have less than 256 TiB of RAM.
        [0, 0, _, _, _, _, low, PAGE_FLAGS] if low & 0xf == 0 => Some((8, PAGE_BYTES as u64)),
        [a, b, c, d, ..] if [*a, *b, *c, *d] == NBD_REQUEST => {
            let len = bytes.get(24..28)?.try_into().expect("4 bytes");
            Some((28, written(u32::from_be_bytes(len).into())))
        }
        [a, b, c, d, ..] if [*a, *b, *c, *d] == NBD_EXTENDED_REQUEST => {
            let len = bytes.get(24..32)?.try_into().expect("8 bytes");
            Some((32, written(u64::from_be_bytes(len))))
        }
        &MULTIFD => {
            let number = |at| Some(u64::from(u32::from_be_bytes(*bytes.get(at..)?.first_chunk()?)));
            let (slots, count) = (number(12)?, number(16)?);
            // Only the start of the multifd header has been read. Count the rest of the header as
            // payload. `parse` does not mistake it for a guest page, because it expects whole pages
            // only at the end of a payload.
            let announced = MULTIFD_REST_BYTES + 8 * slots + count * PAGE_BYTES as u64;
            // QEMU's multifd handshake starts with the same magic number as a data packet. Check
            // that the counts are plausible to tell the two apart.
            (count <= slots && slots <= MULTIFD_SLOTS_MAX)
                .then_some((MULTIFD_HEAD_BYTES, announced))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multifd_pages_are_found_for_any_read_size() {
        let mut stream = [&MULTIFD[..], &[0xab; 56]].concat();
        for (slots, pages) in [(128, &[1, 2][..]), (0, &[]), (128, &[3])] {
            let end = stream.len() + 1344;
            stream.extend(MULTIFD);
            stream.extend([0, slots, pages.len() as u32].into_iter().flat_map(u32::to_be_bytes));
            stream.resize(end, 0);
            stream.extend(pages.iter().flat_map(|byte| [*byte; PAGE_BYTES]));
        }
        for len in [1, 19, 1000, stream.len()] {
            let (mut finder, mut found) = (PageFinder::default(), Vec::new());
            for piece in stream.chunks(len) {
                finder.push(piece, |segment| {
                    if let StreamSegment::Page(page) = segment {
                        found.push((page[0], page[PAGE_BYTES - 1]));
                    }
                });
            }
            assert_eq!(found, [(1, 1), (2, 2), (3, 3)], "in pieces of {len}");
        }
    }
}
