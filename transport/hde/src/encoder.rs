//! Sans-I/O encoder for compressed streams. The caller runs this loop:
//!
//! ```text
//! push content while input_capacity() > 0
//! poll_job(link)                              plans a block for the link's speed and backlog
//!   └─ job.run()                              on any thread; measure its CPU time
//!        └─ handle_encoded(block, cpu_time)   updates estimates, returns the bytes to send
//! ```
//!
//! Only one job runs at a time, because blocks reference earlier ones.

use std::time::Duration;

use bytes::{Buf as _, Bytes};

use crate::block::{self, IntegrityMode};
use crate::codec::Codec;
use crate::job::{BlockTask, Compressor, EncodeJob, EncodedBlock};
use crate::limits::{BLOCK_BYTES_MAX, PENDING_BYTES_MAX};
use crate::planner::{
    BLOCK_SIZES, BlockPlan, BlockPlanner, EncoderOptions, InputComplete, LinkEstimate,
    StreamProgress,
};
use crate::probe::{self, BlockEntropy, EntropyProbe};
use crate::rope::Rope;

/// Compresses one stream, adapting the codec to the content, CPU and link.
#[derive(Debug)]
pub struct StreamEncoder {
    pending: Rope,
    planner: BlockPlanner,
    probe: EntropyProbe,
    checks: IntegrityMode,
    content_len: u64,
    phase: EncodePhase,
    /// The stream's compressor, or `None` while an [`EncodeJob`] is using it.
    compressor: Option<Compressor>,
    fixed: bool,
    stats: EncoderStats,
}

/// Running totals of a stream encoder.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EncoderStats {
    pub content_bytes: u64,
    pub wire_bytes: u64,
    pub cpu_time: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EncodePhase {
    /// More input may be pushed.
    Open,
    /// The input has ended, but blocks remain to be encoded.
    Finishing,
    Ended,
}

/// Whether to encode buffered input immediately, even as a small block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flush {
    Yes,
    No,
}

/// Error pushing input to an encoder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PushError {
    #[error("compression input buffer is full ({0} bytes)")]
    Full(usize),
    #[error("cannot add data to a finished stream")]
    Finished,
}

/// The encoder checks its input in units of this many bytes for data that repeats a single byte,
/// such as zeros. Such data is sent as a byte value and a length. Shorter repetitions are
/// compressed normally.
const RUN_UNIT: usize = 32 << 10;
/// Target transmission time of one uncompressed block, in seconds. Faster links thus get larger
/// blocks, which reduces the per-block overhead.
const PASS_SECONDS: f64 = 2e-3;
/// On links slower than this, the encoder tries to compress even random-looking data. Such data
/// still shrinks if it repeats an earlier part of the stream.
const SLOW_LINK_BYTES_PER_S: f64 = 12.5e6;
/// Threshold on compressed size divided by original size. If random-looking data compresses below
/// this threshold, the encoder stops treating the input as incompressible.
const COMPRESSIBLE_RATIO: f64 = 0.9;
/// While the link is busy, the encoder waits for at least this much input.
const LEN_MIN: usize = BLOCK_SIZES[1];

impl StreamEncoder {
    pub fn new(checks: IntegrityMode, options: EncoderOptions) -> Self {
        Self {
            pending: Rope::default(),
            planner: BlockPlanner::new(options),
            probe: EntropyProbe::default(),
            checks,
            content_len: 0,
            phase: EncodePhase::Open,
            compressor: Some(Compressor::default()),
            fixed: options.fixed.is_some(),
            stats: EncoderStats::default(),
        }
    }

    /// Returns the stream header, which must be sent first.
    pub fn preamble(&self) -> Bytes {
        Bytes::copy_from_slice(&block::preamble(self.checks))
    }

    /// Returns how many more bytes [`Self::push`] accepts.
    pub fn input_capacity(&self) -> usize {
        match self.phase {
            EncodePhase::Open => PENDING_BYTES_MAX.saturating_sub(self.pending.len()),
            EncodePhase::Finishing | EncodePhase::Ended => 0,
        }
    }

    /// Buffers `content` without copying it.
    ///
    /// # Errors
    /// [`PushError`] if `content` exceeds [`Self::input_capacity`] or the stream is finished.
    pub fn push(&mut self, content: Bytes) -> Result<(), PushError> {
        if content.is_empty() {
            return Ok(());
        }
        if self.phase != EncodePhase::Open {
            return Err(PushError::Finished);
        }
        if content.len() > self.input_capacity() {
            return Err(PushError::Full(self.pending.len()));
        }
        self.pending.push(content);
        Ok(())
    }

    /// Marks the end of the input.
    pub fn finish(&mut self) {
        if self.phase == EncodePhase::Open {
            self.phase = EncodePhase::Finishing;
        }
    }

    /// Returns the number of buffered input bytes.
    pub fn pending_bytes(&self) -> usize {
        self.pending.len()
    }

