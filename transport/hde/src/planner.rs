//! Which choice the next block is coded with, and how much content goes into it.
//!
//! Coding, sending and expanding run at the same time, so the slowest of them sets the pace. For each choice
//! it is worked out when the peer would have the next stretch of the content, from what the choice costs and
//! brings on this stream, from what waits for the link already, and from what is lost by beginning anew: a zstd
//! stream of another level knows nothing of what came before. The soonest is taken, block by block: while much
//! waits for the link there is time for a stronger level, and when it runs dry a faster one takes over.

use std::time::Duration;

use crate::block::{Header, Place};
use crate::choice::{COUNT, Choice, PRIORS};
use crate::estimate::{Estimate, Estimates};
use crate::limits::{BLOCK_BYTES_MAX, COMPRESSOR_BYTES_MAX, QUEUE_BYTES_MAX, WINDOW_LOG_MAX};
use crate::rivalry::Rivalry;

/// What is known of the way to the peer.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Link {
    /// What it takes, in bytes per second.
    pub bytes_per_s: f64,
    /// Coded bytes that still wait for it.
    pub queued_bytes: usize,
}

/// What one sender may use.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Memory of the compressor, at most [`COMPRESSOR_BYTES_MAX`]. While a block is coded twice to compare levels there is a
    /// second one, of zstd 6 at most.
    pub compressor_bytes_max: usize,
    /// Only this choice: for comparisons.
    pub fixed: Option<Choice>,
}

impl Default for Options {
    fn default() -> Self {
        Self { compressor_bytes_max: COMPRESSOR_BYTES_MAX, fixed: None }
    }
}

/// How the next block is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) choice: Choice,
    pub(crate) len: usize,
}

/// Plans blocks, and learns from those that were coded.
#[derive(Debug, Clone)]
pub(crate) struct Planner {
    estimates: Estimates,
    rivalry: Rivalry,
    /// What the stream's first block came to, which had nothing to refer to.
    first_bytes: f64,
    options: Options,
}

/// How far a stream has come.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Progress {
    pub(crate) content_bytes: u64,
    /// Content that has yet to be coded, once the stream's end is known. Only then tables can be made to fit.
    pub(crate) left_bytes: Option<u64>,
    /// The choice that finds what the next block has in common with those before it; others begin anew.
    pub(crate) running: Option<Choice>,
}

/// Lengths of blocks. The first is so short that a link of any speed soon has something to do.
pub(crate) const LENS: [usize; 5] = [32 << 10, 128 << 10, 256 << 10, 1 << 20, BLOCK_BYTES_MAX];
/// What is learnt from: a shorter piece tells more of what was around it than of its kind.
const LEARNT_FROM_BYTES_MIN: f64 = (16 << 10) as f64;
/// The queue is full with this share of the time that the stream has kept the link busy for: short
/// streams have no time to fill a long one,
const QUEUE_SHARE: f64 = 0.5;
/// and long ones need it for slow levels to work behind.
const QUEUE_SECONDS_MIN: f64 = 0.02;
const QUEUE_SECONDS_MAX: f64 = 4.0;
/// What a block costs beside its bytes: it matters where a link takes gigabytes a second.
const BLOCK_SECONDS: f64 = 20e-6;
/// How much longer coding is taken to last: a link that runs dry costs more than a stronger level brings.
const CAUTION: f64 = 1.2;
/// The same for a zstd stream that has yet to begin: fast levels are closer to each other than two blocks are, and going
/// to and fro between them makes each of them slower.
const CAUTION_ANEW: f64 = 1.4;
/// What a compressor has beside its tables.
const BUFFER_BYTES: usize = 3 << 20;
/// Those take so many bytes at most for each of the content that it knows to be left,
const TABLE_SHARE: f64 = 2.0;
/// and it makes so many a second.
const TABLE_BYTES_PER_S: f64 = 3.3e9;
/// Share of all that was sent which comes again, where copies are kept: the mean of many contents without any and some
/// that are full of them.
const COPIES: f64 = 0.05;
/// Share of a short stream's beginning that what follows would refer to.
const RECALLED: f64 = 1.0 / 3.0;
/// How far a plan looks ahead.
const AHEAD_BYTES_MAX: u64 = 32 << 20;

