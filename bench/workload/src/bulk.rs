//! Data for throughput measurements: a header that identifies the client, then random bytes.

use bytes::Bytes;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};
use tokio::time::Instant;

/// Iterator that yields a bulk stream's header and then data chunks until a deadline.
#[derive(Debug, Clone)]
pub struct Feed {
    header: Option<[u8; HEADER_BYTES]>,
    chunk: Bytes,
    until: Instant,
}

/// First header byte of a bulk data stream. The second byte is the client's flow ID.
pub const BULK: u8 = 0xb1;
/// First byte of a stream that carries the benchmark's latency probes instead of bulk data.
pub const COMMANDS: u8 = 0xc0;
pub const HEADER_BYTES: usize = 2;
/// Bytes per write: large enough to amortize call overhead, small enough for the CPU cache.
pub const CHUNK_BYTES: usize = 64 << 10;

impl Feed {
    /// Creates an iterator that yields random data until the time `until`. The data follows a
    /// header containing `flow`, which identifies this client to the benchmark server.
    pub fn new(flow: u8, until: Instant) -> Self {
        // Use random data so that transports cannot compress it.
        let mut chunk = vec![0; CHUNK_BYTES];
        SplitMix64::seed_from_u64(flow.into()).fill_bytes(&mut chunk);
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
