//! CPU-bound compression of one block, packaged as a job that can run on any thread.

use bytes::Bytes;
use zstd::zstd_safe::zstd_sys::ZSTD_EndDirective;
use zstd::zstd_safe::{CCtx, CParameter, InBuffer, OutBuffer, ResetDirective};

use crate::block::{BlockHeader, IntegrityMode, ZstdPosition};
use crate::codec::Codec;
use crate::limits::WINDOW_LOG_MAX;

/// A block to compress with [`EncodeJob::run`], on any thread.
#[derive(Debug)]
pub struct EncodeJob {
    pub(crate) content: Bytes,
    pub(crate) task: BlockTask,
    pub(crate) checks: IntegrityMode,
    /// Bytes left in the stream, including this block, if known.
    pub(crate) remaining: Option<u64>,
    pub(crate) compressor: Compressor,
}

/// How an [`EncodeJob`] encodes its block of input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlockTask {
    Compress(Codec),
    /// Compress the block with both codecs to compare their output sizes. Only the first codec's
    /// output is sent.
    Compare(Codec, Codec),
    /// Try to compress a random-looking block, because it may repeat earlier data.
    TryCompress(Codec),
    /// Send the block uncompressed, because it looks incompressible.
    PassThrough,
    Fill {
        len: usize,
    },
    Copy {
        len: usize,
        offset: u64,
    },
    End {
        content_len: u64,
    },
}

/// A block encoded by [`EncodeJob::run`], to be passed to [`crate::StreamEncoder::handle_encoded`].
#[derive(Debug)]
pub struct EncodedBlock {
    pub(crate) header: BlockHeader,
    /// The bytes to send after `header`. For an uncompressed block, this is a slice of the input
    /// rather than a copy.
    pub(crate) body: Bytes,
    pub(crate) task: BlockTask,
    /// Compressed size in bytes that a second codec achieved on the same block. Set only by
    /// [`BlockTask::Compare`].
    pub(crate) alternative_len: Option<usize>,
    pub(crate) compressor: Compressor,
}

/// Compression context of one stream, including its zstd history.
#[derive(Default)]
pub(crate) struct Compressor {
    zstd: Option<CCtx<'static>>,
    /// Compression level of the current zstd stream, or `None` if the next zstd block must start a
    /// new stream.
    level: Option<i8>,
    out: Vec<u8>,
}

impl std::fmt::Debug for Compressor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Compressor")
            .field("level", &self.level)
            .field("bytes", &self.bytes())
            .finish_non_exhaustive()
    }
}

/// A block is sent compressed only if it shrinks below this fraction of its original size. A
/// smaller saving is not worth the receiver's decompression time.
const RATIO_MAX: f64 = 0.985;

impl Compressor {
    /// Returns the compressor's memory use in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.out.capacity() + self.zstd.as_ref().map_or(0, CCtx::sizeof)
    }

    /// Returns the codec of the open zstd stream, which can reference earlier blocks.
    pub(crate) fn active_codec(&self) -> Option<Codec> {
        self.level.map(Codec::Zstd)
    }

    /// Compresses `content`, or returns `None` if it should be sent raw.
    fn compress(
        &mut self,
        codec: Codec,
        content: &[u8],
        remaining: Option<u64>,
        checks: IntegrityMode,
    ) -> Option<(BlockHeader, Bytes)> {
        let len = content.len();
        let check = || (checks == IntegrityMode::PerBlock).then(|| crc32c::crc32c(content));
        match codec {
            Codec::Raw => None,
            Codec::Lz4 => {
                let bound = lz4_flex::block::get_maximum_output_size(len);
                if self.out.len() < bound {
                    // Allocate a new buffer instead of resizing. Newly allocated zeros use no
                    // physical memory until they are overwritten.
                    self.out = vec![0; bound];
                }
                let payload_len = lz4_flex::block::compress_into(content, &mut self.out).ok()?;
                let payload = self.payload(payload_len, len)?;
                Some((BlockHeader::Lz4 { len, payload_len, check: check() }, payload))
            }
            Codec::Zstd(level) => {
                let position = if self.level == Some(level) {
                    ZstdPosition::Continuation
                } else {
                    ZstdPosition::First
                };
                // Mark the zstd stream as ended until this block is compressed successfully. If the
                // block is sent uncompressed, the receiver's zstd decoder never sees it, so the
                // next block must start a new stream.
                self.level = None;
                if position == ZstdPosition::First {
                    self.start_zstd(level, remaining)?;
                }
                let payload_len = self.compress_zstd(content)?;
                let payload = match position {
                    ZstdPosition::First => self.payload(payload_len, len)?,
                    // Send the zstd output even if it is no smaller than the input, so that later
                    // blocks can still reference the earlier data of this zstd stream.
                    ZstdPosition::Continuation => Bytes::copy_from_slice(&self.out[..payload_len]),
                };
                self.level = Some(level);
                Some((BlockHeader::Zstd { position, len, payload_len, check: check() }, payload))
            }
        }
    }

    /// Starts a zstd stream. A known `remaining` size lets zstd allocate smaller tables.
    fn start_zstd(&mut self, level: i8, remaining: Option<u64>) -> Option<()> {
        let zstd = match &mut self.zstd {
            Some(zstd) => zstd,
            none => none.insert(CCtx::try_create()?),
        };
        zstd.reset(ResetDirective::SessionOnly).ok()?;
        zstd.set_parameter(CParameter::CompressionLevel(level.into())).ok()?;
        zstd.set_parameter(CParameter::WindowLog(window_log(level))).ok()?;
        zstd.set_parameter(CParameter::HashLog(hash_log(level, remaining))).ok()?;
        zstd.set_parameter(CParameter::ContentSizeFlag(false)).ok()?;
        zstd.set_pledged_src_size(remaining).ok().map(drop)
    }

    /// Compresses and flushes `content`, and returns the output length.
    fn compress_zstd(&mut self, content: &[u8]) -> Option<usize> {
        let zstd = self.zstd.as_mut()?;
        self.out.clear();
        self.out.reserve(zstd::zstd_safe::compress_bound(content.len()));
        let mut output = OutBuffer::around(&mut self.out);
        let mut input = InBuffer::around(content);
        let remaining =
            zstd.compress_stream2(&mut output, &mut input, ZSTD_EndDirective::ZSTD_e_flush);
        (remaining == Ok(0) && input.pos() == content.len()).then(|| output.pos())
    }

    /// Returns a copy of the compressed block, or `None` if it saves too few bytes to justify the
    /// receiver's decompression time.
    fn payload(&self, payload_len: usize, content_len: usize) -> Option<Bytes> {
        let worth = (payload_len as f64) < content_len as f64 * RATIO_MAX;
        worth.then(|| Bytes::copy_from_slice(&self.out[..payload_len]))
    }
}

