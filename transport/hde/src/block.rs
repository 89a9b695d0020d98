//! Wire format of a compressed stream.
//!
//! ```text
//! stream  version:u8 checks:u8 block* end
//! block   kind:u8 content_len:u32 ..            integers are little-endian
//!   1 raw    content_len bytes                  uncompressed
//!   2 fill   byte:u8                            the byte repeated content_len times
//!   3 lz4    payload_len:u32, payload           one LZ4 block
//!   4 zstd   payload_len:u32, payload           starts a zstd stream
//!   5 copy   offset:u64                         copied from the receiver's existing data
//!   6 zstd   payload_len:u32, payload           continues the current zstd stream
//! end     0:u8 content_len:u64                  total length of the content
//! ```
//!
//! Each zstd payload is flushed, so it decompresses to its block's full content. With per-block
//! checksums, the header of each compressed block ends with the CRC-32C of its content.

use bytes::{BufMut, Bytes, BytesMut};

use crate::limits::{BLOCK_BYTES_MAX, PAYLOAD_BYTES_MAX, PAYLOAD_OVERHEAD_BYTES};

/// Stream format version. Receivers reject other versions. Add new block kinds instead of changing
/// existing ones.
pub(crate) const VERSION: u8 = 2;
pub(crate) const PREAMBLE_BYTES: usize = 2;
/// Upper bound on the size of an encoded block header.
pub(crate) const HEADER_BYTES_MAX: usize = 1 + 4 + 8 + 4;

/// How the receiver detects corruption in a compressed stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum IntegrityMode {
    /// The receiver verifies a digest of the whole content, so blocks have no checksums.
    #[default]
    ByDigest,
    /// Each compressed block has a CRC-32C of its content, which detects corruption but not
    /// tampering. Raw blocks rely on the transport's integrity protection.
    PerBlock,
}

/// Position of a block in its zstd stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ZstdPosition {
    /// The block starts a new zstd stream.
    First,
    /// The block may reference earlier blocks of the same zstd stream.
    Continuation,
}

/// Decoded block header. `len` is the uncompressed length in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlockHeader {
    Raw { len: usize },
    Fill { len: usize, byte: u8 },
    Lz4 { len: usize, payload_len: usize, check: Option<u32> },
    Zstd { position: ZstdPosition, len: usize, payload_len: usize, check: Option<u32> },
    Copy { len: usize, offset: u64 },
    End { content_len: u64 },
}

/// Error decoding a compressed stream.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// The peer uses an unsupported format version.
    #[error("unsupported compressed stream version {0}")]
    Version(u8),
    #[error("malformed compressed stream: {0}")]
    Malformed(&'static str),
    #[error("block of {len} bytes exceeds the limit of {max}")]
    BlockTooLong { len: usize, max: usize },
    #[error("decompressed content exceeds the limit of {max} bytes")]
    TooLong { max: u64 },
    /// Decompression or a checksum failed, because of corruption in transit, on disk or in memory.
    #[error("compressed block is corrupt")]
    Corrupt,
    #[error("stream references data outside the receiver's delta base")]
    UnknownContent,
    #[error("compressed stream is truncated")]
    Truncated,
    #[error("unexpected data after the end of the compressed stream")]
    Trailing,
}

pub(crate) fn preamble(checks: IntegrityMode) -> [u8; PREAMBLE_BYTES] {
    [VERSION, u8::from(checks == IntegrityMode::PerBlock)]
}

pub(crate) fn read_preamble(bytes: [u8; PREAMBLE_BYTES]) -> Result<IntegrityMode, StreamError> {
    match bytes {
        [VERSION, 0] => Ok(IntegrityMode::ByDigest),
        [VERSION, 1] => Ok(IntegrityMode::PerBlock),
        [VERSION, _] => Err(StreamError::Malformed("unknown integrity mode")),
        [version, _] => Err(StreamError::Version(version)),
    }
}

impl BlockHeader {
    pub(crate) fn encode(self) -> Bytes {
        let mut out = BytesMut::with_capacity(HEADER_BYTES_MAX);
        match self {
            Self::End { content_len } => {
                out.put_u8(0);
                out.put_u64_le(content_len);
            }
            Self::Raw { len } => put_kind(&mut out, 1, len),
            Self::Fill { len, byte } => {
                put_kind(&mut out, 2, len);
                out.put_u8(byte);
            }
            Self::Lz4 { len, payload_len, check } => {
                put_kind(&mut out, 3, len);
                out.put_u32_le(payload_len as u32);
                put_check(&mut out, check);
            }
            Self::Zstd { position, len, payload_len, check } => {
                put_kind(&mut out, if position == ZstdPosition::First { 4 } else { 6 }, len);
                out.put_u32_le(payload_len as u32);
                put_check(&mut out, check);
            }
            Self::Copy { len, offset } => {
                put_kind(&mut out, 5, len);
                out.put_u64_le(offset);
            }
        }
        out.freeze()
    }

