//! Streaming bodies: the raw bytes that follow a request or response on its stream.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};

use crate::driver::{ReadError, RecvStream, SendStream, WriteError};
use crate::session::SessionError;
use crate::session::connection::PeerConnection;
use crate::session::reader::{CHUNK_BYTES, FrameReader, STALL_TIMEOUT};

/// The streamed body of a request or response. Dropping it tells the sender to stop.
#[derive(Debug)]
pub struct Body {
    /// Body bytes that have already been read from the stream. The body follows an RPC message on
    /// the same stream, so reading that message can also buffer the start of the body.
    head: Bytes,
    rest: RecvStream,
    connection: Arc<PeerConnection>,
}

impl Body {
    pub(crate) fn new(reader: FrameReader, connection: Arc<PeerConnection>) -> Self {
        let (head, rest) = reader.into_rest();
        Self { head, rest, connection }
    }

    /// Returns the next chunk, or `None` at the end of the body.
    ///
    /// # Errors
    /// [`SessionError`] if the body is aborted or stalls, or the session ends.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, SessionError> {
        // Return already buffered data without starting the stall timer, because a timer per packet
        // would cost more CPU time than the read.
        if self.head.is_empty()
            && let Some(chunk) = self.rest.buffered(CHUNK_BYTES)
        {
            return Ok(Some(chunk));
        }
        let chunk = tokio::time::timeout(STALL_TIMEOUT, self.next_chunk()).await;
        chunk.unwrap_or(Err(SessionError::Timeout(STALL_TIMEOUT)))
    }

    /// Like [`Self::chunk`], without a timeout.
    pub(crate) async fn next_chunk(&mut self) -> Result<Option<Bytes>, SessionError> {
        if !self.head.is_empty() {
            return Ok(Some(std::mem::take(&mut self.head)));
        }
        self.rest.chunk(CHUNK_BYTES).await.map_err(|error| match error {
            ReadError::ConnectionLost(error) => self.connection.session_error(error),
            ReadError::Reset => SessionError::BadBody("aborted by the sender".into()),
        })
    }

    /// Reads the whole body.
    ///
    /// # Errors
    /// As for [`Self::chunk`], and [`SessionError::BadBody`] if it exceeds `max` bytes.
    pub async fn read_to_end(&mut self, max: usize) -> Result<Bytes, SessionError> {
        let mut all = BytesMut::new();
        while let Some(chunk) = self.chunk().await? {
            if all.len() + chunk.len() > max {
                return Err(SessionError::BadBody(format!("longer than {max} bytes")));
            }
            all.extend_from_slice(&chunk);
        }
        Ok(all.freeze())
    }

    /// Reads a body of known length.
    ///
    /// # Errors
    /// As for [`Self::chunk`], and [`SessionError::BadBody`] unless it has exactly `len` bytes.
    pub async fn read_exactly(&mut self, len: usize) -> Result<Bytes, SessionError> {
        let all = self.read_to_end(len).await?;
        if all.len() < len {
            return Err(SessionError::BadBody(format!("received {} of {len} bytes", all.len())));
        }
        Ok(all)
    }
}

impl AsyncRead for Body {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.head.is_empty() {
            return AsyncRead::poll_read(Pin::new(&mut self.rest), context, buffer);
        }
        let len = self.head.len().min(buffer.remaining());
        buffer.put_slice(&self.head[..len]);
        self.head.advance(len);
        Poll::Ready(Ok(()))
    }
}

/// Sends all of `body`. It is not an error if the peer stops reading early.
pub(crate) async fn send(
    writer: &mut SendStream,
    mut body: impl AsyncRead + Unpin,
    connection: &PeerConnection,
) -> Result<(), SessionError> {
    loop {
        let mut buffer = BytesMut::with_capacity(CHUNK_BYTES);
        let read = body.read_buf(&mut buffer).await;
        if read.map_err(|error| SessionError::BadBody(error.to_string()))? == 0 {
            return Ok(());
        }
        let chunk = buffer.freeze();
        loop {
            let queued = writer.queued_bytes();
            match tokio::time::timeout(STALL_TIMEOUT, writer.write(chunk.clone())).await {
                Ok(Ok(())) => break,
                Ok(Err(WriteError::ConnectionLost(error))) => {
                    return Err(connection.session_error(error));
                }
                Ok(Err(WriteError::Stopped)) => return Ok(()),
                // At the rate of a held transfer, the queue takes minutes to make room.
                Err(_) if writer.queued_bytes() < queued => {}
                Err(_) => return Err(SessionError::Timeout(STALL_TIMEOUT)),
            }
        }
    }
}
