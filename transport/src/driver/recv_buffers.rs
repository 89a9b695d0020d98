//! Reassembly and buffering of received stream data.
//!
//! Data is read from quinn-proto unordered and reordered here, because quinn-proto closes a
//! connection with more than 1,024 gaps in one stream. A path with high bandwidth, a long RTT and 5
//! % loss reaches that limit. Data beyond the buffer limits stays in quinn-proto, whose flow
//! control then blocks the peer.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::task::Waker;

use bytes::Bytes;
use quinn::StreamId;
use quinn_proto::{Chunks, ReadError};

/// Maximum in-order bytes that the driver buffers per stream. quinn-proto may buffer the same
/// amount in addition.
///
/// Out-of-order data is exempt, so that the peer can keep sending during loss recovery. Only the
/// per-connection limit applies to that data.
const READY_BYTES_MAX: usize = 24 << 20;
/// A stream read stops collecting received chunks once it has this many bytes.
const READ_BYTES: usize = 64 << 10;
/// Received chunks shorter than this are copied if they must wait to be read. Otherwise a small
/// slice would keep a whole packet buffer allocated.
const SHORT_BYTES: usize = 1 << 10;
/// Bytes added to each received chunk's size when counting buffer memory. Otherwise a peer could
/// exceed the memory limit by sending many one-byte chunks.
const CHUNK_OVERHEAD_BYTES: usize = 100;

/// Receive buffers of all streams of a connection.
#[derive(Debug)]
pub(super) struct RecvBuffers {
    streams: HashMap<StreamId, StreamBuffer>,
    /// Total bytes buffered.
    bytes: usize,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct StreamBuffer {
    /// Contiguous data, ready to be read.
    ready: VecDeque<Bytes>,
    ready_bytes: usize,
    /// Stream offset of the next in-order byte, which will be appended to `ready`.
    next: u64,
    /// Out-of-order chunks, by stream offset.
    ahead: BTreeMap<u64, Bytes>,
    ahead_bytes: usize,
    end: Option<RecvEnd>,
    reader: Option<Waker>,
}

/// How a stream has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecvEnd {
    Finished,
    /// The peer reset the stream.
    Reset,
}

/// The result of reading from a stream.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ReadOutcome {
    /// Some of the stream's data was read.
    Data,
    Ended(RecvEnd),
    /// No data is available. The reader is woken when some arrives.
    Blocked,
}

impl RecvBuffers {
    /// Creates buffers that hold at most `bytes_max` bytes over all streams.
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { streams: HashMap::new(), bytes: 0, bytes_max }
    }

    /// Whether a call or a channel is being read.
    pub(super) fn has_bidirectional(&self) -> bool {
        self.streams.keys().any(|id| id.dir() == quinn::Dir::Bi)
    }

    pub(super) fn set_bytes_max(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
    }

    /// Moves the next received chunks of stream `id` to `taken`. Returns the outcome and whether a
    /// flow control update must be sent.
    pub(super) fn read(
        &mut self,
        quic: &mut quinn_proto::Connection,
        id: StreamId,
        taken: &mut VecDeque<Bytes>,
        reader: &Waker,
    ) -> (ReadOutcome, bool) {
        let mut credit = false;
        let mut moved = 0;
        while moved < READ_BYTES {
            let buffer = self.streams.entry(id).or_default();
            let Some(chunk) = buffer.ready.pop_front() else {
                // Our buffer is empty, but quinn-proto may still hold data. That happens on a
                // stream's first read, or if our buffer was full when the data arrived.
                credit |= self.fetch(quic, id);
                if self.streams[&id].ready.is_empty() {
                    break;
                }
                continue;
            };
            buffer.ready_bytes -= charged_bytes(&chunk);
            self.bytes -= charged_bytes(&chunk);
            moved += chunk.len();
            taken.push_back(chunk);
        }
        let buffer = self.streams.entry(id).or_default();
        let read = match buffer.end {
            _ if moved > 0 => ReadOutcome::Data,
            Some(end) => ReadOutcome::Ended(end),
            None => {
                buffer.reader = Some(reader.clone());
                ReadOutcome::Blocked
            }
        };
        (read, credit)
    }

    /// Buffers newly readable data and wakes the reader. Returns whether a flow control update must
    /// be sent.
    pub(super) fn handle_readable(
        &mut self,
        quic: &mut quinn_proto::Connection,
        id: StreamId,
    ) -> bool {
        // Buffer no data for a stream that the application has not started to read, because the
        // application may still reject the stream.
        if !self.streams.contains_key(&id) {
            return false;
        }
        let credit = self.fetch(quic, id);
        if let Some(buffer) = self.streams.get_mut(&id)
            && (!buffer.ready.is_empty() || buffer.end.is_some())
            && let Some(reader) = buffer.reader.take()
        {
            reader.wake();
        }
        credit
    }

    /// Discards the buffer of a stream whose reader was dropped.
    pub(super) fn forget(&mut self, id: StreamId) {
        if let Some(buffer) = self.streams.remove(&id) {
            self.bytes -= buffer.ready_bytes + buffer.ahead_bytes;
        }
    }

    /// Wakes all readers after the connection closed.
    pub(super) fn close(&mut self) {
        let readers = self.streams.values_mut().filter_map(|buffer| buffer.reader.take());
        readers.for_each(Waker::wake);
    }

    /// Moves available data out of quinn-proto, up to the buffer limits.
    fn fetch(&mut self, quic: &mut quinn_proto::Connection, id: StreamId) -> bool {
        let Some(buffer) = self.streams.get_mut(&id).filter(|it| it.end.is_none()) else {
            return false;
        };
        // Reading fails if quinn-proto has dropped the stream, for example after the connection
        // closed.
        let mut stream = quic.recv_stream(id);
        let Ok(mut chunks) = stream.read(false) else { return false };
        loop {
            let is_full = buffer.ready_bytes >= READY_BYTES_MAX || self.bytes >= self.bytes_max;
            // If the reader has no data, accept the next in-order chunk even when the buffers are
            // full. Otherwise out-of-order data could fill the buffers and block the reader
            // forever.
            if is_full && !(buffer.ready.is_empty() && buffer.is_next(&mut chunks)) {
                break;
            }
            match chunks.next(usize::MAX) {
                Ok(Some(chunk)) => {
                    self.bytes += charged_bytes(&chunk.bytes);
                    buffer.insert(chunk.offset, chunk.bytes);
                }
                Ok(None) => buffer.end = Some(RecvEnd::Finished),
                Err(ReadError::Reset(_)) => buffer.end = Some(RecvEnd::Reset),
                Err(ReadError::Blocked) => break,
            }
            if buffer.end.is_some() {
                break;
            }
        }
        chunks.finalize().should_transmit()
    }
}

