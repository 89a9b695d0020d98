//! The work on one block: what takes processor time, done wherever the shell wants it done.

use bytes::Bytes;
use zstd::zstd_safe::zstd_sys::ZSTD_EndDirective;
use zstd::zstd_safe::{CCtx, CParameter, InBuffer, OutBuffer, ResetDirective};

use crate::block::{Checks, Header, Place};
use crate::choice::Choice;
use crate::limits::WINDOW_LOG_MAX;

/// A block to be coded. [`Job::run`] does it, on any thread.
#[derive(Debug)]
pub struct Job {
    pub(crate) content: Bytes,
    pub(crate) task: Task,
    pub(crate) checks: Checks,
    /// Bytes of the stream's content from here on, once that is known.
    pub(crate) left: Option<u64>,
    pub(crate) compressor: Compressor,
}

/// What is to be done with a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Task {
    Code(Choice),
    /// The same, and with a second choice whose block is only measured.
    Compare(Choice, Choice),
    /// It looks like noise, but may repeat what came long before.
    Try(Choice),
    /// Compression was not tried: it is noise.
    Pass,
    Fill {
        len: usize,
    },
    Copy {
        len: usize,
        offset: u64,
    },
    End {
        content_len: u64,
    },
}

/// A coded block, for [`crate::Sender::handle_coded`].
#[derive(Debug)]
pub struct Coded {
    pub(crate) header: Header,
    /// The content itself where it was not compressed, not a copy.
    pub(crate) body: Bytes,
    pub(crate) task: Task,
    /// What the second choice of a comparison has made of the content.
    pub(crate) rival_len: Option<usize>,
    pub(crate) compressor: Compressor,
}

/// What compresses the blocks of one stream, with what it remembers of them.
#[derive(Default)]
pub(crate) struct Compressor {
    zstd: Option<CCtx<'static>>,
    /// The level of the zstd stream that the peer follows.
    level: Option<i8>,
    out: Vec<u8>,
}

impl std::fmt::Debug for Compressor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Compressor")
            .field("level", &self.level)
            .field("bytes", &self.bytes())
            .finish_non_exhaustive()
    }
}

/// A compressed block must be smaller than this share of its content, or the time to expand it is
/// not worth it.
const WORTH: f64 = 0.985;

impl Compressor {
    /// Memory that it holds.
    pub(crate) fn bytes(&self) -> usize {
        self.out.capacity() + self.zstd.as_ref().map_or(0, CCtx::sizeof)
    }

    /// The choice that finds what earlier blocks have in common with the next.
    pub(crate) fn running(&self) -> Option<Choice> {
        self.level.map(Choice::Zstd)
    }

    /// The block for `content`, when compressing it is worth it.
    fn compress(
        &mut self,
        choice: Choice,
        content: &[u8],
        left: Option<u64>,
        checks: Checks,
    ) -> Option<(Header, Bytes)> {
        let len = content.len();
        let check = || (checks == Checks::PerBlock).then(|| crc32c::crc32c(content));
        match choice {
            Choice::Raw => None,
            Choice::Lz4 => {
                let bound = lz4_flex::block::get_maximum_output_size(len);
                if self.out.len() < bound {
                    // Pages that nothing is written to are never there.
                    self.out = vec![0; bound];
                }
                let payload_len = lz4_flex::block::compress_into(content, &mut self.out).ok()?;
                let payload = self.payload(payload_len, len)?;
                Some((Header::Lz4 { len, payload_len, check: check() }, payload))
            }
            Choice::Zstd(level) => {
                let place = if self.level == Some(level) { Place::Later } else { Place::First };
                // Until the peer is sure to get this block, it cannot go on with the stream.
                self.level = None;
                if place == Place::First {
                    self.begin(level, left)?;
                }
                let payload_len = self.go_on(content)?;
                let payload = match place {
                    Place::First => self.payload(payload_len, len)?,
                    // A stream is worth more than the time to expand a block that did not shrink.
                    Place::Later => Bytes::copy_from_slice(&self.out[..payload_len]),
                };
                self.level = Some(level);
                Some((Header::Zstd { place, len, payload_len, check: check() }, payload))
            }
        }
    }

