//! Cheap checks for blocks that need no compressor: blocks that repeat a single byte, and blocks
//! that look random.

/// Entropy in bits per byte above which a block is incompressible. Compressed data measures at
/// least 7.9; machine code and memory at most 7.2.
const ENTROPY_BITS_MAX: f64 = 7.75;
const SAMPLES: usize = 16;
const SAMPLE_BYTES: usize = 256;
/// Maximum consecutive blocks that skip the full entropy test. The test takes 5 us, which is
/// significant for a block that is sent raw.
const SKIP_MAX: u32 = 64;
/// Bytes sampled by the quick test for incompressible data: one cache line.
const QUICK_CHECK_BYTES: usize = 64;
/// Distinct byte values that a 64-byte sample needs to count as possibly incompressible. Random
/// bytes average 57; code, text and memory rarely reach 48.
const DISTINCT_VALUES_MIN: u32 = 48;

/// Detects incompressible blocks, and tests less often while the data stays incompressible.
#[derive(Debug, Clone, Default)]
pub(crate) struct EntropyProbe {
    /// Number of upcoming blocks that may skip the full entropy test and get only the cheap count
    /// of distinct bytes.
    skips_left: u32,
    /// Number of blocks that may skip the full entropy test after the next incompressible block. It
    /// grows while the data stays incompressible.
    next_skips: u32,
}

/// Result of the entropy test on a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlockEntropy {
    Low,
    /// The block looks random. It can be compressed only if it repeats earlier data.
    High,
    /// Presumed incompressible without a full entropy test, because the preceding blocks were
    /// incompressible and a 64-byte sample looks random.
    StillHigh,
}

impl EntropyProbe {
    pub(crate) fn classify(&mut self, block: &[u8]) -> BlockEntropy {
        let quick_check = has_many_distinct_bytes(block);
        if self.skips_left > 0 && quick_check {
            self.skips_left -= 1;
            return BlockEntropy::StillHigh;
        }
        self.skips_left = 0;
        if quick_check && has_high_entropy(block) {
            self.skips_left = self.next_skips;
            self.next_skips = (2 * self.next_skips + 1).min(SKIP_MAX);
            return BlockEntropy::High;
        }
        self.next_skips = 0;
        BlockEntropy::Low
    }

    /// Resumes testing every block for compressibility. Call it when a block that looked random
    /// compressed well.
    pub(crate) fn handle_repeats(&mut self) {
        *self = Self::default();
    }
}

/// Returns whether a 64-byte sample from the middle of `block` looks random, judged by its number
/// of distinct byte values.
fn has_many_distinct_bytes(block: &[u8]) -> bool {
    let middle = &block[block.len() / 2..];
    let mut seen = [0_u64; 4];
    for byte in &middle[..middle.len().min(QUICK_CHECK_BYTES)] {
        seen[usize::from(byte >> 6)] |= 1 << (byte & 63);
    }
    seen.iter().map(|values| values.count_ones()).sum::<u32>() >= DISTINCT_VALUES_MIN
}

/// Returns whether `block` looks random, judged by the Shannon entropy of sampled byte values.
/// Random data that repeats also passes this test, although it is compressible.
fn has_high_entropy(block: &[u8]) -> bool {
    if block.len() < SAMPLES * SAMPLE_BYTES {
        return false;
    }
    let stride = block.len() / SAMPLES;
    let mut counts = [0_u32; 256];
    for sample in block.chunks(stride).take(SAMPLES) {
        for byte in &sample[..SAMPLE_BYTES] {
            counts[usize::from(*byte)] += 1;
        }
    }
    let total = (SAMPLES * SAMPLE_BYTES) as f64;
    let bits = |count: u32| {
        let count = f64::from(count);
        if count == 0.0 { 0.0 } else { count * (total / count).log2() }
    };
    counts.iter().map(|count| bits(*count)).sum::<f64>() / total > ENTROPY_BITS_MAX
}

/// Returns the length of the leading run of one byte value, rounded down to a multiple of `unit`.
pub(crate) fn run(content: &[u8], unit: usize) -> usize {
    let Some(first) = content.first() else { return 0 };
    let whole = |piece: &&[u8]| piece.len() == unit && is_run(piece) && piece[0] == *first;
    unit * content.chunks(unit).take_while(whole).count()
}

/// Returns the offset of the first `unit`-byte chunk of `content` that repeats a single byte. Only
/// offsets that are nonzero multiples of `unit` are checked.
pub(crate) fn next_run(content: &[u8], unit: usize) -> Option<usize> {
    let found = content.chunks_exact(unit).skip(1).position(is_run)?;
    Some(unit * (found + 1))
}

fn is_run(piece: &[u8]) -> bool {
    // All bytes are equal if each equals its predecessor. This slice comparison checks that with
    // one `memcmp`, which stops at the first difference.
    piece[1..] == piece[..piece.len() - 1]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn noise(len: usize) -> Vec<u8> {
        let mut out = vec![0; len];
        blake3::Hasher::new().finalize_xof().fill(&mut out);
        out
    }

    #[test]
    fn only_random_data_has_high_entropy() {
        assert!(has_high_entropy(&noise(256 << 10)));
        let text = "<domain type='kvm'><name>vm</name></domain>".repeat(4000);
        assert!(!has_high_entropy(text.as_bytes()));
        let words: Vec<u8> = (0..64_000_u64).flat_map(|n| (n * n * 77).to_le_bytes()).collect();
        assert!(!has_high_entropy(&words));
        assert!(!has_high_entropy(&noise(1000)), "short blocks are not sampled");
    }

    #[test]
    fn probe_backs_off_but_detects_changes_immediately() {
        let (noise, zeros) = (noise(64 << 10), vec![0; 64 << 10]);
        let mut probe = EntropyProbe::default();
        let seen: Vec<BlockEntropy> = (0..1000).map(|_| probe.classify(&noise)).collect();
        assert!(seen.iter().filter(|entropy| **entropy == BlockEntropy::High).count() < 30);
        assert!(!seen.contains(&BlockEntropy::Low));
        assert_eq!((probe.classify(&zeros), probe.next_skips), (BlockEntropy::Low, 0));
        assert_eq!(probe.classify(&noise), BlockEntropy::High, "random data is detected again");
    }

    #[test]
    fn runs_are_located() {
        let mut content = vec![0; 4096];
        content.extend(noise(1000));
        content.resize(3 * 4096, 7);
        assert_eq!(run(&content, 1024), 4096);
        assert_eq!(run(&content[4096..], 1024), 0);
        assert_eq!(next_run(&content[4096..], 1024), Some(1024));
        assert_eq!(run(&[], 1024), 0);
        assert_eq!(next_run(&noise(4096), 1024), None);
    }
}
