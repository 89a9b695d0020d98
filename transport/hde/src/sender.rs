//! Content in, jobs out, coded blocks back.
//!
//! Pure: time comes in as measurements. The shell's loop:
//!
//! ```text
//! push content while wants() > 0
//! poll_job(link)          how the next block is made, from the link's speed and queue
//!   └─ job.run()             on any thread; measure its processor time
//!        └─ handle_coded(coded, took)   learns; gives what goes to the wire
//! ```
//! One block is coded at a time: it refers to those before it.

use std::time::Duration;

use bytes::{Buf as _, Bytes};

use crate::block::{self, Checks};
use crate::choice::Choice;
use crate::limits::{BLOCK_BYTES_MAX, PENDING_BYTES_MAX};
use crate::planner::{LENS, Link, Options, Plan, Planner, Progress, Whole};
use crate::probe::{self, Look, NoiseProbe};
use crate::rope::Rope;
use crate::work::{Coded, Compressor, Job, Task};

/// Codes one stream.
#[derive(Debug)]
pub struct Sender {
    pending: Rope,
    planner: Planner,
    probe: NoiseProbe,
    checks: Checks,
    content_len: u64,
    phase: Phase,
    /// Away while a block is coded.
    compressor: Option<Compressor>,
    fixed: bool,
    stats: SenderStats,
}

/// What a stream has come to so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SenderStats {
    pub content_bytes: u64,
    pub wire_bytes: u64,
    pub processor_time: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// More content may come.
    Open,
    /// All content is known.
    Finishing,
    Ended,
}

/// Whether to code what is there, however little.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flush {
    Yes,
    No,
}

/// Content that does not fit, or comes after the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PushError {
    #[error("{0} bytes wait for coding already")]
    Full(usize),
    #[error("the content has ended")]
    Finished,
}

/// Runs of one byte are looked for in units of this many bytes: as many pages of a guest as are
/// worth a block of their own.
const RUN_UNIT: usize = 32 << 10;
/// Noise is passed on in blocks that a fast link takes so long for: there each costs more than its bytes.
const PASS_SECONDS: f64 = 2e-3;
/// On a slower link there is time to look whether noise repeats what came before, as copies of a compressed file do.
const TRIED_BYTES_PER_S: f64 = 12.5e6;
/// It does when it shrinks to less than this share.
const REPEATS: f64 = 0.9;
/// A block of less is worth waiting for more content, while the link is busy.
const LEN_MIN: usize = LENS[1];

impl Sender {
    pub fn new(checks: Checks, options: Options) -> Self {
        Self {
            pending: Rope::default(),
            planner: Planner::new(options),
            probe: NoiseProbe::default(),
            checks,
            content_len: 0,
            phase: Phase::Open,
            compressor: Some(Compressor::default()),
            fixed: options.fixed.is_some(),
            stats: SenderStats::default(),
        }
    }

    /// The first bytes of the stream.
    pub fn preamble(&self) -> Bytes {
        Bytes::copy_from_slice(&block::preamble(self.checks))
    }

    /// How much more content it can use.
    pub fn wants(&self) -> usize {
        match self.phase {
            Phase::Open => PENDING_BYTES_MAX.saturating_sub(self.pending.len()),
            Phase::Finishing | Phase::Ended => 0,
        }
    }

    /// Takes the next content; keep to [`Self::wants`]. Large pieces are not copied.
    pub fn push(&mut self, content: Bytes) -> Result<(), PushError> {
        if content.is_empty() {
            return Ok(());
        }
        if self.phase != Phase::Open {
            return Err(PushError::Finished);
        }
        if content.len() > self.wants() {
            return Err(PushError::Full(self.pending.len()));
        }
        self.pending.push(content);
        Ok(())
    }

    /// No content follows.
    pub fn finish(&mut self) {
        if self.phase == Phase::Open {
            self.phase = Phase::Finishing;
        }
    }

    /// Content that waits for coding.
    pub fn pending_bytes(&self) -> usize {
        self.pending.len()
    }