impl Planner {
    pub(crate) fn new(options: Options) -> Self {
        Self {
            estimates: Estimates::default(),
            rivalry: Rivalry::default(),
            first_bytes: 0.0,
            options,
        }
    }

    /// Coded bytes that may wait for the link before coding pauses, after `sent_bytes`.
    pub(crate) fn queue_bytes_max(link: Link, sent_bytes: u64) -> usize {
        let seconds = QUEUE_SHARE * sent_bytes as f64 / link.bytes_per_s;
        let bytes = link.bytes_per_s * seconds.clamp(QUEUE_SECONDS_MIN, QUEUE_SECONDS_MAX);
        (bytes as usize).clamp(128 << 10, QUEUE_BYTES_MAX)
    }

    /// Plans a block of at most `pending` bytes; `whole` when nothing follows them: the choice with which the
    /// peer has the content ahead soonest.
    pub(crate) fn plan(
        &self,
        pending: usize,
        whole: Whole,
        link: Link,
        progress: Progress,
    ) -> Plan {
        if let Some(choice) = self.options.fixed {
            return Plan { choice, len: pending.min(len_of(choice)) };
        }
        let ahead = match whole {
            // Nothing is known of this content: find out, quickly. That takes two blocks, for the first has nothing to
            // refer to.
            _ if progress.content_bytes <= LENS[0] as u64 => pending.min(LENS[0]),
            Whole::Yes => pending,
            // A stream that has come far goes on for long.
            Whole::No => pending.max(progress.content_bytes.min(AHEAD_BYTES_MAX) as usize),
        };
        let mut best = (f64::INFINITY, Plan { choice: Choice::Raw, len: pending });
        for at in self.usable(progress.content_bytes) {
            let choice = PRIORS[at].choice;
            for len in LENS.into_iter().filter(|len| *len <= len_of(choice)) {
                let len = len.min(pending);
                let seconds = self.seconds(at, len, ahead as f64, link, progress);
                if seconds < best.0 {
                    best = (seconds, Plan { choice, len });
                }
            }
        }
        best.1
    }

    /// How long it takes until the peer has `ahead` more bytes, all coded with the choice at `at` in blocks of
    /// `len`. Coding, sending and expanding go on at the same time, so the slowest of them decides.
    fn seconds(&self, at: usize, len: usize, ahead: f64, link: Link, progress: Progress) -> f64 {
        let choice = PRIORS[at].choice;
        let Estimate { seconds_per_byte: coding, ratio } = self.estimates.of(at);
        let expanding = PRIORS[at].expanding_seconds_per_byte(ratio);
        let bytes_per_s = link.bytes_per_s.max(1.0);
        let (sending, len) = (ratio / bytes_per_s, len as f64);
        // How often it begins with nothing to refer to, and the time to make tables.
        let (anew, tables, caution) = match choice {
            Choice::Raw => (0.0, 0.0, CAUTION),
            Choice::Lz4 => (ahead / len, 0.0, CAUTION),
            // It can still be left when the link does run dry.
            Choice::Zstd(_) if progress.running == Some(choice) => (0.0, 0.0, 1.0),
            // All of the stream will have use of them.
            Choice::Zstd(_) if progress.content_bytes == 0 => (0.0, 0.0, CAUTION),
            Choice::Zstd(_) => {
                let tables = choice.compressor_bytes().saturating_sub(BUFFER_BYTES) as f64;
                let left = progress.left_bytes.map_or(f64::INFINITY, |left| left as f64);
                let tables = tables.min(TABLE_SHARE * left);
                (1.0, BLOCK_SECONDS + tables / TABLE_BYTES_PER_S, CAUTION_ANEW)
            }
        };
        let forgotten = memory_bytes(choice, progress.content_bytes as f64);
        // Content that all but repeats itself has to say once more what it is that it repeats.
        let repeated = self.first_bytes - ratio * LENS[0] as f64;
        let lost = anew * (forgotten * ratio).max(repeated) / bytes_per_s;
        let blocks = BLOCK_SECONDS * ahead / len;

        // The link and the peer begin when the first block is coded.
        let begin = (link.queued_bytes as f64 / bytes_per_s).max(tables + coding * len);
        let coded = tables + caution * coding * ahead + blocks + (sending + expanding) * len;
        let sent = begin + sending * ahead + lost + blocks + expanding * len;
        let expanded = begin + sending * len + expanding * ahead;
        coded.max(sent).max(expanded)
    }

