//! Sans-I/O decoder for compressed streams.
//!
//! Pass received bytes to [`StreamDecoder::push`]. Then call [`StreamDecoder::poll`] until it
//! returns `None`.
//!
//! The decoder validates the sizes in each block header before it allocates memory. Its memory use
//! therefore stays below [`crate::limits::RECEIVER_BYTES_MAX`] plus the size of the most recently
//! pushed buffer.

use bytes::{Buf as _, Bytes, BytesMut};
use zstd::zstd_safe::{DCtx, DParameter, InBuffer, OutBuffer, ResetDirective};

use crate::block::{self, BlockHeader, IntegrityMode, PREAMBLE_BYTES, StreamError, ZstdPosition};
use crate::limits::WINDOW_LOG_MAX;
use crate::rope::Rope;

/// One part of the decompressed output. It holds either the bytes themselves or an instruction that
/// tells the caller how to produce them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DecodedPiece {
    Bytes(Bytes),
    /// `byte` repeated `len` times. If `byte` is zero, the caller may leave a hole in a sparse
    /// file.
    Fill {
        len: usize,
        byte: u8,
    },
    /// `len` bytes to copy from `offset` in the receiver's existing data (the delta base). The
    /// range has been bounds-checked.
    Copy {
        len: usize,
        offset: u64,
    },
}

impl DecodedPiece {
    /// Returns the uncompressed length in bytes.
    pub fn content_len(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Fill { len, .. } | Self::Copy { len, .. } => *len,
        }
    }
}

/// Decompresses one stream.
pub struct StreamDecoder {
    input: Rope,
    state: DecodeState,
    checks: IntegrityMode,
    content_len: u64,
    content_max: u64,
    /// Size in bytes of the data that the receiver already has. A delta-encoded stream can tell the
    /// receiver to copy ranges of that data. Ranges that end beyond this size are rejected.
    base_len: u64,
    zstd: Option<DCtx<'static>>,
}

#[derive(Debug, Clone, Copy)]
enum DecodeState {
    Preamble,
    Header,
    /// Reading an uncompressed block, of which this many bytes remain.
    RawBody(usize),
    Payload(BlockHeader),
    End,
}

impl std::fmt::Debug for StreamDecoder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StreamDecoder")
            .field("state", &self.state)
            .field("input_bytes", &self.input.len())
            .field("content_len", &self.content_len)
            .finish_non_exhaustive()
    }
}

impl StreamDecoder {
    /// Creates a decoder for a stream without delta encoding. The stream may decompress to at most
    /// `content_max` bytes.
    pub fn new(content_max: u64) -> Self {
        Self::with_base(content_max, 0)
    }

    /// Creates a decoder for a delta stream that may reference `base_len` bytes of data that the
    /// receiver already has.
    pub fn with_base(content_max: u64, base_len: u64) -> Self {
        Self {
            input: Rope::default(),
            state: DecodeState::Preamble,
            checks: IntegrityMode::default(),
            content_len: 0,
            content_max,
            base_len,
            zstd: None,
        }
    }

    /// Appends received bytes to the input buffer.
    pub fn push(&mut self, bytes: Bytes) {
        self.input.push(bytes);
    }

    /// Returns the next part of the decompressed output, or `None` if more input is needed.
    ///
    /// # Errors
    /// [`StreamError`] if the stream is malformed, corrupt or too long. The decoder is unusable
    /// afterwards.
    pub fn poll(&mut self) -> Result<Option<DecodedPiece>, StreamError> {
        loop {
            match self.state {
                DecodeState::Preamble => {
                    let Some(bytes) = self.take(PREAMBLE_BYTES) else { return Ok(None) };
                    let bytes = [bytes[0], bytes[1]];
                    self.checks = block::read_preamble(bytes)?;
                    self.state = DecodeState::Header;
                }
                DecodeState::Header => {
                    let Some(header) = self.header()? else { return Ok(None) };
                    if let Some(piece) = self.begin(header)? {
                        return Ok(Some(piece));
                    }
                }
                DecodeState::RawBody(remaining) => {
                    let Some(mut piece) = self.input.take_front() else { return Ok(None) };
                    if piece.len() > remaining {
                        self.input.unshift(piece.split_off(remaining));
                    }
                    let remaining = remaining - piece.len();
                    self.state = if remaining == 0 {
                        DecodeState::Header
                    } else {
                        DecodeState::RawBody(remaining)
                    };
                    return Ok(Some(DecodedPiece::Bytes(piece)));
                }
                DecodeState::Payload(header) => {
                    let Some(payload) = self.take(header.body_len()) else { return Ok(None) };
                    self.state = DecodeState::Header;
                    return self.decompress(header, payload).map(DecodedPiece::Bytes).map(Some);
                }
                DecodeState::End if self.input.is_empty() => return Ok(None),
                DecodeState::End => return Err(StreamError::Trailing),
            }
        }
    }

    /// Returns whether the end of the stream has been decoded.
    pub fn is_finished(&self) -> bool {
        matches!(self.state, DecodeState::End) && self.input.is_empty()
    }