/// Returns the base-2 logarithm of the zstd window size for `level`, or 0 for zstd's default. Fast
/// levels keep the default, because a larger window would add CPU cache misses and barely improve
/// their compression.
fn window_log(level: i8) -> u32 {
    match level {
        ..=1 => 0,
        2..=16 => WINDOW_LOG_MAX - 1,
        _ => WINDOW_LOG_MAX,
    }
}

/// Returns the base-2 logarithm of zstd's hash table size, or 0 for zstd's default.
///
/// Short input gets one table entry per four bytes. zstd's default of two entries per byte
/// compresses no better, and clearing that table takes as long as the compression itself.
fn hash_log(level: i8, remaining: Option<u64>) -> u32 {
    let default_log = match level {
        ..=2 => return 0,
        3 => 17,
        4 => 18,
        5 | 6 => 19,
        7 | 8 => 20,
        _ => 21,
    };
    let enough = remaining.map(|remaining| (remaining / 4).max(1 << 14).ilog2());
    enough.filter(|enough| *enough < default_log).unwrap_or(0)
}

/// Returns the size of `content` when compressed with a new compressor, or `None` if it does not
/// shrink.
fn encoded_len(codec: Codec, content: &[u8]) -> Option<usize> {
    let remaining = Some(content.len() as u64);
    let (_, payload) =
        Compressor::default().compress(codec, content, remaining, IntegrityMode::ByDigest)?;
    Some(payload.len())
}

impl EncodeJob {
    /// Returns the block's uncompressed length.
    pub fn content_len(&self) -> usize {
        match self.task {
            BlockTask::Fill { len } | BlockTask::Copy { len, .. } => len,
            _ => self.content.len(),
        }
    }

    /// Returns whether the job runs a compressor and is therefore CPU-intensive.
    pub fn compresses(&self) -> bool {
        matches!(self.task, BlockTask::Compress(codec) | BlockTask::Compare(codec, _) | BlockTask::TryCompress(codec) if codec != Codec::Raw)
    }

    /// Encodes the block. Measure this call's CPU time for
    /// [`crate::StreamEncoder::handle_encoded`].
    pub fn run(self) -> EncodedBlock {
        let Self { content, task, checks, remaining, mut compressor } = self;
        let alternative_len = match task {
            BlockTask::Compare(_, alternative) => encoded_len(alternative, &content),
            _ => None,
        };
        let (header, body) = match task {
            BlockTask::End { content_len } => (BlockHeader::End { content_len }, Bytes::new()),
            BlockTask::Fill { len } => (BlockHeader::Fill { len, byte: content[0] }, Bytes::new()),
            BlockTask::Copy { len, offset } => (BlockHeader::Copy { len, offset }, Bytes::new()),
            BlockTask::PassThrough => (BlockHeader::Raw { len: content.len() }, content),
            BlockTask::Compress(codec)
            | BlockTask::Compare(codec, _)
            | BlockTask::TryCompress(codec) => {
                let compressed = compressor.compress(codec, &content, remaining, checks);
                compressed.unwrap_or((BlockHeader::Raw { len: content.len() }, content))
            }
        };
        EncodedBlock { header, body, task, alternative_len, compressor }
    }
}