    /// Returns the size in bytes of a block header whose first byte is `kind`.
    pub(crate) fn encoded_len(kind: u8, checks: IntegrityMode) -> Result<usize, StreamError> {
        let check = if checks == IntegrityMode::PerBlock { 4 } else { 0 };
        match kind {
            0 => Ok(1 + 8),
            1 => Ok(1 + 4),
            2 => Ok(1 + 4 + 1),
            3 | 4 | 6 => Ok(1 + 4 + 4 + check),
            5 => Ok(1 + 4 + 8),
            _ => Err(StreamError::Malformed("unknown block kind")),
        }
    }

    /// Decodes and validates a header of exactly [`Self::encoded_len`] bytes.
    pub(crate) fn decode(bytes: &[u8], checks: IntegrityMode) -> Result<Self, StreamError> {
        let mut reader = HeaderReader { bytes };
        let kind = reader.u8()?;
        if kind == 0 {
            return Ok(Self::End { content_len: reader.u64()? });
        }
        let len = reader.u32()? as usize;
        if len == 0 {
            return Err(StreamError::Malformed("empty block"));
        }
        match kind {
            1 => {
                bounded(len, BLOCK_BYTES_MAX)?;
                Ok(Self::Raw { len })
            }
            2 => Ok(Self::Fill { len, byte: reader.u8()? }),
            3 | 4 | 6 => {
                bounded(len, BLOCK_BYTES_MAX)?;
                let payload_len = bounded(reader.u32()? as usize, PAYLOAD_BYTES_MAX)?;
                if payload_len > len + PAYLOAD_OVERHEAD_BYTES {
                    return Err(StreamError::Malformed(
                        "block header declares a compressed size above the uncompressed size",
                    ));
                }
                let check = reader.check(checks)?;
                Ok(match kind {
                    3 => Self::Lz4 { len, payload_len, check },
                    4 => Self::Zstd { position: ZstdPosition::First, len, payload_len, check },
                    _ => {
                        Self::Zstd { position: ZstdPosition::Continuation, len, payload_len, check }
                    }
                })
            }
            5 => Ok(Self::Copy { len, offset: reader.u64()? }),
            _ => Err(StreamError::Malformed("unknown block kind")),
        }
    }

    /// Returns the number of payload bytes that follow the header.
    pub(crate) fn body_len(self) -> usize {
        match self {
            Self::Raw { len, .. } => len,
            Self::Lz4 { payload_len, .. } | Self::Zstd { payload_len, .. } => payload_len,
            Self::Fill { .. } | Self::Copy { .. } | Self::End { .. } => 0,
        }
    }

    /// Returns the block's uncompressed length.
    pub(crate) fn content_len(self) -> u64 {
        match self {
            Self::Raw { len, .. }
            | Self::Fill { len, .. }
            | Self::Lz4 { len, .. }
            | Self::Zstd { len, .. }
            | Self::Copy { len, .. } => len as u64,
            Self::End { .. } => 0,
        }
    }
}

fn put_kind(out: &mut BytesMut, kind: u8, len: usize) {
    out.put_u8(kind);
    out.put_u32_le(u32::try_from(len).expect("blocks are smaller than 4 GiB"));
}

fn put_check(out: &mut BytesMut, check: Option<u32>) {
    if let Some(check) = check {
        out.put_u32_le(check);
    }
}

fn bounded(len: usize, max: usize) -> Result<usize, StreamError> {
    if len <= max { Ok(len) } else { Err(StreamError::BlockTooLong { len, max }) }
}

/// Bounds-checked reader of little-endian integers.
struct HeaderReader<'a> {
    bytes: &'a [u8],
}

impl HeaderReader<'_> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], StreamError> {
        let (first, rest) = self.bytes.split_first_chunk().ok_or(StreamError::Truncated)?;
        self.bytes = rest;
        Ok(*first)
    }

    fn u8(&mut self) -> Result<u8, StreamError> {
        self.take::<1>().map(|[byte]| byte)
    }

    fn u32(&mut self) -> Result<u32, StreamError> {
        self.take().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Result<u64, StreamError> {
        self.take().map(u64::from_le_bytes)
    }

    fn check(&mut self, checks: IntegrityMode) -> Result<Option<u32>, StreamError> {
        match checks {
            IntegrityMode::ByDigest => Ok(None),
            IntegrityMode::PerBlock => self.u32().map(Some),
        }
    }
}