    /// Returns the total content length once the input has ended.
    ///
    /// # Errors
    /// [`StreamError::Truncated`] if the stream is incomplete.
    pub fn finish(&self) -> Result<u64, StreamError> {
        if self.is_finished() { Ok(self.content_len) } else { Err(StreamError::Truncated) }
    }

    /// Returns the number of received bytes not yet decoded.
    pub fn buffered_bytes(&self) -> usize {
        self.input.len()
    }

    /// Returns the total uncompressed length of the blocks started so far.
    pub fn content_len(&self) -> u64 {
        self.content_len
    }

    fn take(&mut self, len: usize) -> Option<Bytes> {
        (self.input.len() >= len).then(|| self.input.copy_to_bytes(len))
    }

    fn header(&mut self) -> Result<Option<BlockHeader>, StreamError> {
        let Some(kind) = self.input.first() else { return Ok(None) };
        let len = BlockHeader::encoded_len(kind, self.checks)?;
        let Some(bytes) = self.take(len) else { return Ok(None) };
        BlockHeader::decode(&bytes, self.checks).map(Some)
    }

    /// Starts decoding the block that `header` describes. `Fill` and `Copy` blocks consist of only
    /// a header, so their output is returned immediately. For all other blocks, returns `None`.
    fn begin(&mut self, header: BlockHeader) -> Result<Option<DecodedPiece>, StreamError> {
        self.content_len += header.content_len();
        if self.content_len > self.content_max {
            return Err(StreamError::TooLong { max: self.content_max });
        }
        match header {
            BlockHeader::End { content_len } if content_len == self.content_len => {
                self.state = DecodeState::End;
                Ok(None)
            }
            BlockHeader::End { .. } => {
                Err(StreamError::Malformed("total length does not match the blocks"))
            }
            BlockHeader::Fill { len, byte } => Ok(Some(DecodedPiece::Fill { len, byte })),
            BlockHeader::Copy { len, offset } => {
                let end = offset.checked_add(len as u64).ok_or(StreamError::UnknownContent)?;
                if end > self.base_len {
                    return Err(StreamError::UnknownContent);
                }
                Ok(Some(DecodedPiece::Copy { len, offset }))
            }
            BlockHeader::Raw { len } => {
                self.state = DecodeState::RawBody(len);
                Ok(None)
            }
            BlockHeader::Lz4 { .. } | BlockHeader::Zstd { .. } => {
                self.state = DecodeState::Payload(header);
                Ok(None)
            }
        }
    }

    fn decompress(&mut self, header: BlockHeader, payload: Bytes) -> Result<Bytes, StreamError> {
        let (content, check) = match header {
            BlockHeader::Lz4 { len, check, .. } => {
                let mut content = BytesMut::zeroed(len);
                let written = lz4_flex::block::decompress_into(&payload, &mut content);
                if !matches!(written, Ok(written) if written == len) {
                    return Err(StreamError::Corrupt);
                }
                (content.freeze(), check)
            }
            BlockHeader::Zstd { position, len, check, .. } => {
                let zstd = self.zstd_at(position).ok_or(StreamError::Corrupt)?;
                (decompress_zstd(zstd, &payload, len).ok_or(StreamError::Corrupt)?, check)
            }
            _ => unreachable!("only LZ4 and zstd blocks are decompressed"),
        };
        match check {
            Some(check) if crc32c::crc32c(&content) != check => Err(StreamError::Corrupt),
            _ => Ok(content),
        }
    }

    /// Returns the zstd decompression context for a block, or `None` if the block continues a zstd
    /// stream that was never started or if zstd fails.
    fn zstd_at(&mut self, position: ZstdPosition) -> Option<&mut DCtx<'static>> {
        if self.zstd.is_none() && position == ZstdPosition::First {
            let mut zstd = DCtx::try_create()?;
            zstd.set_parameter(DParameter::WindowLogMax(WINDOW_LOG_MAX)).ok()?;
            self.zstd = Some(zstd);
        }
        let zstd = self.zstd.as_mut()?;
        if position == ZstdPosition::First {
            zstd.reset(ResetDirective::SessionOnly).ok()?;
        }
        Some(zstd)
    }
}

/// Decompresses the next zstd `payload`. Returns `None` unless it yields exactly `len` bytes.
fn decompress_zstd(zstd: &mut DCtx<'static>, payload: &[u8], len: usize) -> Option<Bytes> {
    // Allocate one extra byte to detect a payload that decompresses to more than the declared
    // `len`.
    let mut content = Vec::with_capacity(len + 1);
    let mut output = OutBuffer::around(&mut content);
    let mut input = InBuffer::around(payload);
    loop {
        let before = (input.pos(), output.pos());
        zstd.decompress_stream(&mut output, &mut input).ok()?;
        if (input.pos(), output.pos()) == before {
            break;
        }
    }
    let is_whole = input.pos() == payload.len() && output.pos() == len;
    is_whole.then(|| content.into())
}