    /// What else to code a block with, only to compare: the link has to have work for twice as long as both take.
    pub(crate) fn rival(&self, plan: Plan, link: Link, content_bytes: u64) -> Option<Choice> {
        let rival = self.rivalry.rival(plan.choice, content_bytes)?;
        let seconds_per_byte =
            |choice: Choice| Some(self.estimates.of(choice.index()?).seconds_per_byte);
        let seconds = (seconds_per_byte(plan.choice)? + seconds_per_byte(rival)?) * plan.len as f64;
        let has_time = link.queued_bytes as f64 > 2.0 * seconds * link.bytes_per_s;
        (self.options.fixed.is_none() && plan.len >= LENS[2] && has_time).then_some(rival)
    }

    /// A block after so much content came to these bytes with the planned choice and with its rival.
    pub(crate) fn handle_compared(&mut self, content_bytes: u64, coded: [(Choice, usize); 2]) {
        self.rivalry.handle_compared(content_bytes, coded);
    }

    /// Learns from a block that was coded with `choice`, in `took` of processor time.
    pub(crate) fn handle(&mut self, choice: Choice, header: Header, took: Duration) {
        let len = header.content_len() as f64;
        let Some(at) = choice.index().filter(|_| len >= LEARNT_FROM_BYTES_MIN) else { return };
        // The first of a stream takes time to make tables as well, and has nothing to refer to.
        let is_first = matches!(header, Header::Zstd { place: Place::First, .. });
        if is_first && len <= LENS[0] as f64 {
            self.first_bytes = header.body_len() as f64;
            return;
        }
        self.estimates.handle_ratio(at, header.body_len() as f64 / len);
        let seconds_per_byte = took.as_secs_f64() / len;
        if !is_first || seconds_per_byte < self.estimates.of(at).seconds_per_byte {
            self.estimates.handle_seconds(at, seconds_per_byte);
        }
    }

    fn usable(&self, content_bytes: u64) -> impl Iterator<Item = usize> {
        let max = self.options.compressor_bytes_max.min(COMPRESSOR_BYTES_MAX);
        let is_usable = move |choice: Choice| {
            choice.compressor_bytes() <= max && self.rivalry.allows(choice, content_bytes)
        };
        (0..COUNT).filter(move |at| is_usable(PRIORS[*at].choice))
    }
}

/// Whether more content may follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Whole {
    Yes,
    No,
}

/// The longest block that suits a choice.
pub(crate) fn len_of(choice: Choice) -> usize {
    match choice {
        Choice::Raw => LENS[4],
        Choice::Lz4 => LENS[2],
        // Longer ones find no more, for they go on where the last has ended.
        Choice::Zstd(_) => LENS[3],
    }
}

