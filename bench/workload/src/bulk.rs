//! Bulk streams: a header identifying the sender, followed by random data.

use bytes::Bytes;
use tokio::time::Instant;

/// Iterator that yields a bulk stream's header and then data chunks until a deadline.
#[derive(Debug, Clone)]
pub struct Feed {
    header: Option<[u8; HEADER_BYTES]>,
    chunk: Bytes,
    until: Instant,
}

/// First byte of a stream of bulk; the second is the sender's number.
pub const BULK: u8 = 0xb1;
/// First byte of a stream of commands.
pub const COMMANDS: u8 = 0xc0;
pub const HEADER_BYTES: usize = 2;
/// Bytes per write: large enough to amortize call overhead, small enough for the CPU cache.
pub const CHUNK_BYTES: usize = 64 << 10;

impl Feed {
    /// Creates the data source for sender `flow`, ending at `until`.
    pub fn new(flow: u8, until: Instant) -> Self {
        // Use random data so that transports cannot compress it.
        let mut state = 0x9e37_79b9_u32 | u32::from(flow);
        let chunk: Vec<u8> = (0..CHUNK_BYTES).map(|_| next_byte(&mut state)).collect();
        Self { header: Some([BULK, flow]), chunk: chunk.into(), until }
    }
}

impl Iterator for Feed {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        if let Some(header) = self.header.take() {
            return Some(Bytes::copy_from_slice(&header));
        }
        (Instant::now() < self.until).then(|| self.chunk.clone())
    }
}

/// xorshift32.
fn next_byte(state: &mut u32) -> u8 {
    *state ^= *state << 13;
    *state ^= *state >> 17;
    *state ^= *state << 5;
    state.to_be_bytes()[0]
}
