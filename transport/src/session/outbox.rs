//! Outgoing messages: one QUIC stream and one bounded queue per traffic class.
//!
//! A class's stream opens with its first message and lasts for the session. If the queue is empty,
//! the caller writes directly to the stream; otherwise a background task writes the queued messages
//! in order. A blocked class does not delay other classes.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use novacron_protocol::encoding::frame::HEADER_BYTES;
use novacron_protocol::wire::TrafficClass;
use novacron_transport_core::class::QueuePolicy;
use novacron_transport_core::header::StreamHeader;
use novacron_transport_core::hedge::COPY_BYTES_MAX;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::SessionError;
use super::connection::PeerConnection;
use crate::driver::{SendStream, WriteError};

/// The send queues of one session.
#[derive(Debug)]
pub(crate) struct Outbox {
    connection: Arc<PeerConnection>,
    queues: [OnceLock<OutboxQueue>; TrafficClass::ALL.len()],
}

#[derive(Debug)]
struct OutboxQueue {
    /// Frames are boxed, because an empty channel already allocates 32 slots.
    frames_tx: mpsc::Sender<Box<QueuedFrame>>,
    capacity: Arc<Semaphore>,
    sender: Arc<ClassSender>,
}

/// An encoded message in a send queue. It counts towards the queue's size limit until it is written
/// to the QUIC stream.
#[derive(Debug)]
struct QueuedFrame {
    frame: Bytes,
    capacity: OwnedSemaphorePermit,
    /// Deadline for sending the frame.
    due: Option<Instant>,
}

/// Writes the messages of one traffic class to its QUIC stream, one at a time and in order.
#[derive(Debug)]
struct ClassSender {
    class: TrafficClass,
    connection: Arc<PeerConnection>,
    state: Mutex<ClassSenderState>,
}

#[derive(Debug, Default)]
struct ClassSenderState {
    /// The traffic class's QUIC stream. `None` until the stream is open, and while the background
    /// writer task has taken it.
    stream: Option<ClassStream>,
    /// Number of messages that the background writer task has yet to write. To preserve order,
    /// callers write directly to the stream only while this is zero.
    waiting: usize,
}

#[derive(Debug)]
struct ClassStream {
    writer: SendStream,
    /// Number of messages written to the stream, which is also the next message's sequence number.
    count: u64,
}

impl Outbox {
    pub(crate) fn new(connection: Arc<PeerConnection>) -> Self {
        Self { connection, queues: Default::default() }
    }

    /// Sends the encoded message `frame`. Waits while the send queue of traffic class `class` is
    /// full.
    pub(crate) async fn send(&self, class: TrafficClass, frame: Bytes) -> Result<(), SessionError> {
        let queue = self.queue(class)?;
        let free = async {
            let capacity =
                Arc::clone(&queue.capacity).acquire_many_owned(bytes_of(&frame)).await.ok()?;
            Some((capacity, queue.frames_tx.reserve().await.ok()?))
        };
        let (capacity, slot) = tokio::select! {
            free = free => match free {
                Some(free) => free,
                None => return Err(self.connection.closed().await),
            },
            error = self.connection.closed() => return Err(error),
        };
        let mut sender = queue.sender.state.lock();
        if !queue.sender.write_now(&mut sender, &frame, None)? {
            sender.waiting += 1;
            slot.send(QueuedFrame { frame, capacity, due: None }.into());
        }
        Ok(())
    }

    /// Sends a frame, or fails if the class's queue is full.
    pub(crate) fn try_send(
        &self,
        class: TrafficClass,
        frame: Bytes,
        due: Option<Instant>,
    ) -> Result<(), SessionError> {
        let queue = self.queue(class)?;
        let mut sender = queue.sender.state.lock();
        if queue.sender.write_now(&mut sender, &frame, due)? {
            return Ok(());
        }
        let full = SessionError::QueueFull(class);
        let Ok(capacity) = Arc::clone(&queue.capacity).try_acquire_many_owned(bytes_of(&frame))
        else {
            return Err(full);
        };
        queue.frames_tx.try_send(QueuedFrame { frame, capacity, due }.into()).map_err(
            |refused| match refused {
                mpsc::error::TrySendError::Full(_) => full,
                mpsc::error::TrySendError::Closed(_) => self.connection.ended().unwrap_or(full),
            },
        )?;
        sender.waiting += 1;
        Ok(())
    }

