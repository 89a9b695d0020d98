//! Per-stream queues of application data that has not been passed to quinn-proto yet.
//!
//! A queue accepts a write of any size as long as it holds less than [`QUEUE_BYTES_MAX`]. The
//! scheduler picks the traffic class that sends next, and the streams of that class take turns. A
//! stream is skipped while QUIC flow control blocks it.

use std::collections::{HashMap, VecDeque};
use std::task::Waker;

use bytes::Bytes;
use novacron_protocol::wire::TrafficClass;
use quinn::{StreamId, VarInt};

/// Writes to a stream wait once its send queue holds this many bytes. This is enough data for two
/// full batches of packets at 10 Gbit/s.
const QUEUE_BYTES_MAX: usize = 512 << 10;

/// The send queues of all streams of a connection.
#[derive(Debug, Default)]
pub(super) struct SendQueues {
    streams: HashMap<StreamId, StreamQueue>,
    /// For each traffic class, the streams that have queued data and are not blocked by flow
    /// control.
    ready: [VecDeque<StreamId>; TrafficClass::ALL.len()],
}

#[derive(Debug)]
struct StreamQueue {
    class: TrafficClass,
    chunks: VecDeque<Bytes>,
    bytes: usize,
    end: SendPhase,
    /// Whether this stream is listed in [`SendQueues::ready`]. Prevents adding it twice.
    listed: bool,
    /// Stopped by the peer's flow control.
    blocked: bool,
    writer: Option<BlockedWriter>,
}

/// A task that waits until a stream's send queue holds at most `queued_max` bytes.
#[derive(Debug)]
struct BlockedWriter {
    queued_max: usize,
    waker: Waker,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SendPhase {
    Open,
    /// The stream finishes after the queued bytes.
    Finishing,
}

/// The result of queueing a chunk.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum OfferOutcome {
    Queued,
    /// The queue is full. The writer is woken when it has space.
    Full,
    /// The stream was finished or reset.
    Closed,
}

impl SendQueues {
    pub(super) fn open(&mut self, id: StreamId, class: TrafficClass) {
        let queue = StreamQueue {
            class,
            chunks: VecDeque::new(),
            bytes: 0,
            end: SendPhase::Open,
            listed: false,
            blocked: false,
            writer: None,
        };
        self.streams.insert(id, queue);
    }

    /// Returns the number of open send streams.
    pub(super) fn len(&self) -> usize {
        self.streams.len()
    }

    /// Returns the bytes queued on a stream.
    pub(super) fn queued_bytes(&self, id: StreamId) -> usize {
        self.streams.get(&id).map_or(0, |queue| queue.bytes)
    }

    /// Changes a stream's class. Ignored unless its queue is empty.
    pub(super) fn set_class(&mut self, id: StreamId, class: TrafficClass) {
        if let Some(queue) = self.streams.get_mut(&id).filter(|queue| queue.bytes == 0) {
            queue.class = class;
        }
    }

    pub(super) fn class(&self, id: StreamId) -> Option<TrafficClass> {
        self.streams.get(&id).map(|queue| queue.class)
    }

    /// Whether a bidirectional stream is open. That of telemetry does not count, because it always is.
    pub(super) fn has_channels(&self) -> bool {
        self.streams
            .iter()
            .any(|(id, queue)| id.dir() == quinn::Dir::Bi && queue.class != TrafficClass::Telemetry)
    }

    /// Queues `chunk`, unless the stream's queue is full.
    pub(super) fn offer(&mut self, id: StreamId, chunk: &Bytes, writer: &Waker) -> OfferOutcome {
        let Some(queue) = self.streams.get_mut(&id).filter(|queue| queue.end == SendPhase::Open)
        else {
            return OfferOutcome::Closed;
        };
        if queue.bytes >= QUEUE_BYTES_MAX {
            queue.writer =
                Some(BlockedWriter { queued_max: QUEUE_BYTES_MAX / 2, waker: writer.clone() });
            return OfferOutcome::Full;
        }
        if !chunk.is_empty() {
            queue.bytes += chunk.len();
            queue.chunks.push_back(chunk.clone());
            self.mark_ready(id);
        }
        OfferOutcome::Queued
    }

    /// Returns whether the send queue of stream `id` holds at most `queued_max` bytes. If it holds
    /// more, `writer` is woken once the queue has shrunk to that size.
    pub(super) fn is_drained(&mut self, id: StreamId, queued_max: usize, writer: &Waker) -> bool {
        let Some(queue) = self.streams.get_mut(&id) else { return true };
        let is_drained = queue.bytes <= queued_max;
        if !is_drained {
            queue.writer = Some(BlockedWriter { queued_max, waker: writer.clone() });
        }
        is_drained
    }

