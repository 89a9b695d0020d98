//! Channels: bidirectional byte streams within a session, used for migration traffic.
//!
//! An RPC opens a channel. The request states the channel's purpose, and the response accepts or
//! rejects it. The caller may start writing before the response arrives.
//!
//! Each side must call [`ChannelWriter::finish`] when it has written all its data. Dropping the
//! writer earlier aborts the channel, and the peer gets an error.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{sink, stream};

use crate::driver::{SendStream, TunnelPipe, WriteError};
use crate::session::SessionError;
use crate::session::body::Body;
use crate::session::connection::PeerConnection;

/// One end of a bidirectional byte stream within a session.
#[derive(Debug)]
pub struct Channel {
    reader: ChannelReader,
    writer: ChannelWriter,
}

/// The receiving half of a channel. Dropping it tells the peer to stop sending.
#[derive(Debug)]
pub struct ChannelReader(Body);

/// The sending half of a channel. Dropping it before [`Self::finish`] aborts the channel.
#[derive(Debug)]
pub struct ChannelWriter {
    writer: SendStream,
    connection: Arc<PeerConnection>,
}

impl Channel {
    pub(crate) fn new(reader: ChannelReader, writer: ChannelWriter) -> Self {
        Self { reader, writer }
    }

    /// Splits the channel into halves that separate tasks can use.
    pub fn split(self) -> (ChannelReader, ChannelWriter) {
        (self.reader, self.writer)
    }

    /// Uses the channel for the packets of another session.
    pub fn into_pipe(self) -> TunnelPipe {
        let next_hop = self.writer.connection.quic.remote_address();
        let received = stream::try_unfold(self.reader, |mut reader| async {
            let chunk = reader.chunk().await.map_err(io::Error::other)?;
            Ok(chunk.map(|chunk| (chunk, reader)))
        });
        let sent = sink::unfold(self.writer, |mut writer, chunk| async {
            writer.write(chunk).await.map(|()| writer).map_err(io::Error::other)
        });
        TunnelPipe::new(next_hop, received, sent).relayed()
    }
}

impl ChannelReader {
    pub(crate) fn new(body: Body) -> Self {
        Self(body)
    }

    /// Returns the next chunk, or `None` once the peer has finished. Has no timeout and is
    /// cancel-safe.
    ///
    /// # Errors
    /// [`SessionError`] if the peer aborted the channel or the session ended.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, SessionError> {
        self.0.next_chunk().await
    }

    /// Passes all bytes on to `writer`, and finishes it.
    pub(super) async fn copy_to(mut self, mut writer: ChannelWriter) -> Result<(), SessionError> {
        while let Some(chunk) = self.chunk().await? {
            writer.write(chunk).await?;
        }
        writer.finish();
        Ok(())
    }
}

impl ChannelWriter {
    pub(crate) fn new(writer: SendStream, connection: Arc<PeerConnection>) -> Self {
        Self { writer, connection }
    }

    /// Queues a whole chunk, waiting while the send queue is full. If cancelled, no bytes are
    /// written.
    ///
    /// # Errors
    /// [`SessionError`] if the peer stopped reading or the session ended.
    pub async fn write(&mut self, chunk: Bytes) -> Result<(), SessionError> {
        self.writer.write(chunk).await.map_err(|error| match error {
            WriteError::Stopped => SessionError::BadBody("the peer stopped reading".to_owned()),
            WriteError::ConnectionLost(error) => self.connection.session_error(error),
        })
    }

    /// Makes later writes wait for the session's next packet, instead of causing one.
    pub(crate) fn set_deferred(&mut self, is_deferred: bool) {
        self.writer.is_deferred = is_deferred;
    }

    /// Returns the number of bytes queued but not yet sent.
    pub fn queued_bytes(&self) -> usize {
        self.writer.queued_bytes()
    }

    /// Waits until at most `queued_max` bytes are queued.
    pub async fn drained(&mut self, queued_max: usize) {
        self.writer.drained(queued_max).await;
    }

    /// Closes the sending direction after the queued bytes.
    pub fn finish(mut self) {
        self.writer.finish();
    }
}
