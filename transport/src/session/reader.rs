//! Reads size-limited frames from a QUIC stream.

use std::time::Duration;

use novacron_protocol::encoding::frame::{FrameDecoder, FrameTooLong};
use quinn::ConnectionError;

use crate::driver::{ReadError, RecvStream};

use bytes::Bytes;

/// Reads one stream frame by frame.
#[derive(Debug)]
pub(crate) struct FrameReader {
    stream: RecvStream,
    decoder: FrameDecoder,
}

/// Why a frame could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadFailure {
    /// The frame exceeds the size limit, which is a protocol violation.
    #[error(transparent)]
    TooLong(#[from] FrameTooLong),
    /// The stream ended mid-frame, which is a protocol violation.
    #[error("a stream ended inside a frame")]
    Truncated,
    /// The peer reset the stream, which is not a protocol violation.
    #[error("the peer reset the stream")]
    Reset,
    #[error(transparent)]
    Lost(ConnectionError),
}

impl ReadFailure {
    /// Returns whether the failure is a protocol violation, which ends the session.
    pub(crate) fn is_violation(&self) -> bool {
        matches!(self, Self::TooLong(_) | Self::Truncated)
    }
}

impl From<ReadError> for ReadFailure {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::ConnectionLost(error) => Self::Lost(error),
            ReadError::Reset => Self::Reset,
        }
    }
}

/// Maximum bytes read from a stream at once.
pub(crate) const CHUNK_BYTES: usize = 64 << 10;
/// A body transfer fails after making no progress for this long.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);

impl FrameReader {
    /// Reads frames of at most `max` bytes.
    pub(crate) fn new(stream: RecvStream, max: usize) -> Self {
        Self { stream, decoder: FrameDecoder::new(max) }
    }

    /// Returns the next frame, or `None` at the end of the stream.
    pub(crate) async fn frame(&mut self) -> Result<Option<Bytes>, ReadFailure> {
        loop {
            if let Some(frame) = self.decoder.poll_frame()? {
                return Ok(Some(frame));
            }
            match self.stream.chunk(CHUNK_BYTES).await? {
                Some(chunk) => self.decoder.push(&chunk),
                None if self.decoder.buffered_bytes() == 0 => return Ok(None),
                None => return Err(ReadFailure::Truncated),
            }
        }
    }

    /// Returns the next frame, treating the end of the stream as an error.
    pub(crate) async fn expect_frame(&mut self) -> Result<Bytes, ReadFailure> {
        self.frame().await?.ok_or(ReadFailure::Truncated)
    }

    /// Returns the buffered bytes after the last frame, and the stream.
    pub(crate) fn into_rest(self) -> (Bytes, RecvStream) {
        (self.decoder.into_remainder(), self.stream)
    }
}

/// Reads the first byte of a stream. Returns `None` if it is empty or was reset.
pub(crate) async fn first_byte(stream: &mut RecvStream) -> Option<u8> {
    stream.chunk(1).await.ok().flatten().map(|byte| byte[0])
}
