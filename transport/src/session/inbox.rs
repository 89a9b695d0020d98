//! Bounded queues of received messages, one per traffic class.
//!
//! While a class's queue is full, its QUIC stream is not read, so flow control blocks the peer for
//! that class only. The most urgent class is delivered first.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use novacron_protocol::limits::CLASS_QUEUE_MESSAGES;
use novacron_protocol::wire::TrafficClass;
use novacron_transport_core::class::QueuePolicy;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::SessionError;
use super::connection::PeerConnection;
use crate::notify::wait_for;

/// Received messages that the application has not read yet.
#[derive(Debug)]
pub(crate) struct Inbox {
    connection: Arc<PeerConnection>,
    queues: Mutex<[InboxQueue; TrafficClass::ALL.len()]>,
    arrived: Notify,
    taken: Notify,
}

#[derive(Debug, Default)]
struct InboxQueue {
    frames: VecDeque<Bytes>,
    bytes: usize,
}

impl InboxQueue {
    fn is_full(&self, class: TrafficClass) -> bool {
        self.bytes >= QueuePolicy.limits(class).inbox_bytes
            || self.frames.len() >= CLASS_QUEUE_MESSAGES
    }
}

impl Inbox {
    pub(crate) fn new(connection: Arc<PeerConnection>) -> Arc<Self> {
        Arc::new(Self {
            connection,
            queues: Mutex::default(),
            arrived: Notify::new(),
            taken: Notify::new(),
        })
    }

    /// Queues a received message for the application. Waits while the queue of traffic class
    /// `class` is full.
    pub(crate) async fn push(&self, class: TrafficClass, frame: Bytes) -> Result<(), SessionError> {
        if !self.try_push(class, &frame) {
            // Boxed, because every receiving task would otherwise reserve memory for this wait.
            Box::pin(self.push_when_free(class, &frame)).await?;
        }
        self.arrived.notify_waiters();
        Ok(())
    }

    async fn push_when_free(&self, class: TrafficClass, frame: &Bytes) -> Result<(), SessionError> {
        tokio::select! {
            biased;
            () = wait_for(&self.taken, || self.try_push(class, frame).then_some(())) => Ok(()),
            error = self.connection.closed() => Err(error),
        }
    }

    /// Waits for a message in any of the `wanted` traffic classes, and prefers the most urgent
    /// class.
    ///
    /// If the peer closed the session, messages that were already received are still returned. If
    /// this side closed it, they are discarded.
    pub(crate) async fn recv(
        &self,
        wanted: &[TrafficClass],
    ) -> Result<(TrafficClass, Bytes), SessionError> {
        loop {
            let arrived = self.arrived.notified();
            if self.connection.closed_here() {
                return Err(self.connection.closed().await);
            }
            if let Some(message) = self.take(wanted) {
                self.taken.notify_waiters();
                return Ok(message);
            }
            tokio::select! {
                () = arrived => {}
                error = self.connection.closed() => return self.take(wanted).ok_or(error),
            }
        }
    }

    fn try_push(&self, class: TrafficClass, frame: &Bytes) -> bool {
        let mut queues = self.queues.lock();
        let queue = &mut queues[class as usize];
        if queue.is_full(class) {
            return false;
        }
        queue.bytes += frame.len();
        queue.frames.push_back(frame.clone());
        true
    }

    fn take(&self, wanted: &[TrafficClass]) -> Option<(TrafficClass, Bytes)> {
        let mut queues = self.queues.lock();
        let waiting = wanted.iter().copied().filter(|c| !queues[*c as usize].frames.is_empty());
        let class = QueuePolicy.next(waiting)?;
        let queue = &mut queues[class as usize];
        let frame = queue.frames.pop_front()?;
        queue.bytes -= frame.len();
        Some((class, frame))
    }
}
