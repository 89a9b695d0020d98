//! The send and receive halves of a QUIC stream.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Instant;

use bytes::Bytes;
use novacron_protocol::wire::TrafficClass;
use quinn::{ConnectionError, Dir, StreamId, VarInt};
use tokio::io::{AsyncRead, ReadBuf};

use super::QuicConnection;
use crate::driver::recv_buffers::{ReadOutcome, RecvEnd};
use crate::driver::send_queues::OfferOutcome;

/// The send half of a stream. Dropping it before [`Self::finish`] resets the stream, so that the
/// peer cannot mistake partial data for complete data.
#[derive(Debug)]
pub(crate) struct SendStream {
    connection: QuicConnection,
    id: StreamId,
    finished: bool,
    /// Whether written data waits until the connection sends something else.
    pub(crate) is_deferred: bool,
}

/// The receive half of a stream. Dropping it early sends `STOP_SENDING`.
#[derive(Debug)]
pub(crate) struct RecvStream {
    connection: QuicConnection,
    id: StreamId,
    /// Received data that the application has not read yet. It is taken from the connection in
    /// batches, to avoid locking the connection for each packet.
    buffered: VecDeque<Bytes>,
    /// Set once the stream has finished or failed.
    end: Option<Result<(), ReadError>>,
}

/// Why a stream write failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WriteError {
    /// The peer stopped the stream, or it is already finished.
    #[error("the peer has stopped the stream")]
    Stopped,
    #[error(transparent)]
    ConnectionLost(ConnectionError),
}

/// Why a stream read failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("the peer reset the stream")]
    Reset,
    #[error(transparent)]
    ConnectionLost(ConnectionError),
}

/// Application error code of an aborted stream.
const ABORTED: VarInt = VarInt::from_u32(1);

impl QuicConnection {
    /// Opens a unidirectional stream, waiting for stream credit from the peer.
    pub(crate) async fn open_uni(
        &self,
        class: TrafficClass,
    ) -> Result<SendStream, ConnectionError> {
        let id = self.open(Dir::Uni, class).await?;
        Ok(SendStream::new(self.clone(), id))
    }

    /// Opens a bidirectional QUIC stream. The traffic class `class` sets the priority of its
    /// outgoing data.
    pub(crate) async fn open_bi(
        &self,
        class: TrafficClass,
    ) -> Result<(SendStream, RecvStream), ConnectionError> {
        let id = self.open(Dir::Bi, class).await?;
        Ok((SendStream::new(self.clone(), id), RecvStream::new(self.clone(), id)))
    }

    /// Accepts the next unidirectional stream from the peer.
    pub(crate) async fn accept_uni(&self) -> Result<RecvStream, ConnectionError> {
        Ok(RecvStream::new(self.clone(), self.accept(Dir::Uni).await?))
    }

    /// Accepts the next bidirectional stream. Its send side initially has `class`.
    pub(crate) async fn accept_bi(
        &self,
        class: TrafficClass,
    ) -> Result<(SendStream, RecvStream), ConnectionError> {
        let id = self.accept(Dir::Bi).await?;
        self.shared().lock().outgoing.open(id, class);
        Ok((SendStream::new(self.clone(), id), RecvStream::new(self.clone(), id)))
    }
}

impl SendStream {
    pub(crate) fn new(connection: QuicConnection, id: StreamId) -> Self {
        Self { connection, id, finished: false, is_deferred: false }
    }

    /// Queues all of `chunk` for sending, and waits if the stream's queue is full. If the future is
    /// dropped early, no bytes are queued.
    ///
    /// `due` is an optional send deadline. When it is near, the scheduler prefers this chunk to
    /// data that has no deadline.
    pub(crate) async fn write_by(
        &mut self,
        chunk: Bytes,
        due: Option<Instant>,
    ) -> Result<(), WriteError> {
        poll_fn(|context| self.poll_write(context, &chunk, due, false)).await
    }

    /// Like [`Self::write_by`], without a deadline.
    pub(crate) async fn write(&mut self, chunk: Bytes) -> Result<(), WriteError> {
        self.write_by(chunk, None).await
    }

    /// Like [`Self::write_by`], but returns `false` instead of waiting.
    pub(crate) fn try_write(
        &mut self,
        chunk: &Bytes,
        due: Option<Instant>,
    ) -> Result<bool, WriteError> {
        let mut context = Context::from_waker(Waker::noop());
        match self.poll_write(&mut context, chunk, due, false) {
            Poll::Ready(written) => written.map(|()| true),
            Poll::Pending => Ok(false),
        }
    }

    /// Writes the last chunk and finishes the stream, so that the FIN shares its packet.
    pub(crate) async fn write_last(&mut self, chunk: Bytes) -> Result<(), WriteError> {
        poll_fn(|context| self.poll_write(context, &chunk, None, true)).await
    }

