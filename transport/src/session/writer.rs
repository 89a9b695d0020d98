//! Writes frames to a QUIC stream.

use std::time::Instant;

use bincode::Encode;
use bytes::{Bytes, BytesMut};
use novacron_protocol::encoding::codec;
use novacron_protocol::encoding::frame::{HEADER_BYTES, put_frame};
use novacron_protocol::limits::FRAME_BYTES_MAX;

use super::SessionError;
use crate::driver::{SendStream, WriteError};

/// Writes frames and raw bytes to one stream. Dropping it before [`Self::finish`] resets the
/// stream.
#[derive(Debug)]
pub(crate) struct FrameWriter {
    stream: SendStream,
}

impl FrameWriter {
    pub(crate) fn new(stream: SendStream) -> Self {
        Self { stream }
    }

    pub(crate) async fn write(&mut self, bytes: Bytes) -> Result<(), WriteError> {
        self.write_by(bytes, None).await
    }

    /// Writes `bytes` with the send deadline `due`.
    pub(crate) async fn write_by(
        &mut self,
        bytes: Bytes,
        due: Option<Instant>,
    ) -> Result<(), WriteError> {
        self.stream.write(bytes, due).await
    }

    /// Writes without waiting, and returns `false` if the queue is full.
    pub(crate) fn try_write(
        &mut self,
        bytes: &Bytes,
        due: Option<Instant>,
    ) -> Result<bool, WriteError> {
        self.stream.try_write(bytes, due)
    }

    /// Writes the last bytes and finishes the stream.
    pub(crate) async fn write_last(&mut self, bytes: Bytes) -> Result<(), WriteError> {
        self.stream.write_last(bytes).await
    }

    /// Returns the number of bytes queued but not yet sent.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.stream.queued_bytes()
    }

    /// Waits until at most `queued_max` bytes are queued.
    pub(crate) async fn drained(&mut self, queued_max: usize) {
        self.stream.drained(queued_max).await;
    }

    /// Finishes the stream.
    pub(crate) fn finish(&mut self) {
        self.stream.finish();
    }

    /// Resolves when the peer has acknowledged all data, stopped the stream or disconnected.
    pub(crate) fn stopped(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        self.stream.stopped()
    }
}

/// Encodes `message` as one frame, preceded by the stream's `header` byte if given.
pub(crate) fn framed<T: Encode>(header: Option<u8>, message: &T) -> Result<Bytes, SessionError> {
    let too_long = |error: &dyn std::fmt::Display| SessionError::TooLong(error.to_string());
    let payload = codec::encode(message).map_err(|error| too_long(&error))?;
    let mut out = BytesMut::with_capacity(1 + HEADER_BYTES + payload.len());
    out.extend(header);
    put_frame(&mut out, &payload, FRAME_BYTES_MAX).map_err(|error| too_long(&error))?;
    Ok(out.freeze())
}