/// How much more content a choice could code with the bytes that it loses where it knows nothing of the `so_far` bytes
/// that came before: measured on disk images.
fn memory_bytes(choice: Choice, so_far: f64) -> f64 {
    let kib = match choice {
        Choice::Raw => 0,
        Choice::Lz4 | Choice::Zstd(..=1) => 4,
        Choice::Zstd(..=5) => 20,
        Choice::Zstd(..=8) => 60,
        Choice::Zstd(..=16) => 200,
        Choice::Zstd(_) => 400,
    };
    // Most content repeats what came just before it. Some is full of copies of what came long ago.
    let copies = match choice {
        Choice::Zstd(2..) => COPIES * so_far.min(f64::from(1 << WINDOW_LOG_MAX)),
        _ => 0.0,
    };
    (f64::from(kib << 10) + copies).min(RECALLED * so_far)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn plan(planner: &Planner, mbit: f64, queued_bytes: usize, running: Option<Choice>) -> Choice {
        let link = Link { bytes_per_s: mbit * 1e6 / 8.0, queued_bytes };
        let progress = Progress { content_bytes: 64 << 20, left_bytes: None, running };
        planner.plan(8 * MIB, Whole::No, link, progress).choice
    }

    fn level(choice: Choice) -> i8 {
        match choice {
            Choice::Zstd(level) => level,
            Choice::Raw | Choice::Lz4 => i8::MIN,
        }
    }

    #[test]
    fn the_slower_the_link_the_stronger_the_level() {
        let planner = Planner::new(Options::default());
        let levels = [2e4, 500.0, 50.0, 5.0].map(|mbit| level(plan(&planner, mbit, 0, None)));
        assert!(levels.is_sorted() && levels[1] < levels[2] && levels[2] < levels[3], "{levels:?}");
    }

    #[test]
    fn what_waits_for_the_link_gives_time_for_a_stronger_level() {
        let planner = Planner::new(Options::default());
        let (dry, full) = (plan(&planner, 50.0, 0, None), plan(&planner, 50.0, 8 * MIB, None));
        assert!(level(full) > level(dry), "{full} {dry}");
    }

    #[test]
    fn the_first_block_of_a_stream_is_not_taken_for_what_follows() {
        let mut planner = Planner::new(Options::default());
        let ratio = |planner: &Planner| planner.estimates.of(COUNT - 1).ratio;
        let before = ratio(&planner);
        let block = |place| Header::Zstd { place, len: LENS[0], payload_len: 300, check: None };
        planner.handle(Choice::Zstd(3), block(Place::First), Duration::from_micros(50));
        assert!((ratio(&planner) - before).abs() < f64::EPSILON);
        planner.handle(Choice::Zstd(3), block(Place::Later), Duration::from_micros(50));
        assert!(ratio(&planner) < before / 5.0);
    }

    #[test]
    fn content_that_repeats_a_long_beginning_is_not_begun_anew_for_a_small_gain() {
        let stays = |first_len| {
            let mut planner = Planner::new(Options::default());
            let (choice, took) = (Choice::Zstd(2), Duration::from_micros(500));
            let block =
                |place, len, payload_len| Header::Zstd { place, len, payload_len, check: None };
            planner.handle(choice, block(Place::First, LENS[0], first_len), took);
            (0..20).for_each(|_| planner.handle(choice, block(Place::Later, MIB, 4_000), took));
            let link = Link { bytes_per_s: 5e6 / 8.0, queued_bytes: 100_000 };
            let progress =
                Progress { content_bytes: 3 << 20, left_bytes: None, running: Some(choice) };
            planner.plan(8 * MIB, Whole::No, link, progress).choice == choice
        };
        assert_eq!([200, 18_000].map(stays), [false, true]);
    }

    #[test]
    fn a_link_does_not_run_dry_while_large_tables_are_made() {
        let link = Link { bytes_per_s: 50e6 / 8.0, queued_bytes: LENS[0] };
        let compressor_bytes = |left_bytes| {
            let progress = Progress { content_bytes: LENS[0] as u64, left_bytes, running: None };
            let plan = Planner::new(Options::default()).plan(LENS[0], Whole::Yes, link, progress);
            plan.choice.compressor_bytes()
        };
        assert!(compressor_bytes(None) <= 16 * MIB, "it is only flushed");
        assert!(compressor_bytes(Some(LENS[0] as u64)) > 16 * MIB, "at its end tables are small");
    }

    #[test]
    fn a_level_is_not_left_for_one_that_is_hardly_better() {
        let planner = Planner::new(Options::default());
        let best = plan(&planner, 50.0, MIB, None);
        let near = Choice::Zstd(level(best) - 1);
        assert_eq!(plan(&planner, 50.0, MIB, Some(near)), near, "and not {best}");
        assert_ne!(plan(&planner, 50.0, MIB, Some(Choice::Zstd(1))), Choice::Zstd(1));
    }
}