    /// Returns the number of bytes queued but not yet sent.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.connection.shared().lock().outgoing.queued_bytes(self.id)
    }

    /// Waits until at most `queued_max` bytes are queued.
    pub(crate) async fn drained(&mut self, queued_max: usize) {
        poll_fn(|context| {
            let mut state = self.connection.shared().lock();
            match state.outgoing.is_drained(self.id, queued_max, context.waker()) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
    }

    /// Changes the traffic class. Call it only while the queue is empty.
    pub(crate) fn set_class(&mut self, class: TrafficClass) {
        let mut state = self.connection.shared().lock();
        state.outgoing.set_class(self.id, class);
        // Ignore the error: `set_priority` fails only if the stream is closed.
        let _ = state.quic.send_stream(self.id).set_priority(-(class as i32));
    }

    /// Finishes the stream after its queued data.
    pub(crate) fn finish(&mut self) {
        self.finished = true;
        self.connection.shared().with(|state| state.finish(self.id));
    }

    /// Resolves when the peer has acknowledged all data or stopped the stream, or the connection
    /// closes.
    pub(crate) fn stopped(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        let (connection, id) = (self.connection.clone(), self.id);
        async move {
            loop {
                let done = {
                    let mut state = connection.shared().lock();
                    let stopped = state.quic.send_stream(id).stopped();
                    if state.error().is_some() || !matches!(stopped, Ok(None)) {
                        return;
                    }
                    let done = state.stream_done(id);
                    // Subscribe to `done` while holding the connection lock. Otherwise the stream
                    // could end first, and this task would never be woken.
                    done.notified_owned()
                };
                done.await;
            }
        }
    }

    fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        chunk: &Bytes,
        due: Option<Instant>,
        is_last: bool,
    ) -> Poll<Result<(), WriteError>> {
        let shared = self.connection.shared();
        let mut state = shared.lock();
        if let Some(error) = state.error() {
            return Poll::Ready(Err(WriteError::ConnectionLost(error.clone())));
        }
        match state.offer(Instant::now(), self.id, chunk, due, context.waker()) {
            OfferOutcome::Queued => {
                if is_last {
                    state.finish(self.id);
                    self.finished = true;
                }
                let class = state.outgoing.class(self.id);
                if is_last || !self.is_deferred {
                    shared.transmit_written(state, class);
                }
                Poll::Ready(Ok(()))
            }
            OfferOutcome::Full => Poll::Pending,
            OfferOutcome::Closed => Poll::Ready(Err(WriteError::Stopped)),
        }
    }
}

impl Drop for SendStream {
    fn drop(&mut self) {
        if self.finished {
            return;
        }
        self.connection.shared().with(|state| {
            if state.error().is_none()
                && let Some((class, bytes)) =
                    state.outgoing.reset(&mut state.quic, self.id, ABORTED)
            {
                state.ass.handle_dropped(class, bytes);
            }
        });
    }
}

impl RecvStream {
    pub(crate) fn new(connection: QuicConnection, id: StreamId) -> Self {
        Self { connection, id, buffered: VecDeque::new(), end: None }
    }

    /// Returns the next chunk of at most `bytes_max`, or `None` at the end of the stream.
    /// Cancel-safe.
    pub(crate) async fn chunk(&mut self, bytes_max: usize) -> Result<Option<Bytes>, ReadError> {
        poll_fn(|context| self.poll_chunk(context, bytes_max)).await
    }

    /// Returns the next chunk if it is available without locking the connection.
    pub(crate) fn buffered(&mut self, bytes_max: usize) -> Option<Bytes> {
        match self.buffered.front_mut()? {
            chunk if chunk.len() > bytes_max => Some(chunk.split_to(bytes_max)),
            _ => self.buffered.pop_front(),
        }
    }

    fn poll_chunk(
        &mut self,
        context: &mut Context<'_>,
        bytes_max: usize,
    ) -> Poll<Result<Option<Bytes>, ReadError>> {
        if self.buffered.is_empty() && self.end.is_none() {
            ready!(self.poll_fill(context));
        }
        Poll::Ready(match self.buffered(bytes_max) {
            Some(chunk) => Ok(Some(chunk)),
            None => self.end.clone().unwrap_or(Ok(())).map(|()| None),
        })
    }

    /// Moves this stream's received data from the connection into `self.buffered`, or records that
    /// the stream has ended.
    fn poll_fill(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let shared = Arc::clone(self.connection.shared());
        let mut state = shared.lock();
        let (read, credit) = state.read(self.id, &mut self.buffered, context.waker());
        let end = match read {
            ReadOutcome::Data => Poll::Ready(None),
            ReadOutcome::Ended(RecvEnd::Finished) => Poll::Ready(Some(Ok(()))),
            ReadOutcome::Ended(RecvEnd::Reset) => Poll::Ready(Some(Err(ReadError::Reset))),
            ReadOutcome::Blocked => state.error().map_or(Poll::Pending, |error| {
                Poll::Ready(Some(Err(ReadError::ConnectionLost(error.clone()))))
            }),
        };
        drop(state);
        if credit {
            shared.wake();
        }
        end.map(|end| self.end = end)
    }
}

impl AsyncRead for RecvStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let chunk = ready!(self.poll_chunk(context, buffer.remaining()));
        if let Some(chunk) = chunk.map_err(io::Error::other)? {
            buffer.put_slice(&chunk);
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for RecvStream {
    fn drop(&mut self) {
        self.connection.shared().with(|state| {
            state.inbound.forget(self.id);
            if self.end.is_none() && state.error().is_none() {
                // Ignore the error: `stop` fails only if the stream has already ended.
                let _ = state.quic.recv_stream(self.id).stop(ABORTED);
            }
        });
    }
}