    /// Finishes a stream after its queued data.
    pub(super) fn finish(&mut self, quic: &mut quinn_proto::Connection, id: StreamId) {
        let Some(queue) = self.streams.get_mut(&id) else { return };
        queue.end = SendPhase::Finishing;
        if queue.bytes == 0 {
            self.streams.remove(&id);
            // Ignore the error: `finish` fails only if the peer sent `STOP_SENDING`, in which case
            // the stream is reset.
            let _ = quic.send_stream(id).finish();
        }
    }

    /// Resets a stream, discards its queue and wakes its writer. Returns its class and the number
    /// of bytes discarded.
    pub(super) fn reset(
        &mut self,
        quic: &mut quinn_proto::Connection,
        id: StreamId,
        code: VarInt,
    ) -> Option<(TrafficClass, u64)> {
        let dropped = self.forget(id);
        // Ignore the error: `reset` fails only if the stream has already ended.
        let _ = quic.send_stream(id).reset(code);
        dropped
    }

    /// Moves up to `bytes_max` queued bytes into quinn-proto, taking turns among the streams of
    /// traffic class `class`. Returns the number of bytes moved, which may be lower because of flow
    /// control.
    pub(super) fn fill(
        &mut self,
        quic: &mut quinn_proto::Connection,
        class: TrafficClass,
        bytes_max: u64,
    ) -> u64 {
        let mut moved = 0;
        while moved < bytes_max {
            let Some(id) = self.ready[class as usize].pop_front() else { break };
            let Some(queue) = self.streams.get_mut(&id) else { continue };
            queue.listed = false;
            let remaining = usize::try_from(bytes_max - moved).unwrap_or(usize::MAX);
            let written = queue.write(quic, id, remaining);
            moved += written as u64;
            if let Some(writer) = queue.writer.take_if(|it| queue.bytes <= it.queued_max) {
                writer.waker.wake();
            }
            if queue.bytes == 0 && queue.end == SendPhase::Finishing {
                self.finish(quic, id);
            } else {
                self.mark_ready(id);
            }
        }
        moved
    }

    /// Returns whether a class has queued data that flow control does not block.
    pub(super) fn is_ready(&self, class: TrafficClass) -> bool {
        !self.ready[class as usize].is_empty()
    }

    /// Marks a stream as no longer blocked by flow control, and returns its class.
    pub(super) fn unblock(&mut self, id: StreamId) -> Option<TrafficClass> {
        let queue = self.streams.get_mut(&id)?;
        queue.blocked = false;
        let class = queue.class;
        self.mark_ready(id);
        Some(class)
    }

    /// Discards all queues and wakes their writers after the connection closed.
    pub(super) fn close(&mut self) {
        for (_, mut queue) in self.streams.drain() {
            if let Some(writer) = queue.writer.take() {
                writer.waker.wake();
            }
        }
        self.ready.iter_mut().for_each(VecDeque::clear);
    }

    fn forget(&mut self, id: StreamId) -> Option<(TrafficClass, u64)> {
        let mut queue = self.streams.remove(&id)?;
        if let Some(writer) = queue.writer.take() {
            writer.waker.wake();
        }
        Some((queue.class, queue.bytes as u64))
    }

    fn mark_ready(&mut self, id: StreamId) {
        let Some(queue) = self.streams.get_mut(&id) else { return };
        if !queue.listed && !queue.blocked && queue.bytes > 0 {
            queue.listed = true;
            self.ready[queue.class as usize].push_back(id);
        }
    }
}

impl StreamQueue {
    /// Moves up to `bytes_max` queued bytes into quinn-proto and returns their number.
    fn write(
        &mut self,
        quic: &mut quinn_proto::Connection,
        id: StreamId,
        bytes_max: usize,
    ) -> usize {
        let mut stream = quic.send_stream(id);
        let mut moved = 0;
        while moved < bytes_max
            && let Some(chunk) = self.chunks.front_mut()
        {
            let mut piece = chunk.slice(..chunk.len().min(bytes_max - moved));
            match stream.write_chunks(std::slice::from_mut(&mut piece)) {
                Ok(written) => {
                    moved += written.bytes;
                    self.bytes -= written.bytes;
                    if written.bytes == chunk.len() {
                        self.chunks.pop_front();
                    } else {
                        *chunk = chunk.slice(written.bytes..);
                    }
                }
                // Flow control blocks the stream, or the peer sent `STOP_SENDING`. Skip the stream
                // until quinn-proto reports it as writable or stopped.
                Err(_) => {
                    self.blocked = true;
                    break;
                }
            }
        }
        moved
    }
}
