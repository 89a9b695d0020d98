//! Selects the codec and size of the next block.
//!
//! Compression, transmission and decompression form a pipeline limited by its slowest stage. The
//! planner picks the codec with the shortest estimated delivery time. The estimate uses the codec's
//! speed and ratio, and the bytes waiting to be sent. Changing the zstd level has an extra cost,
//! because it discards zstd's window.
//!
//! A long send queue leaves time for stronger compression. An idle link favours faster codecs.

use std::time::Duration;

use crate::block::{BlockHeader, ZstdPosition};
use crate::codec::{CODEC_COUNT, Codec, PRIORS};
use crate::estimate::{CodecEstimate, CodecEstimator};
use crate::inversion::InversionDetector;
use crate::limits::{BLOCK_BYTES_MAX, COMPRESSOR_BYTES_MAX, QUEUE_BYTES_MAX, WINDOW_LOG_MAX};

/// Current bandwidth and backlog of the link to the peer.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct LinkEstimate {
    /// Bandwidth in bytes per second.
    pub bytes_per_s: f64,
    /// Compressed bytes that are waiting to be sent.
    pub queued_bytes: usize,
}

/// Resource limits for a stream encoder.
#[derive(Debug, Clone, Copy)]
pub struct EncoderOptions {
    /// Compressor memory limit in bytes, at most [`COMPRESSOR_BYTES_MAX`]. It excludes a second
    /// compressor (up to zstd 6) that is used briefly to compare compression levels.
    pub compressor_bytes_max: usize,
    /// Forces one codec, for benchmarks and tests.
    pub fixed: Option<Codec>,
}

impl Default for EncoderOptions {
    fn default() -> Self {
        Self { compressor_bytes_max: COMPRESSOR_BYTES_MAX, fixed: None }
    }
}

/// Codec and uncompressed size of the next block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BlockPlan {
    pub(crate) codec: Codec,
    pub(crate) len: usize,
}

/// Selects the codec and size of each block to compress, and learns each codec's speed and ratio
/// from the results.
#[derive(Debug, Clone)]
pub(crate) struct BlockPlanner {
    estimates: CodecEstimator,
    inversion: InversionDetector,
    /// Compressed size of the stream's first block, which had no history to reference.
    first_bytes: f64,
    options: EncoderOptions,
}

/// How much input the encoder has compressed, how much remains, and which codec is in use.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StreamProgress {
    pub(crate) content_bytes: u64,
    /// Bytes left to compress, once the end of the input is known. It lets zstd use smaller tables.
    pub(crate) remaining_bytes: Option<u64>,
    /// Codec of the current zstd stream. Switching to another codec loses the ability to reference
    /// earlier blocks.
    pub(crate) active_codec: Option<Codec>,
}

/// Allowed sizes of a compression block, in bytes. A block is sent only once it is fully
/// compressed, so small blocks let transmission start sooner.
pub(crate) const BLOCK_SIZES: [usize; 5] =
    [32 << 10, 128 << 10, 256 << 10, 1 << 20, BLOCK_BYTES_MAX];