    /// Returns whether the input buffer is empty.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub fn is_ended(&self) -> bool {
        self.phase == EncodePhase::Ended
    }

    pub fn stats(&self) -> EncoderStats {
        self.stats
    }

    /// Returns the next block to compress, or `None` if the send queue is full or more input is
    /// needed. The previous job must have been passed to [`Self::handle_encoded`].
    pub fn poll_job(&mut self, link: LinkEstimate) -> Option<EncodeJob> {
        self.poll_flush(link, Flush::No)
    }

    /// Like [`Self::poll_job`], but with [`Flush::Yes`] it does not wait for more input.
    pub fn poll_flush(&mut self, link: LinkEstimate, flush: Flush) -> Option<EncodeJob> {
        if link.queued_bytes >= BlockPlanner::queue_bytes_max(link, self.stats.wire_bytes) {
            return None;
        }
        let open = self.phase == EncodePhase::Open && flush == Flush::No;
        let complete = if open { InputComplete::No } else { InputComplete::Yes };
        if self.pending.is_empty() {
            return (self.phase == EncodePhase::Finishing).then(|| self.end());
        }
        let is_small = self.pending.len() < LEN_MIN && link.queued_bytes > 0;
        if is_small && complete == InputComplete::No {
            return None;
        }
        let job = self.next_job(complete, link);
        self.content_len += job.content_len() as u64;
        Some(job)
    }

    fn next_job(&mut self, complete: InputComplete, link: LinkEstimate) -> EncodeJob {
        let front = self.pending.front();
        let run = if self.fixed { 0 } else { probe::run(front, RUN_UNIT) };
        if run > 0 {
            let content = self.pending.copy_to_bytes(run);
            return self.job(BlockTask::Fill { len: run }, content);
        }
        let entropy = match self.fixed {
            true => BlockEntropy::Low,
            false => self.probe.classify(&front[..front.len().min(BLOCK_SIZES[2])]),
        };
        let has_time = link.bytes_per_s < SLOW_LINK_BYTES_PER_S;
        if entropy == BlockEntropy::StillHigh || (entropy == BlockEntropy::High && !has_time) {
            let batch_bytes = (link.bytes_per_s * PASS_SECONDS) as usize;
            let len =
                batch_bytes.clamp(BLOCK_SIZES[2], BLOCK_BYTES_MAX).min(self.pending.front().len());
            let content = self.pending.copy_to_bytes(len);
            return self.job(BlockTask::PassThrough, content);
        }
        let active_codec = self.compressor.as_ref().and_then(Compressor::active_codec);
        let remaining_bytes = self.remaining_bytes();
        let progress = StreamProgress {
            content_bytes: self.stats.content_bytes,
            remaining_bytes,
            active_codec,
        };
        let plan = self.planner.plan(self.pending.len(), complete, link, progress);
        let len = match plan.codec {
            // Take an uncompressed block from the first input buffer only, because joining buffers
            // would copy the data.
            Codec::Raw => plan.len.min(self.pending.front().len()),
            _ => plan.len,
        };
        let mut content = self.pending.copy_to_bytes(len);
        if !self.fixed
            && let Some(at) = probe::next_run(&content, RUN_UNIT)
        {
            self.pending.unshift(content.split_off(at));
        }
        let plan = BlockPlan { len: content.len(), ..plan };
        let task = match (entropy, self.planner.alternative(plan, link, self.stats.content_bytes)) {
            (BlockEntropy::High, _) => BlockTask::TryCompress(active_codec.unwrap_or(plan.codec)),
            (_, Some(alternative)) => BlockTask::Compare(plan.codec, alternative),
            (_, None) => BlockTask::Compress(plan.codec),
        };
        self.job(task, content)
    }

    /// Returns an encoding job that tells the receiver to copy `len` bytes from `offset` in its
    /// existing data. The input buffer must be empty.
    pub(crate) fn reference(&mut self, len: usize, offset: u64) -> EncodeJob {
        assert!(self.pending.is_empty(), "buffered input must be encoded before a reference");
        self.content_len += len as u64;
        self.job(BlockTask::Copy { len, offset }, Bytes::new())
    }

    fn end(&mut self) -> EncodeJob {
        self.phase = EncodePhase::Ended;
        self.job(BlockTask::End { content_len: self.content_len }, Bytes::new())
    }

    /// Returns the bytes left to encode if the input has ended.
    fn remaining_bytes(&self) -> Option<u64> {
        (self.phase == EncodePhase::Finishing).then_some(self.pending.len() as u64)
    }

    fn job(&mut self, task: BlockTask, content: Bytes) -> EncodeJob {
        let compressor = self.compressor.take().expect("the previous job returned the compressor");
        let remaining = self.remaining_bytes().map(|remaining| remaining + content.len() as u64);
        EncodeJob { content, task, checks: self.checks, remaining, compressor }
    }

    /// Updates the codec speed and ratio estimates from an encoded block, and returns the block's
    /// header and payload to send.
    pub fn handle_encoded(&mut self, encoded: EncodedBlock, cpu_time: Duration) -> [Bytes; 2] {
        if let BlockTask::Compress(codec) = encoded.task
            && codec != Codec::Raw
        {
            self.planner.handle(codec, encoded.header, cpu_time);
        }
        if let BlockTask::Compare(codec, alternative) = encoded.task {
            let lens = [
                (codec, encoded.body.len()),
                (alternative, encoded.alternative_len.unwrap_or(usize::MAX)),
            ];
            self.planner.handle_compared(self.stats.content_bytes, lens);
        }
        let len = encoded.header.content_len() as f64;
        if matches!(encoded.task, BlockTask::TryCompress(_))
            && (encoded.body.len() as f64) < COMPRESSIBLE_RATIO * len
        {
            self.probe.handle_repeats();
        }
        self.record_encoded(encoded, cpu_time)
    }

    /// Like [`Self::handle_encoded`], but does not update the codec estimates.
    pub(crate) fn record_encoded(
        &mut self,
        encoded: EncodedBlock,
        cpu_time: Duration,
    ) -> [Bytes; 2] {
        let header = encoded.header.encode();
        self.stats.content_bytes += encoded.header.content_len();
        self.stats.wire_bytes += (header.len() + encoded.body.len()) as u64;
        self.stats.cpu_time += cpu_time;
        self.compressor = Some(encoded.compressor);
        [header, encoded.body]
    }
}
