//! Compresses the difference (delta) between consecutive samples of one telemetry metric.
//!
//! Zigzag encoding first makes the delta unsigned. The range coder then writes it in three parts:
//!
//! 1. The number of significant bits, compressed with probabilities learned from earlier deltas.
//! 2. The bit after the leading 1, compressed likewise.
//! 3. The remaining bits, uncompressed.
//!
//! The probabilities for part 1 depend on the size of the previous delta, because a metric that
//! barely changed is likely to change little again.

use super::range::{BitCoder, BitModel};

/// Probability model for the deltas of one telemetry metric, such as memory use.
#[derive(Debug, Clone)]
pub(super) struct ColumnModel {
    lengths: [[BitModel; LENGTHS]; CONTEXTS],
    next: [BitModel; LENGTHS],
    /// Learned probability that the metric changes by a multiple of 1,024. Memory and disk sizes
    /// usually do, and such changes are encoded in KiB to save bits.
    kib: BitModel,
}

/// Number of codes for the bit length of a metric's change. Codes 0 to 30 give the length directly.
/// Code 31 means 31 bits or more.
const LENGTHS: usize = 32;
const LENGTHS_LOG: u32 = 5;
const CONTEXTS: usize = 4;
const KIB_LOG: u32 = 10;

/// Latest value of one telemetry metric, and the bit length of its most recent change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C, packed)]
pub(super) struct TrackedValue {
    pub(super) value: u64,
    /// Number of significant bits in the metric's previous change, as encoded. It is used to
    /// predict the size of the next change.
    length: u8,
}

impl Default for ColumnModel {
    fn default() -> Self {
        Self {
            lengths: [[BitModel::default(); LENGTHS]; CONTEXTS],
            next: [BitModel::default(); LENGTHS],
            kib: BitModel::default(),
        }
    }
}

impl TrackedValue {
    fn context(self) -> usize {
        match self.length {
            0 => 0,
            1..=6 => 1,
            7..=14 => 2,
            _ => 3,
        }
    }
}

impl ColumnModel {
    /// Encodes or decodes one sample of a metric, as the difference from the previous sample.
    ///
    /// `number` holds the previous sample and is updated to the new one. `value` is the sample to
    /// encode, and is ignored when decoding. Returns `None` if the encoded data is invalid.
    pub(super) fn code(
        &mut self,
        coder: &mut impl BitCoder,
        number: &mut TrackedValue,
        value: u64,
    ) -> Option<()> {
        let difference = value.wrapping_sub(number.value).cast_signed();
        let difference = self.difference(coder, number, difference)?;
        number.value = number.value.wrapping_add(difference.cast_unsigned());
        Some(())
    }

    fn difference(
        &mut self,
        coder: &mut impl BitCoder,
        number: &mut TrackedValue,
        delta: i64,
    ) -> Option<i64> {
        let in_kib = delta != 0 && delta % (1 << KIB_LOG) == 0;
        let shifted = if in_kib { delta >> KIB_LOG } else { delta };
        let zigzag = (shifted << 1 ^ shifted >> 63).cast_unsigned();
        let length = u64::BITS - zigzag.leading_zeros();
        let length = self.length(coder, number.context(), length)?;
        number.length = length as u8;
        if length == 0 {
            return Some(0);
        }
        let in_kib = coder.bit(&mut self.kib, in_kib.into()) == 1;
        let zigzag = 1 << (length - 1) | self.low_bits(coder, length, zigzag);
        let decoded = (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed();
        match in_kib {
            false => Some(decoded),
            true => decoded.checked_mul(1 << KIB_LOG),
        }
    }

    /// Encodes or decodes the low `length - 1` bits of `coded`, which has `length` significant
    /// bits. The top bit is always 1, so it is not sent.
    fn low_bits(&mut self, coder: &mut impl BitCoder, length: u32, coded: u64) -> u64 {
        if length == 1 {
            return 0;
        }
        let rest = length - 2;
        let model = &mut self.next[(length as usize).min(LENGTHS - 1)];
        let next = u64::from(coder.bit(model, (coded >> rest & 1) as u32));
        let mask = (1_u64 << rest) - 1;
        next << rest | coder.raw_bits(rest, coded & mask) & mask
    }

    fn length(&mut self, coder: &mut impl BitCoder, context: usize, length: u32) -> Option<u32> {
        let leaf = length.min(LENGTHS as u32 - 1);
        let model = &mut self.lengths[context];
        let mut node = 1_usize;
        for level in (0..LENGTHS_LOG).rev() {
            let bit = coder.bit(&mut model[node], leaf >> level & 1);
            node = node << 1 | bit as usize;
        }
        let leaf = node as u32 - LENGTHS as u32;
        if leaf < LENGTHS as u32 - 1 {
            return Some(leaf);
        }
        let length =
            LENGTHS as u32 - 1 + coder.raw_bits(6, (length.max(leaf) - leaf).into()) as u32;
        (length <= u64::BITS).then_some(length)
    }
}