/// Minimum block size for measuring a codec's speed and compression ratio. Smaller blocks give
/// unreliable measurements.
const SAMPLE_BYTES_MIN: f64 = (16 << 10) as f64;
/// Limits how far compression runs ahead of the network. The compressed data waiting to be sent may
/// be this fraction of the stream's total output so far. The limit thus starts small and grows
/// during the transfer.
const QUEUE_SHARE: f64 = 0.5;
/// Compression may run at least this far ahead of the network, measured in seconds of transmission.
/// The allowance grows during a transfer, so that the link stays busy while a slow zstd level
/// compresses the next block.
const QUEUE_SECONDS_MIN: f64 = 0.02;
const QUEUE_SECONDS_MAX: f64 = 4.0;
/// Estimated overhead in seconds of processing one block, regardless of its size. It makes fast
/// links favour large blocks.
const BLOCK_SECONDS: f64 = 20e-6;
/// Safety factor on the estimated compression time. It favours faster codecs: a codec that is too
/// slow leaves the link idle, which outweighs its slightly smaller output.
const CPU_MARGIN: f64 = 1.2;
/// Multiplies the estimated compression time of zstd levels other than the one in use. Without this
/// penalty, measurement noise would make the encoder keep switching between similar levels.
const CPU_MARGIN_RESTART: f64 = 1.4;
/// Approximate size of a zstd compressor's buffers. The rest of its memory is assumed to be lookup
/// tables, which take time to initialize.
const BUFFER_BYTES: usize = 3 << 20;
/// Upper bound on the size of zstd's match tables, in bytes per byte of remaining input.
const TABLE_SHARE: f64 = 2.0;
/// Rate at which zstd initializes its match tables.
const TABLE_BYTES_PER_S: f64 = 3.3e9;
/// Assumed fraction of recent input that appears again later in the stream. It is used to estimate
/// how much compression is lost when zstd's history is discarded.
const DUPLICATE_SHARE: f64 = 0.05;
/// Restarting a compressor discards its history, so later data compresses worse. The estimated loss
/// in bytes is capped at this fraction of the input so far, because a short stream has little
/// history to lose.
const HISTORY_SHARE: f64 = 1.0 / 3.0;
/// The encoder picks the codec that would deliver the remaining input soonest. If the input's
/// length is unknown, it guesses how many bytes remain. This constant caps that guess.
const AHEAD_BYTES_MAX: u64 = 32 << 20;

impl BlockPlanner {
    pub(crate) fn new(options: EncoderOptions) -> Self {
        Self {
            estimates: CodecEstimator::default(),
            inversion: InversionDetector::default(),
            first_bytes: 0.0,
            options,
        }
    }

    /// Returns how many compressed bytes may wait to be sent before compression pauses. The limit
    /// grows with `sent_bytes`, the stream's output so far.
    pub(crate) fn queue_bytes_max(link: LinkEstimate, sent_bytes: u64) -> usize {
        let seconds = QUEUE_SHARE * sent_bytes as f64 / link.bytes_per_s;
        let bytes = link.bytes_per_s * seconds.clamp(QUEUE_SECONDS_MIN, QUEUE_SECONDS_MAX);
        (bytes as usize).clamp(128 << 10, QUEUE_BYTES_MAX)
    }

    /// Chooses the codec and size of the next block to compress, so as to minimize the estimated
    /// transfer time. `pending` is the number of buffered input bytes, which limits the block size.
    pub(crate) fn plan(
        &self,
        pending: usize,
        complete: InputComplete,
        link: LinkEstimate,
        progress: StreamProgress,
    ) -> BlockPlan {
        if let Some(codec) = self.options.fixed {
            return BlockPlan { codec, len: pending.min(block_size_max(codec)) };
        }
        let ahead = match complete {
            // Start with two small blocks to measure compressibility quickly. One is not enough,
            // because the first block has no earlier data to reference and compresses unusually
            // badly.
            _ if progress.content_bytes <= BLOCK_SIZES[0] as u64 => pending.min(BLOCK_SIZES[0]),
            InputComplete::Yes => pending,
            // The input's length is unknown. Guess that as many bytes remain as have been
            // compressed so far.
            InputComplete::No => pending.max(progress.content_bytes.min(AHEAD_BYTES_MAX) as usize),
        };
        let mut best = (f64::INFINITY, BlockPlan { codec: Codec::Raw, len: pending });
        for at in self.usable(progress.content_bytes) {
            let codec = PRIORS[at].codec;
            for len in BLOCK_SIZES.into_iter().filter(|len| *len <= block_size_max(codec)) {
                let len = len.min(pending);
                let seconds = self.seconds(at, len, ahead as f64, link, progress);
                if seconds < best.0 {
                    best = (seconds, BlockPlan { codec, len });
                }
            }
        }
        best.1
    }