impl StreamBuffer {
    /// Returns `false` if the next chunk in `chunks` is out of order. Returns `true` otherwise,
    /// including when there is no chunk.
    fn is_next(&self, chunks: &mut Chunks<'_>) -> bool {
        // Read zero bytes to learn the next chunk's stream offset without consuming the chunk.
        !matches!(chunks.next(0), Ok(Some(chunk)) if chunk.offset != self.next)
    }

    fn insert(&mut self, offset: u64, chunk: Bytes) {
        let waits = offset != self.next || self.ready_bytes > READ_BYTES;
        let chunk = match waits && chunk.len() < SHORT_BYTES {
            true => Bytes::copy_from_slice(&chunk),
            false => chunk,
        };
        if offset != self.next {
            self.ahead_bytes += charged_bytes(&chunk);
            self.ahead.insert(offset, chunk);
            return;
        }
        self.put(chunk);
        while let Some(chunk) = self.ahead.remove(&self.next) {
            self.ahead_bytes -= charged_bytes(&chunk);
            self.put(chunk);
        }
    }

    fn put(&mut self, chunk: Bytes) {
        self.next += chunk.len() as u64;
        self.ready_bytes += charged_bytes(&chunk);
        self.ready.push_back(chunk);
    }
}

fn charged_bytes(chunk: &Bytes) -> usize {
    chunk.len() + CHUNK_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn out_of_order_chunks_are_reassembled(
            cuts in prop::collection::btree_set(1..5_000_usize, 0..40),
            seed in any::<u64>(),
        ) {
            let content: Vec<u8> = (0..5_000_u32).map(|at| at as u8).collect();
            let ends = cuts.iter().copied().chain([content.len()]);
            let starts = [0].into_iter().chain(cuts.iter().copied());
            let mut chunks: Vec<_> = starts.zip(ends).collect();
            chunks.sort_by_key(|(start, _)| (*start as u64 + 1).wrapping_mul(seed | 1));
            let mut buffer = StreamBuffer::default();
            for (start, end) in chunks {
                buffer.insert(start as u64, Bytes::copy_from_slice(&content[start..end]));
            }
            prop_assert_eq!(buffer.ready.iter().flatten().copied().collect::<Vec<_>>(), content);
            prop_assert_eq!((buffer.ahead.len(), buffer.ahead_bytes), (0, 0));
            prop_assert_eq!(buffer.ready_bytes, buffer.ready.iter().map(charged_bytes).sum::<usize>());
        }
    }

    #[test]
    fn tiny_out_of_order_chunk_does_not_pin_its_packet() {
        let mut buffer = StreamBuffer::default();
        let packet = Bytes::from(vec![7; 1_400]);
        buffer.insert(9, packet.slice(..1));
        assert!(packet.try_into_mut().is_ok(), "the packet buffer is still referenced");
        assert_eq!(buffer.ahead_bytes, 1 + CHUNK_OVERHEAD_BYTES);
    }
}