    /// Whether no content waits for coding.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub fn is_ended(&self) -> bool {
        self.phase == Phase::Ended
    }

    pub fn stats(&self) -> SenderStats {
        self.stats
    }

    /// The next block to code; `None` when there is nothing to code, the link has enough to do, or
    /// more content is worth waiting for. The one before must have been handled.
    pub fn poll_job(&mut self, link: Link) -> Option<Job> {
        self.poll_flush(link, Flush::No)
    }

    /// As [`Self::poll_job`]; with [`Flush::Yes`] it waits for no more content.
    pub fn poll_flush(&mut self, link: Link, flush: Flush) -> Option<Job> {
        if link.queued_bytes >= Planner::queue_bytes_max(link, self.stats.wire_bytes) {
            return None;
        }
        let open = self.phase == Phase::Open && flush == Flush::No;
        let whole = if open { Whole::No } else { Whole::Yes };
        if self.pending.is_empty() {
            return (self.phase == Phase::Finishing).then(|| self.end());
        }
        let scarce = self.pending.len() < LEN_MIN && link.queued_bytes > 0;
        if scarce && whole == Whole::No {
            return None;
        }
        let job = self.next_job(whole, link);
        self.content_len += job.content_len() as u64;
        Some(job)
    }

    fn next_job(&mut self, whole: Whole, link: Link) -> Job {
        let front = self.pending.front();
        let run = if self.fixed { 0 } else { probe::run(front, RUN_UNIT) };
        if run > 0 {
            let content = self.pending.copy_to_bytes(run);
            return self.job(Task::Fill { len: run }, content);
        }
        let look = match self.fixed {
            true => Look::Plain,
            false => self.probe.look(&front[..front.len().min(LENS[2])]),
        };
        let has_time = link.bytes_per_s < TRIED_BYTES_PER_S;
        if look == Look::SameNoise || (look == Look::Noise && !has_time) {
            let soon = (link.bytes_per_s * PASS_SECONDS) as usize;
            let len = soon.clamp(LENS[2], BLOCK_BYTES_MAX).min(self.pending.front().len());
            let content = self.pending.copy_to_bytes(len);
            return self.job(Task::Pass, content);
        }
        let running = self.compressor.as_ref().and_then(Compressor::running);
        let left_bytes = self.left_bytes();
        let progress = Progress { content_bytes: self.stats.content_bytes, left_bytes, running };
        let plan = self.planner.plan(self.pending.len(), whole, link, progress);
        let len = match plan.choice {
            // As it came: to join pieces is to copy them.
            Choice::Raw => plan.len.min(self.pending.front().len()),
            _ => plan.len,
        };
        let mut content = self.pending.copy_to_bytes(len);
        if !self.fixed
            && let Some(at) = probe::next_run(&content, RUN_UNIT)
        {
            self.pending.unshift(content.split_off(at));
        }
        let plan = Plan { len: content.len(), ..plan };
        let task = match (look, self.planner.rival(plan, link, self.stats.content_bytes)) {
            (Look::Noise, _) => Task::Try(running.unwrap_or(plan.choice)),
            (_, Some(rival)) => Task::Compare(plan.choice, rival),
            (_, None) => Task::Code(plan.choice),
        };
        self.job(task, content)
    }

    /// A reference to `len` bytes of the peer's base. What was pushed before must have been taken.
    pub(crate) fn reference(&mut self, len: usize, offset: u64) -> Job {
        assert!(self.pending.is_empty(), "content is coded in order");
        self.content_len += len as u64;
        self.job(Task::Copy { len, offset }, Bytes::new())
    }

    fn end(&mut self) -> Job {
        self.phase = Phase::Ended;
        self.job(Task::End { content_len: self.content_len }, Bytes::new())
    }

    /// All content that waits for coding, once no more can come.
    fn left_bytes(&self) -> Option<u64> {
        (self.phase == Phase::Finishing).then_some(self.pending.len() as u64)
    }

    fn job(&mut self, task: Task, content: Bytes) -> Job {
        let compressor = self.compressor.take().expect("the block before was handled");
        let left = self.left_bytes().map(|left| left + content.len() as u64);
        Job { content, task, checks: self.checks, left, compressor }
    }

    /// Learns from a block that was coded in `took` of processor time, and gives what goes to the wire.
    pub fn handle_coded(&mut self, coded: Coded, took: Duration) -> [Bytes; 2] {
        if let Task::Code(choice) = coded.task
            && choice != Choice::Raw
        {
            self.planner.handle(choice, coded.header, took);
        }
        if let Task::Compare(choice, rival) = coded.task {
            let lens = [(choice, coded.body.len()), (rival, coded.rival_len.unwrap_or(usize::MAX))];
            self.planner.handle_compared(self.stats.content_bytes, lens);
        }
        let len = coded.header.content_len() as f64;
        if matches!(coded.task, Task::Try(_)) && (coded.body.len() as f64) < REPEATS * len {
            self.probe.handle_repeats();
        }
        self.count(coded, took)
    }

    /// As [`Self::handle_coded`], without learning.
    pub(crate) fn count(&mut self, coded: Coded, took: Duration) -> [Bytes; 2] {
        let header = coded.header.encode();
        self.stats.content_bytes += coded.header.content_len();
        self.stats.wire_bytes += (header.len() + coded.body.len()) as u64;
        self.stats.processor_time += took;
        self.compressor = Some(coded.compressor);
        [header, coded.body]
    }
}