    /// Estimates how many seconds it takes to compress, send and decompress `ahead` bytes of input.
    /// Assumes the codec `PRIORS[at]` and a block size of `len` bytes. The three stages run in
    /// parallel, so the slowest determines the result.
    fn seconds(
        &self,
        at: usize,
        len: usize,
        ahead: f64,
        link: LinkEstimate,
        progress: StreamProgress,
    ) -> f64 {
        let codec = PRIORS[at].codec;
        let CodecEstimate { seconds_per_byte: compressing, ratio } = self.estimates.of(at);
        let decompressing = PRIORS[at].decompress_seconds_per_byte(ratio);
        let bytes_per_s = link.bytes_per_s.max(1.0);
        let (sending, len) = (ratio / bytes_per_s, len as f64);
        // Determine the overheads of choosing this codec:
        // - `restarts`: number of times that the compressor loses its history of earlier data.
        // - `tables`: seconds needed to initialize zstd's lookup tables.
        // - `margin`: safety factor that multiplies the estimated compression time.
        let (restarts, tables, margin) = match codec {
            Codec::Raw => (0.0, 0.0, CPU_MARGIN),
            Codec::Lz4 => (ahead / len, 0.0, CPU_MARGIN),
            // Apply no safety factor to the zstd level already in use. If that level proves too
            // slow to keep the link busy, a later block can switch to a faster one.
            Codec::Zstd(_) if progress.active_codec == Some(codec) => (0.0, 0.0, 1.0),
            // Ignore the time to initialize zstd's match tables for the first block, because that
            // cost is spread over the whole stream.
            Codec::Zstd(_) if progress.content_bytes == 0 => (0.0, 0.0, CPU_MARGIN),
            Codec::Zstd(_) => {
                let tables = codec.compressor_bytes().saturating_sub(BUFFER_BYTES) as f64;
                let left = progress.remaining_bytes.map_or(f64::INFINITY, |left| left as f64);
                let tables = tables.min(TABLE_SHARE * left);
                (1.0, BLOCK_SECONDS + tables / TABLE_BYTES_PER_S, CPU_MARGIN_RESTART)
            }
        };
        let history = history_value_bytes(codec, progress.content_bytes as f64);
        // Estimate how many extra output bytes a compressor restart causes by discarding the
        // history. The stream's first block serves as a sample, because it was also compressed
        // without history. Compare its actual size with the size that `ratio` predicts.
        let repeated = self.first_bytes - ratio * BLOCK_SIZES[0] as f64;
        let lost = restarts * (history * ratio).max(repeated) / bytes_per_s;
        let blocks = BLOCK_SECONDS * ahead / len;

        // Transmission and decompression start once the first block is compressed.
        let begin = (link.queued_bytes as f64 / bytes_per_s).max(tables + compressing * len);
        let compressed =
            tables + margin * compressing * ahead + blocks + (sending + decompressing) * len;
        let sent = begin + sending * ahead + lost + blocks + decompressing * len;
        let decompressed = begin + sending * len + decompressing * ahead;
        compressed.max(sent).max(decompressed)
    }

    /// Returns a second codec to try on this block, if a codec comparison is due.
    ///
    /// The extra work must not leave the link idle. Returns `None` unless both codecs can finish in
    /// half the time needed to drain the send queue.
    pub(crate) fn alternative(
        &self,
        plan: BlockPlan,
        link: LinkEstimate,
        content_bytes: u64,
    ) -> Option<Codec> {
        let alternative = self.inversion.alternative(plan.codec, content_bytes)?;
        let seconds_per_byte =
            |codec: Codec| Some(self.estimates.of(codec.index()?).seconds_per_byte);
        let seconds =
            (seconds_per_byte(plan.codec)? + seconds_per_byte(alternative)?) * plan.len as f64;
        let has_time = link.queued_bytes as f64 > 2.0 * seconds * link.bytes_per_s;
        (self.options.fixed.is_none() && plan.len >= BLOCK_SIZES[2] && has_time)
            .then_some(alternative)
    }