    /// Begins a zstd stream for at most `left` bytes, where that is known: short ones have small tables.
    fn begin(&mut self, level: i8, left: Option<u64>) -> Option<()> {
        let zstd = match &mut self.zstd {
            Some(zstd) => zstd,
            none => none.insert(CCtx::try_create()?),
        };
        zstd.reset(ResetDirective::SessionOnly).ok()?;
        zstd.set_parameter(CParameter::CompressionLevel(level.into())).ok()?;
        zstd.set_parameter(CParameter::WindowLog(window_log(level))).ok()?;
        zstd.set_parameter(CParameter::HashLog(hash_log(level, left))).ok()?;
        zstd.set_parameter(CParameter::ContentSizeFlag(false)).ok()?;
        zstd.set_pledged_src_size(left).ok().map(drop)
    }

    /// Appends `content` to the zstd stream; gives how many bytes of output that makes.
    fn go_on(&mut self, content: &[u8]) -> Option<usize> {
        let zstd = self.zstd.as_mut()?;
        self.out.clear();
        self.out.reserve(zstd::zstd_safe::compress_bound(content.len()));
        let mut output = OutBuffer::around(&mut self.out);
        let mut input = InBuffer::around(content);
        let left = zstd.compress_stream2(&mut output, &mut input, ZSTD_EndDirective::ZSTD_e_flush);
        (left == Ok(0) && input.pos() == content.len()).then(|| output.pos())
    }

    /// What was written, if it is worth the time to expand it.
    fn payload(&self, payload_len: usize, content_len: usize) -> Option<Bytes> {
        let worth = (payload_len as f64) < content_len as f64 * WORTH;
        worth.then(|| Bytes::copy_from_slice(&self.out[..payload_len]))
    }
}

/// How far back a level refers, as a power of two; 0 for its own habit. The fastest find little at a distance, and
/// leave the processor's cache for it.
fn window_log(level: i8) -> u32 {
    match level {
        ..=1 => 0,
        2..=16 => WINDOW_LOG_MAX - 1,
        _ => WINDOW_LOG_MAX,
    }
}

/// Entries of a level's hash table, as a power of two; 0 for its own habit. That is two for each byte of a short content,
/// and to clear them takes as long as to code it. One for every fourth byte finds as much.
fn hash_log(level: i8, left: Option<u64>) -> u32 {
    let habit = match level {
        ..=2 => return 0,
        3 => 17,
        4 => 18,
        5 | 6 => 19,
        7 | 8 => 20,
        _ => 21,
    };
    let enough = left.map(|left| (left / 4).max(1 << 14).ilog2());
    enough.filter(|enough| *enough < habit).unwrap_or(0)
}

/// Bytes of `content` alone when it is coded with `choice`; `None` when it does not shrink.
fn coded_len(choice: Choice, content: &[u8]) -> Option<usize> {
    let left = Some(content.len() as u64);
    let (_, payload) = Compressor::default().compress(choice, content, left, Checks::ByDigest)?;
    Some(payload.len())
}

impl Job {
    /// Content that it stands for.
    pub fn content_len(&self) -> usize {
        match self.task {
            Task::Fill { len } | Task::Copy { len, .. } => len,
            _ => self.content.len(),
        }
    }

    /// Whether there is more to do than to look at the content.
    pub fn compresses(&self) -> bool {
        matches!(self.task, Task::Code(choice) | Task::Compare(choice, _) | Task::Try(choice) if choice != Choice::Raw)
    }

    /// Does the work. Its processor time is what [`crate::Sender::handle_coded`] wants to know.
    pub fn run(self) -> Coded {
        let Self { content, task, checks, left, mut compressor } = self;
        let rival_len = match task {
            Task::Compare(_, rival) => coded_len(rival, &content),
            _ => None,
        };
        let (header, body) = match task {
            Task::End { content_len } => (Header::End { content_len }, Bytes::new()),
            Task::Fill { len } => (Header::Fill { len, byte: content[0] }, Bytes::new()),
            Task::Copy { len, offset } => (Header::Copy { len, offset }, Bytes::new()),
            Task::Pass => (Header::Raw { len: content.len() }, content),
            Task::Code(choice) | Task::Compare(choice, _) | Task::Try(choice) => {
                let compressed = compressor.compress(choice, &content, left, checks);
                compressed.unwrap_or((Header::Raw { len: content.len() }, content))
            }
        };
        Coded { header, body, task, rival_len, compressor }
    }
}
