//! Simulates a transfer in three stages: compression, transmission and decompression.
//!
//! Compression and decompression really run, and their CPU time is measured for each block. The
//! network link is simulated as a queue that drains at a fixed rate. The total time is computed as
//! if the three stages ran in parallel.
//!
//! Simulating a slow link therefore needs no waiting, and other load on the machine has little
//! effect on the result.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use novacron_hde::{
    DecodedPiece, EncoderOptions, IntegrityMode, LinkEstimate, StreamDecoder, StreamEncoder,
};
use rustix::time::{ClockId, clock_gettime};

/// Time and bytes needed for one complete transfer.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TransferCost {
    /// Time from the first byte at the sender to the last byte at the receiver.
    pub(crate) seconds: f64,
    pub(crate) wire_bytes: u64,
    /// CPU time for compression and decompression.
    pub(crate) cpu_seconds: f64,
}

/// Compressed size of one data block, and the CPU time to compress and decompress it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BlockCost {
    pub(crate) wire_bytes: usize,
    pub(crate) compress_seconds: f64,
    pub(crate) decompress_seconds: f64,
}

/// CPU time of the calling thread, in seconds.
pub(crate) fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 * 1e-9
}

/// Simulates a transfer at `bytes_per_s` from the measured sizes and CPU times of compressed
/// `blocks`.
pub(crate) fn replay(blocks: &[BlockCost], bytes_per_s: f64) -> TransferCost {
    let mut pipeline = Pipeline::new(bytes_per_s);
    for block in blocks {
        pipeline.code(*block);
    }
    pipeline.outcome()
}

/// Simulates sending `content` with adaptive compression over a link of `bytes_per_s`.
pub(crate) fn adaptive(content: &Bytes, bytes_per_s: f64) -> Result<TransferCost> {
    let mut sender = StreamEncoder::new(IntegrityMode::ByDigest, EncoderOptions::default());
    let mut receiver = StreamDecoder::new(content.len() as u64);
    receiver.push(sender.preamble());
    let mut pipeline = Pipeline::new(bytes_per_s);
    let mut rest = content.clone();
    let mut received = 0;
    while !sender.is_ended() {
        let take = rest.len().min(sender.input_capacity());
        sender.push(rest.split_to(take)).context("cannot compress the input")?;
        if rest.is_empty() {
            sender.finish();
        }
        let before = cpu_seconds();
        let Some(job) = sender.poll_job(pipeline.link()) else {
            pipeline.wait();
            continue;
        };
        let planned = cpu_seconds();
        let coded = job.run();
        let took = cpu_seconds() - planned;
        let parts = sender.handle_encoded(coded, Duration::from_secs_f64(took));
        let compress_seconds = cpu_seconds() - before;
        let wire_bytes = parts.iter().map(Bytes::len).sum();
        parts.into_iter().for_each(|part| receiver.push(part));
        let before = cpu_seconds();
        received += drain(&mut receiver)?;
        let decompress_seconds = cpu_seconds() - before;
        pipeline.code(BlockCost { wire_bytes, compress_seconds, decompress_seconds });
    }
    ensure!(
        received == content.len() && receiver.is_finished(),
        "received data differs from the input"
    );
    Ok(pipeline.outcome())
}

fn drain(receiver: &mut StreamDecoder) -> Result<usize> {
    let mut len = 0;
    while let Some(piece) = receiver.poll()? {
        len += match &piece {
            DecodedPiece::Bytes(bytes) => bytes.len(),
            // `Fill` stands for one byte repeated `len` times. `Copy` stands for `len` bytes that
            // the receiver already has. Both count as `len` bytes of decompressed output.
            DecodedPiece::Fill { len, .. } | DecodedPiece::Copy { len, .. } => *len,
        };
    }
    Ok(len)
}

/// Simulated timing of the compression, transmission and decompression stages, in seconds.
struct Pipeline {
    /// Link rate in bytes per second, also given to the encoder as its bandwidth estimate.
    bytes_per_s: f64,
    /// Simulated time at which the compressor can start its next block.
    now: f64,
    /// Compressed bytes queued for transmission at time `now`.
    queue: f64,
    decompressed_at: f64,
    /// Simulated time at which the network link will have sent all queued bytes.
    link_free: f64,
    wire_bytes: u64,
    cpu_seconds: f64,
}

impl Pipeline {
    fn new(bytes_per_s: f64) -> Self {
        Self {
            bytes_per_s,
            now: 0.0,
            queue: 0.0,
            decompressed_at: 0.0,
            link_free: 0.0,
            wire_bytes: 0,
            cpu_seconds: 0.0,
        }
    }

    fn link(&self) -> LinkEstimate {
        LinkEstimate { bytes_per_s: self.bytes_per_s, queued_bytes: self.queue as usize }
    }

    fn code(&mut self, block: BlockCost) {
        self.advance(block.compress_seconds);
        let sent = self.now.max(self.link_free) + block.wire_bytes as f64 / self.bytes_per_s;
        self.link_free = sent;
        self.decompressed_at = self.decompressed_at.max(sent) + block.decompress_seconds;
        self.queue += block.wire_bytes as f64;
        self.wire_bytes += block.wire_bytes as u64;
        self.cpu_seconds += block.compress_seconds + block.decompress_seconds;
    }

    /// Advances simulated time by about one packet's transmission time, while the compressor waits
    /// for the send queue to drain.
    fn wait(&mut self) {
        self.advance((1500.0 / self.bytes_per_s).max(2e-5));
    }

    /// Advances the simulated clock by `seconds`. The send queue shrinks by the bytes that the link
    /// transmits in that time.
    fn advance(&mut self, seconds: f64) {
        self.queue = (self.queue - self.bytes_per_s * seconds).max(0.0);
        self.now += seconds;
    }

    fn outcome(&self) -> TransferCost {
        TransferCost {
            seconds: self.decompressed_at,
            wire_bytes: self.wire_bytes,
            cpu_seconds: self.cpu_seconds,
        }
    }
}