    /// Records the compressed sizes of one block under the planned and the alternative codec.
    pub(crate) fn handle_compared(&mut self, content_bytes: u64, compressed: [(Codec, usize); 2]) {
        self.inversion.handle_compared(content_bytes, compressed);
    }

    /// Updates the estimates from a block that `codec` compressed in `cpu_time`.
    pub(crate) fn handle(&mut self, codec: Codec, header: BlockHeader, cpu_time: Duration) {
        let len = header.content_len() as f64;
        let Some(at) = codec.index().filter(|_| len >= SAMPLE_BYTES_MIN) else { return };
        // The first block of a zstd stream is unrepresentative: its CPU time includes initializing
        // the match tables, and it has no earlier data to reference.
        let is_first = matches!(header, BlockHeader::Zstd { position: ZstdPosition::First, .. });
        if is_first && len <= BLOCK_SIZES[0] as f64 {
            self.first_bytes = header.body_len() as f64;
            return;
        }
        self.estimates.handle_ratio(at, header.body_len() as f64 / len);
        let seconds_per_byte = cpu_time.as_secs_f64() / len;
        if !is_first || seconds_per_byte < self.estimates.of(at).seconds_per_byte {
            self.estimates.handle_seconds(at, seconds_per_byte);
        }
    }

    fn usable(&self, content_bytes: u64) -> impl Iterator<Item = usize> {
        let max = self.options.compressor_bytes_max.min(COMPRESSOR_BYTES_MAX);
        let is_usable = move |codec: Codec| {
            codec.compressor_bytes() <= max && self.inversion.allows(codec, content_bytes)
        };
        (0..CODEC_COUNT).filter(move |at| is_usable(PRIORS[*at].codec))
    }
}

/// Whether the buffered input must be encoded without waiting for more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InputComplete {
    Yes,
    No,
}

/// Returns the largest useful block size for `codec`.
pub(crate) fn block_size_max(codec: Codec) -> usize {
    match codec {
        Codec::Raw => BLOCK_SIZES[4],
        Codec::Lz4 => BLOCK_SIZES[2],
        // Larger blocks would not compress better, because zstd already finds matches in earlier
        // blocks.
        Codec::Zstd(_) => BLOCK_SIZES[3],
    }
}

