//! Adaptive binary range coder for messages of a few dozen bytes.
//!
//! This is LZMA's algorithm (I. Pavlov), without the leading zero byte and trailing zeros. The
//! decoder reads zeros past the end.

/// The range coder's estimate of how likely the next bit is to be 0. The upper 12 bits store that
/// probability. The lower 4 bits count the updates, so that a new estimate can adapt faster.
#[derive(Debug, Clone, Copy)]
pub(super) struct BitModel(u16);

const PROBABILITY_BITS: u32 = 12;
const EVEN: u16 = 1 << (PROBABILITY_BITS - 1);
/// Each coded bit moves a [`BitModel`]'s probability by `2^-shift` of the way towards the observed
/// value. `shift` grows with each update, up to this maximum. The probability then reflects about
/// the last 50 bits.
const SHIFT_MAX: u16 = 5;
const TOP: u32 = 1 << 24;

impl Default for BitModel {
    fn default() -> Self {
        Self(EVEN << 4)
    }
}

impl BitModel {
    fn zero(self) -> u32 {
        u32::from(self.0 >> 4)
    }

    fn update(&mut self, bit: u32) {
        let (probability, seen) = (self.0 >> 4, self.0 & 15);
        let shift = (seen + 1).min(SHIFT_MAX);
        let probability = match bit {
            0 => probability + ((4095 - probability) >> shift),
            _ => probability - ((probability - 1) >> shift),
        };
        self.0 = probability << 4 | (seen + 1).min(15);
    }
}

/// Common interface of the encoder and the decoder, so that the message layout is written once.
pub(super) trait BitCoder {
    /// Encodes `bit`, or decodes one, using `model`. Returns the bit.
    fn bit(&mut self, model: &mut BitModel, bit: u32) -> u32;
    /// Encodes or decodes `count` (up to 64) bits without compressing them.
    fn raw_bits(&mut self, count: u32, bits: u64) -> u64;
}

#[derive(Debug)]
pub(super) struct RangeEncoder {
    low: u64,
    range: u32,
    cache: u8,
    cached: u64,
    out: Vec<u8>,
}

impl RangeEncoder {
    pub(super) fn new() -> Self {
        Self { low: 0, range: u32::MAX, cache: 0, cached: 1, out: Vec::new() }
    }

    fn shift(&mut self) {
        if self.low < 0xFF00_0000 || self.low > 0xFFFF_FFFF {
            let carry = (self.low >> 32) as u8;
            let mut byte = self.cache;
            for _ in 0..self.cached {
                self.out.push(byte.wrapping_add(carry));
                byte = 0xFF;
            }
            self.cached = 0;
            self.cache = (self.low >> 24) as u8;
        }
        self.cached += 1;
        self.low = (self.low & 0x00FF_FFFF) << 8;
    }

    fn normalize(&mut self) {
        while self.range < TOP {
            self.range <<= 8;
            self.shift();
        }
    }

    pub(super) fn finish(mut self) -> Vec<u8> {
        // The range coder may output any number in `low..low + range`, because they all decode to
        // the same message. Pick the number with the most trailing zeros, because trailing zero
        // bytes are not sent.
        let last = self.low + u64::from(self.range) - 1;
        let rounded = (0..32).rev().map(|bits| last >> bits << bits);
        self.low = rounded.into_iter().find(|value| *value >= self.low).unwrap_or(last);
        for _ in 0..5 {
            self.shift();
        }
        while self.out.last() == Some(&0) {
            self.out.pop();
        }
        if !self.out.is_empty() {
            self.out.remove(0);
        }
        self.out
    }
}

impl BitCoder for RangeEncoder {
    fn bit(&mut self, model: &mut BitModel, bit: u32) -> u32 {
        let bound = (self.range >> PROBABILITY_BITS) * model.zero();
        if bit == 0 {
            self.range = bound;
        } else {
            self.low += u64::from(bound);
            self.range -= bound;
        }
        model.update(bit);
        self.normalize();
        bit
    }

    fn raw_bits(&mut self, count: u32, bits: u64) -> u64 {
        for at in (0..count).rev() {
            self.range >>= 1;
            if bits >> at & 1 == 1 {
                self.low += u64::from(self.range);
            }
            self.normalize();
        }
        bits
    }
}

#[derive(Debug)]
pub(super) struct RangeDecoder<'a> {
    bytes: &'a [u8],
    code: u32,
    range: u32,
}

impl<'a> RangeDecoder<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        let mut decoder = Self { bytes, code: 0, range: u32::MAX };
        for _ in 0..4 {
            decoder.code = decoder.code << 8 | decoder.byte();
        }
        decoder
    }

    /// Returns the number of input bytes not consumed.
    pub(super) fn unread(&self) -> usize {
        self.bytes.len()
    }

    fn byte(&mut self) -> u32 {
        let Some((first, rest)) = self.bytes.split_first() else { return 0 };
        self.bytes = rest;
        (*first).into()
    }

    fn normalize(&mut self) {
        while self.range < TOP {
            self.range <<= 8;
            self.code = self.code << 8 | self.byte();
        }
    }
}

impl BitCoder for RangeDecoder<'_> {
    fn bit(&mut self, model: &mut BitModel, _: u32) -> u32 {
        let bound = (self.range >> PROBABILITY_BITS) * model.zero();
        let bit = u32::from(self.code >= bound);
        if bit == 0 {
            self.range = bound;
        } else {
            self.code -= bound;
            self.range -= bound;
        }
        model.update(bit);
        self.normalize();
        bit
    }

    fn raw_bits(&mut self, count: u32, _: u64) -> u64 {
        let mut bits = 0;
        for _ in 0..count {
            self.range >>= 1;
            let bit = u32::from(self.code >= self.range);
            if bit == 1 {
                self.code -= self.range;
            }
            bits = bits << 1 | u64::from(bit);
            self.normalize();
        }
        bits
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn bits_round_trip(bits in prop::collection::vec((0..3_usize, 0..2_u32, any::<u16>()), 0..600)) {
            let mut model = [BitModel::default(); 2];
            let mut encoder = RangeEncoder::new();
            for (context, bit, raw_bits) in &bits {
                match model.get_mut(*context) {
                    Some(model) => drop(encoder.bit(model, *bit)),
                    None => drop(encoder.raw_bits(16, (*raw_bits).into())),
                }
            }
            let bytes = encoder.finish();
            let (mut model, mut decoder) = ([BitModel::default(); 2], RangeDecoder::new(&bytes));
            for (context, bit, raw_bits) in &bits {
                match model.get_mut(*context) {
                    Some(model) => prop_assert_eq!(decoder.bit(model, 0), *bit),
                    None => prop_assert_eq!(decoder.raw_bits(16, 0), u64::from(*raw_bits)),
                }
            }
            prop_assert_eq!(decoder.unread(), 0);
        }
    }

    #[test]
    fn constant_bits_compress_to_few_bytes() {
        let (mut model, mut encoder) = (BitModel::default(), RangeEncoder::new());
        for _ in 0..4000 {
            encoder.bit(&mut model, 0);
        }
        assert!(encoder.finish().len() < 8);
    }
}
