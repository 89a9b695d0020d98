//! Finds pages in what hypervisors send each other of a guest.
//!
//! QEMU puts a header before each page of a memory, and a request of NBD before each write to a disk:
//!
//! ```text
//! memory  header:u64 page                       address, and flags in its low bits    (big-endian)
//! memory  magic:u32 version:u32 flags:u32 slots:u32 count:u32 .. slot:u64* page*      (multifd)
//! disk    magic:u32 flags:u16 type:u16 cookie:u64 offset:u64 len:u32 page*
//! disk    the same with another magic and len:u64                                     (since QEMU 8.2)
//! ```
//! Pages are what stays the same from one migration to the next; cookies and what was left out between them
//! are not. What is not recognised passes as it is, which costs bytes on the link and is no mistake.

/// Length of a page: that of x86 and most ARM guests, and of a block in most file systems.
pub const PAGE_BYTES: usize = 4096;

/// The next bytes of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part<'a> {
    /// [`PAGE_BYTES`] of a guest's.
    Page(&'a [u8]),
    Other(&'a [u8]),
}

/// Tells pages from the rest of one stream.
#[derive(Debug, Default)]
pub struct PageFinder {
    /// What needs more bytes to be told: less than a page.
    held: Vec<u8>,
    /// Bytes of pages to come, by the last header.
    announced: u64,
}

/// `RAM_SAVE_FLAG_PAGE | RAM_SAVE_FLAG_CONTINUE` of QEMU's `migration/ram.c`: a page of the same block of
/// memory as the one before it.
const PAGE_FLAGS: u8 = 0x28;
/// Magic and version of `MultiFDPacket_t` in QEMU's `migration/multifd.h`, its length up to the count of its pages, and
/// what follows that before the slots for their addresses: one for each page of 512 KiB.
const MULTIFD: [u8; 8] = [0x11, 0x22, 0x33, 0x44, 0, 0, 0, 1];
const MULTIFD_HEAD_BYTES: usize = 20;
const MULTIFD_REST_BYTES: u64 = 300;
const MULTIFD_SLOTS_MAX: u64 = 128;
/// Magics of requests and the type that writes, as in NBD's `doc/proto.md`.
const NBD_REQUEST: [u8; 4] = [0x25, 0x60, 0x95, 0x13];
const NBD_EXTENDED_REQUEST: [u8; 4] = [0x21, 0xe4, 0x1c, 0x71];
const NBD_WRITE: [u8; 2] = [0, 1];
const HEADER_BYTES_MAX: usize = 32;

impl PageFinder {
    /// Gives all of the stream to `take`, in order and as soon as it is told what it is.
    pub fn push(&mut self, mut content: &[u8], mut take: impl FnMut(Part<'_>)) {
        let mut held = std::mem::take(&mut self.held);
        if !held.is_empty() {
            let before = held.len();
            let enough = content.len().min(PAGE_BYTES + HEADER_BYTES_MAX);
            held.extend_from_slice(&content[..enough]);
            let told = self.tell(&held, before, &mut take);
            if told < before {
                held.drain(..told);
                self.held = held;
                return;
            }
            content = &content[told - before..];
            held.clear();
        }
        let told = self.tell(content, content.len(), &mut take);
        held.extend_from_slice(&content[told..]);
        self.held = held;
    }

    /// Whether something waits for more bytes.
    pub fn holds(&self) -> bool {
        !self.held.is_empty()
    }

    /// Gives what waits as it is.
    pub fn release(&mut self, mut take: impl FnMut(Part<'_>)) {
        let held = std::mem::take(&mut self.held);
        // The next page begins where a whole number of them is left.
        self.announced = self.announced.saturating_sub(held.len() as u64);
        if !held.is_empty() {
            take(Part::Other(&held));
        }
    }

    /// Tells parts of `bytes` until `until` is reached, or more are needed. Gives how many were told.
    fn tell(&mut self, bytes: &[u8], until: usize, take: &mut impl FnMut(Part<'_>)) -> usize {
        let mut told = 0;
        while told < until {
            let rest = &bytes[told..];
            let len = match self.announced {
                0 => {
                    let (len, announced) = find_header(rest);
                    self.announced = announced;
                    take_some(&rest[..len], take);
                    len
                }
                announced => {
                    let odd = (announced % PAGE_BYTES as u64) as usize;
                    let len = match odd {
                        0 if rest.len() < PAGE_BYTES => 0,
                        0 => {
                            take(Part::Page(&rest[..PAGE_BYTES]));
                            PAGE_BYTES
                        }
                        odd => {
                            let len = odd.min(rest.len());
                            take(Part::Other(&rest[..len]));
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
            told += len;
        }
        told
    }
}

fn take_some(bytes: &[u8], take: &mut impl FnMut(Part<'_>)) {
    if !bytes.is_empty() {
        take(Part::Other(bytes));
    }
}

/// Where the first header in `bytes` ends, and how many bytes of pages it announces. Without one, up to
/// where none can begin.
fn find_header(bytes: &[u8]) -> (usize, u64) {
    let found = (0..bytes.len()).find_map(|at| {
        let (len, announced) = header(&bytes[at..])?;
        Some((at + len, announced))
    });
    found.unwrap_or((bytes.len().saturating_sub(HEADER_BYTES_MAX - 1), 0))
}

/// Length of the header that `bytes` begin with, and how many bytes of pages it announces.
fn header(bytes: &[u8]) -> Option<(usize, u64)> {
    let written = |len: u64| if bytes[6..8] == NBD_WRITE { len } else { 0 };
    match bytes.first_chunk()? {
        // No guest has 256 TiB.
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
            // What is less than a page is passed over first.
            let announced = MULTIFD_REST_BYTES + 8 * slots + count * PAGE_BYTES as u64;
            // A connection's greeting begins alike.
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
    fn pages_of_multifd_are_found_wherever_the_stream_is_cut() {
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
                finder.push(piece, |part| {
                    if let Part::Page(page) = part {
                        found.push((page[0], page[PAGE_BYTES - 1]));
                    }
                });
            }
            assert_eq!(found, [(1, 1), (2, 2), (3, 3)], "in pieces of {len}");
        }
    }
}