/// Estimates the cost of restarting `codec` after `so_far` input bytes. A restart empties the
/// codec's window, so later data compresses worse. The cost is expressed as extra input bytes to
/// transfer. The constants were calibrated on disk images.
fn history_value_bytes(codec: Codec, so_far: f64) -> f64 {
    let kib = match codec {
        Codec::Raw => 0,
        Codec::Lz4 | Codec::Zstd(..=1) => 4,
        Codec::Zstd(..=5) => 20,
        Codec::Zstd(..=8) => 60,
        Codec::Zstd(..=16) => 200,
        Codec::Zstd(_) => 400,
    };
    // zstd levels 2 and above remember several MiB of input and find duplicates within it.
    // Restarting the compressor discards that history, so add the duplicates that it would then
    // miss.
    let copies = match codec {
        Codec::Zstd(2..) => DUPLICATE_SHARE * so_far.min(f64::from(1 << WINDOW_LOG_MAX)),
        _ => 0.0,
    };
    (f64::from(kib << 10) + copies).min(HISTORY_SHARE * so_far)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn plan(
        planner: &BlockPlanner,
        mbit: f64,
        queued_bytes: usize,
        active_codec: Option<Codec>,
    ) -> Codec {
        let link = LinkEstimate { bytes_per_s: mbit * 1e6 / 8.0, queued_bytes };
        let progress =
            StreamProgress { content_bytes: 64 << 20, remaining_bytes: None, active_codec };
        planner.plan(8 * MIB, InputComplete::No, link, progress).codec
    }

    fn level(codec: Codec) -> i8 {
        match codec {
            Codec::Zstd(level) => level,
            Codec::Raw | Codec::Lz4 => i8::MIN,
        }
    }

    #[test]
    fn the_slower_the_link_the_stronger_the_level() {
        let planner = BlockPlanner::new(EncoderOptions::default());
        let levels = [2e4, 500.0, 50.0, 5.0].map(|mbit| level(plan(&planner, mbit, 0, None)));
        assert!(levels.is_sorted() && levels[1] < levels[2] && levels[2] < levels[3], "{levels:?}");
    }

    #[test]
    fn link_backlog_selects_stronger_level() {
        let planner = BlockPlanner::new(EncoderOptions::default());
        let (idle, full) = (plan(&planner, 50.0, 0, None), plan(&planner, 50.0, 8 * MIB, None));
        assert!(level(full) > level(idle), "{full} {idle}");
    }

    #[test]
    fn first_block_does_not_update_estimates() {
        let mut planner = BlockPlanner::new(EncoderOptions::default());
        let ratio = |planner: &BlockPlanner| planner.estimates.of(CODEC_COUNT - 1).ratio;
        let before = ratio(&planner);
        let block = |position| BlockHeader::Zstd {
            position,
            len: BLOCK_SIZES[0],
            payload_len: 300,
            check: None,
        };
        planner.handle(Codec::Zstd(3), block(ZstdPosition::First), Duration::from_micros(50));
        assert!((ratio(&planner) - before).abs() < f64::EPSILON);
        planner.handle(
            Codec::Zstd(3),
            block(ZstdPosition::Continuation),
            Duration::from_micros(50),
        );
        assert!(ratio(&planner) < before / 5.0);
    }

    #[test]
    fn repetitive_content_keeps_its_level() {
        let stays = |first_len| {
            let mut planner = BlockPlanner::new(EncoderOptions::default());
            let (codec, cpu_time) = (Codec::Zstd(2), Duration::from_micros(500));
            let block = |position, len, payload_len| BlockHeader::Zstd {
                position,
                len,
                payload_len,
                check: None,
            };
            planner.handle(codec, block(ZstdPosition::First, BLOCK_SIZES[0], first_len), cpu_time);
            (0..20).for_each(|_| {
                planner.handle(codec, block(ZstdPosition::Continuation, MIB, 4_000), cpu_time);
            });
            let link = LinkEstimate { bytes_per_s: 5e6 / 8.0, queued_bytes: 100_000 };
            let progress = StreamProgress {
                content_bytes: 3 << 20,
                remaining_bytes: None,
                active_codec: Some(codec),
            };
            planner.plan(8 * MIB, InputComplete::No, link, progress).codec == codec
        };
        assert_eq!([200, 18_000].map(stays), [false, true]);
    }

    #[test]
    fn large_tables_are_avoided_with_short_backlog() {
        let link = LinkEstimate { bytes_per_s: 50e6 / 8.0, queued_bytes: BLOCK_SIZES[0] };
        let compressor_bytes = |remaining_bytes| {
            let progress = StreamProgress {
                content_bytes: BLOCK_SIZES[0] as u64,
                remaining_bytes,
                active_codec: None,
            };
            let plan = BlockPlanner::new(EncoderOptions::default()).plan(
                BLOCK_SIZES[0],
                InputComplete::Yes,
                link,
                progress,
            );
            plan.codec.compressor_bytes()
        };
        assert!(compressor_bytes(None) <= 16 * MIB, "an open-ended stream needs full-size tables");
        assert!(
            compressor_bytes(Some(BLOCK_SIZES[0] as u64)) > 16 * MIB,
            "a known short remainder needs only small tables"
        );
    }

    #[test]
    fn level_does_not_change_for_marginal_gain() {
        let planner = BlockPlanner::new(EncoderOptions::default());
        let best = plan(&planner, 50.0, MIB, None);
        let near = Codec::Zstd(level(best) - 1);
        assert_eq!(plan(&planner, 50.0, MIB, Some(near)), near, "must not switch to {best}");
        assert_ne!(plan(&planner, 50.0, MIB, Some(Codec::Zstd(1))), Codec::Zstd(1));
    }
}