    fn queue(&self, class: TrafficClass) -> Result<&OutboxQueue, SessionError> {
        if let Some(error) = self.connection.ended() {
            return Err(error);
        }
        Ok(self.queues[class as usize].get_or_init(|| {
            let share = QueuePolicy.limits(class);
            let (frames_tx, frames_rx) = mpsc::channel(share.queue_messages);
            let (connection, state) = (Arc::clone(&self.connection), Mutex::default());
            let sender = Arc::new(ClassSender { class, connection, state });
            tokio::spawn(Arc::clone(&sender).write_queued(frames_rx));
            OutboxQueue { frames_tx, capacity: Arc::new(Semaphore::new(share.queue_bytes)), sender }
        }))
    }
}

impl ClassSender {
    /// Tries to write `frame` straight to the QUIC stream. Returns `false` if the stream is
    /// unavailable or full, or if earlier messages are still waiting.
    fn write_now(
        &self,
        state: &mut ClassSenderState,
        frame: &Bytes,
        due: Option<Instant>,
    ) -> Result<bool, SessionError> {
        let Some(stream) = state.stream.as_mut().filter(|_| state.waiting == 0) else {
            return Ok(false);
        };
        let written =
            stream.writer.try_write(frame, due).map_err(|error| self.session_error(error))?;
        if written {
            self.handle_written(stream, frame);
        }
        Ok(written)
    }

    /// Writes queued frames until the session ends.
    async fn write_queued(self: Arc<Self>, mut frames_rx: mpsc::Receiver<Box<QueuedFrame>>) {
        let write_all = async {
            let stream = self.open().await?;
            self.state.lock().stream = Some(stream);
            while let Some(queued) = frames_rx.recv().await {
                let QueuedFrame { frame, capacity, due } = *queued;
                // Only this task takes the stream out of the shared state, so `take` always returns
                // `Some` here.
                let Some(mut stream) = self.state.lock().stream.take() else { break };
                stream.writer.write_by(frame.clone(), due).await?;
                self.handle_written(&mut stream, &frame);
                drop(capacity);
                let mut state = self.state.lock();
                state.stream = Some(stream);
                state.waiting -= 1;
            }
            Ok(())
        };
        tokio::select! {
            written = write_all => if let Err(error) = written {
                self.session_error(error);
            },
            _ = self.connection.closed() => {}
        }
    }

    async fn open(&self) -> Result<ClassStream, WriteError> {
        let opened = self.connection.quic.open_uni(self.class).await;
        let mut writer = opened.map_err(WriteError::ConnectionLost)?;
        let header = [StreamHeader::Messages(self.class).to_byte()];
        writer.write(Bytes::copy_from_slice(&header)).await?;
        Ok(ClassStream { writer, count: 0 })
    }

    /// Advances the stream's message sequence number after a write. For a small urgent message,
    /// also schedules a redundant copy to protect against packet loss.
    fn handle_written(&self, stream: &mut ClassStream, frame: &Bytes) {
        let message = frame.slice(HEADER_BYTES..);
        if self.class.is_urgent() && message.len() <= COPY_BYTES_MAX {
            self.connection.quic.hedge(self.class, stream.count, message);
        }
        stream.count += 1;
    }

    /// Converts a stream write error to a session error. If the peer sent `STOP_SENDING` on a
    /// message stream, closes the session for violating the protocol.
    fn session_error(&self, error: WriteError) -> SessionError {
        match error {
            WriteError::ConnectionLost(error) => self.connection.session_error(error),
            WriteError::Stopped => self
                .connection
                .protocol_violation(format_args!("the peer stopped the {} stream", self.class)),
        }
    }
}

fn bytes_of(frame: &Bytes) -> u32 {
    u32::try_from(frame.len()).expect("a frame is at most 4 MiB long")
}
