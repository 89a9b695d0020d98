//! Compression with a single fixed codec, as a baseline for NovaCron's adaptive compression.
//!
//! The data is compressed either block by block, as NovaCron does, or as one continuous zstd
//! stream.

use anyhow::{Context, Result, ensure};
use std::time::Duration;

use bytes::Bytes;
use novacron_hde::{
    Codec, DecodedPiece, EncoderOptions, IntegrityMode, LinkEstimate, StreamDecoder, StreamEncoder,
};
use zstd::stream::raw::{Decoder, Encoder, InBuffer, Operation as _, OutBuffer};

use super::pipeline::{BlockCost, cpu_seconds};

/// A non-adaptive compression setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FixedCodec {
    /// NovaCron's block format (HDE), with the same codec for every block.
    Blocks(Codec),
    /// A single zstd frame at the given compression level with its default window size, flushed
    /// every [`FLUSH_BYTES`].
    Stream(i32),
}

/// Input bytes between flushes of the zstd stream.
const FLUSH_BYTES: usize = 128 << 10;

impl FixedCodec {
    /// Lists the codecs to compare: no compression, LZ4, and zstd at each of `levels`, both per
    /// block and as a single stream.
    pub(crate) fn all(levels: &[i32]) -> Vec<Self> {
        let zstd = |level: &i32| i8::try_from(*level).map(Codec::Zstd);
        let blocks = levels.iter().filter_map(|level| zstd(level).ok()).map(Self::Blocks);
        [Self::Blocks(Codec::Raw), Self::Blocks(Codec::Lz4)]
            .into_iter()
            .chain(blocks)
            .chain(levels.iter().copied().map(Self::Stream))
            .collect()
    }

    pub(crate) fn name(self) -> String {
        match self {
            Self::Blocks(choice) => choice.to_string(),
            Self::Stream(level) => format!("zstd{level} stream"),
        }
    }

    /// Compresses and decompresses `content`, returning the size and CPU time of each block.
    pub(crate) fn measure(self, content: &Bytes) -> Result<Vec<BlockCost>> {
        match self {
            Self::Blocks(choice) => blocks(content, choice),
            Self::Stream(level) => stream(content, level),
        }
    }
}

fn blocks(content: &Bytes, choice: Codec) -> Result<Vec<BlockCost>> {
    let options = EncoderOptions { fixed: Some(choice), ..EncoderOptions::default() };
    let mut sender = StreamEncoder::new(IntegrityMode::ByDigest, options);
    let mut receiver = StreamDecoder::new(content.len() as u64);
    receiver.push(sender.preamble());
    let (mut rest, mut measured) = (content.clone(), Vec::new());
    let link = LinkEstimate { bytes_per_s: 1e9, queued_bytes: 0 };
    while !sender.is_ended() {
        let take = rest.len().min(sender.input_capacity());
        sender.push(rest.split_to(take)).context("cannot compress the input")?;
        if rest.is_empty() {
            sender.finish();
        }
        let before = cpu_seconds();
        let Some(job) = sender.poll_job(link) else { continue };
        let coded = job.run();
        let compress_seconds = cpu_seconds() - before;
        let parts = sender.handle_encoded(coded, Duration::ZERO);
        let wire_bytes = parts.iter().map(Bytes::len).sum();
        parts.into_iter().for_each(|part| receiver.push(part));
        let before = cpu_seconds();
        while let Some(piece) = receiver.poll()? {
            ensure!(
                matches!(piece, DecodedPiece::Bytes(_)),
                "data from a fixed codec decoded to a fill or copy instead of plain bytes"
            );
        }
        let decompress_seconds = cpu_seconds() - before;
        measured.push(BlockCost { wire_bytes, compress_seconds, decompress_seconds });
    }
    ensure!(receiver.finish()? == content.len() as u64, "received data differs from the input");
    Ok(measured)
}

fn stream(content: &Bytes, level: i32) -> Result<Vec<BlockCost>> {
    let mut encoder = Encoder::new(level)?;
    let mut decoder = Decoder::new()?;
    let mut coded = vec![0; 2 * FLUSH_BYTES];
    let mut expanded = vec![0; 2 * FLUSH_BYTES];
    let mut measured = Vec::new();
    for part in content.chunks(FLUSH_BYTES) {
        let before = cpu_seconds();
        let mut out = OutBuffer::around(&mut coded[..]);
        let mut input = InBuffer::around(part);
        while input.pos() < part.len() {
            encoder.run(&mut input, &mut out)?;
        }
        ensure!(encoder.flush(&mut out)? == 0, "zstd output buffer is too small");
        let compress_seconds = cpu_seconds() - before;
        let wire_bytes = out.pos();
        let before = cpu_seconds();
        let mut back = OutBuffer::around(&mut expanded[..]);
        let mut input = InBuffer::around(&coded[..wire_bytes]);
        while input.pos() < wire_bytes {
            decoder.run(&mut input, &mut back)?;
        }
        ensure!(back.pos() == part.len(), "flushed block was not fully decompressed");
        let decompress_seconds = cpu_seconds() - before;
        ensure!(expanded[..part.len()] == *part, "received data differs from the input");
        measured.push(BlockCost { wire_bytes, compress_seconds, decompress_seconds });
    }
    Ok(measured)
}
