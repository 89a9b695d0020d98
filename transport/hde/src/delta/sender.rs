//! Delta encoder: replaces chunks that the receiver already has with references and compresses the
//! rest.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use super::chunking::{Chunker, EndOfInput};
use super::index::ChunkIndex;
use super::signature::BaseSignature;
use crate::block::IntegrityMode;
use crate::encoder::{EncoderStats, Flush, PushError, StreamEncoder};
use crate::job::{EncodeJob, EncodedBlock};
use crate::limits::PENDING_BYTES_MAX;
use crate::planner::{EncoderOptions, LinkEstimate};

/// Delta encoder for one stream. Drive it like a [`StreamEncoder`].
#[derive(Debug)]
pub struct DeltaSender {
    chunker: Chunker,
    index: ChunkIndex,
    /// Byte offset of the next chunk in the unencoded input.
    position: u64,
    ops: VecDeque<DeltaOp>,
    literal_bytes: usize,
    finished: EndOfInput,
    inner: StreamEncoder,
}

/// A delta instruction: send literal bytes, or let the receiver copy a range of its existing data.
#[derive(Debug)]
enum DeltaOp {
    Literal(Bytes),
    Copy { offset: u64, len: usize },
}

/// Maximum number of bytes that one [`DeltaOp::Copy`] covers. The wire format stores this number in
/// 32 bits.
const COPY_BYTES_MAX: usize = 1 << 30;

impl DeltaSender {
    pub fn new(signature: BaseSignature, checks: IntegrityMode, options: EncoderOptions) -> Self {
        Self {
            chunker: Chunker::new(signature.chunking),
            index: ChunkIndex::new(signature),
            position: 0,
            ops: VecDeque::new(),
            literal_bytes: 0,
            finished: EndOfInput::No,
            inner: StreamEncoder::new(checks, options),
        }
    }

    /// Returns the stream header, which must be sent first.
    pub fn preamble(&self) -> Bytes {
        self.inner.preamble()
    }

    /// Returns how many more bytes [`Self::push`] accepts.
    pub fn input_capacity(&self) -> usize {
        if self.finished == EndOfInput::Yes {
            return 0;
        }
        PENDING_BYTES_MAX.saturating_sub(self.chunker.pending_bytes() + self.literal_bytes)
    }

    /// Hashes and buffers `content`. CPU-bound.
    ///
    /// # Errors
    /// [`PushError`] if `content` exceeds [`Self::input_capacity`] or the stream is finished.
    pub fn push(&mut self, content: Bytes) -> Result<(), PushError> {
        if self.finished == EndOfInput::Yes {
            return Err(PushError::Finished);
        }
        if content.len() > self.input_capacity() {
            return Err(PushError::Full(PENDING_BYTES_MAX - self.input_capacity()));
        }
        self.chunker.push(content);
        self.look_up();
        Ok(())
    }

    /// Marks the end of the input.
    pub fn finish(&mut self) {
        self.finished = EndOfInput::Yes;
        self.look_up();
    }

    pub fn is_ended(&self) -> bool {
        self.inner.is_ended()
    }

    pub fn stats(&self) -> EncoderStats {
        self.inner.stats()
    }

    /// Returns the next block to compress. See [`StreamEncoder::poll_job`].
    pub fn poll_job(&mut self, link: LinkEstimate) -> Option<EncodeJob> {
        loop {
            match self.ops.front() {
                Some(DeltaOp::Literal(literal)) if literal.len() <= self.inner.input_capacity() => {
                    let literal = literal.clone();
                    self.literal_bytes -= literal.len();
                    self.ops.pop_front();
                    self.inner.push(literal).expect("the literal fits the encoder's capacity");
                }
                Some(DeltaOp::Copy { .. }) if self.inner.is_empty() => {
                    // Hold back a final `Copy` while more input may arrive. If the next chunk
                    // matches the adjacent data on the receiver, one longer `Copy` covers both.
                    if self.ops.len() == 1 && self.finished == EndOfInput::No {
                        return None;
                    }
                    let Some(DeltaOp::Copy { offset, len }) = self.ops.pop_front() else {
                        unreachable!("the front instruction is a copy")
                    };
                    return Some(self.inner.reference(len, offset));
                }
                Some(DeltaOp::Copy { .. }) => return self.inner.poll_flush(link, Flush::Yes),
                Some(DeltaOp::Literal(_)) => return self.inner.poll_flush(link, Flush::No),
                None => {
                    if self.finished == EndOfInput::Yes {
                        self.inner.finish();
                    }
                    return self.inner.poll_job(link);
                }
            }
        }
    }

    /// Records a compressed block and returns the bytes to send. See
    /// [`StreamEncoder::handle_encoded`].
    pub fn handle_encoded(&mut self, coded: EncodedBlock, cpu_time: Duration) -> [Bytes; 2] {
        self.inner.handle_encoded(coded, cpu_time)
    }

    /// Like [`Self::handle_encoded`], but does not update the codec estimates.
    pub(super) fn record_encoded(&mut self, coded: EncodedBlock, cpu_time: Duration) -> [Bytes; 2] {
        self.inner.record_encoded(coded, cpu_time)
    }

    fn look_up(&mut self) {
        while let Some(chunk) = self.chunker.poll(self.finished) {
            let found = self.index.find(&chunk, self.position);
            self.position += chunk.len() as u64;
            match found {
                Some(offset) => self.push_copy(offset, chunk.len()),
                None => {
                    self.literal_bytes += chunk.len();
                    self.ops.push_back(DeltaOp::Literal(chunk));
                }
            }
        }
    }

    fn push_copy(&mut self, start: u64, more: usize) {
        if let Some(DeltaOp::Copy { offset, len }) = self.ops.back_mut()
            && *offset + *len as u64 == start
            && *len + more <= COPY_BYTES_MAX
        {
            *len += more;
            return;
        }
        self.ops.push_back(DeltaOp::Copy { offset: start, len: more });
    }
}
