//! Seeded random streams for loss, reordering, duplication and jitter.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

/// A reproducible stream of random numbers.
#[derive(Debug, Clone)]
pub(crate) struct Random(SplitMix64);

impl Random {
    /// Creates a random generator from `seed`. Each value of `stream` gives an independent
    /// sequence. Loss, reordering and duplication use separate streams, so that enabling one of
    /// them does not affect the others.
    pub(crate) fn new(seed: u64, stream: u64) -> Self {
        Self(SplitMix64::seed_from_u64(output_at(seed ^ output_at(0, stream), 0)))
    }

    /// Returns `true` with the given probability. Always consumes exactly one random number.
    pub(crate) fn chance(&mut self, probability: f64) -> bool {
        unit_interval(self.0.next_u64()) < probability
    }
}

/// Returns a uniform value in `0.0..1.0` that depends only on `seed` and `index`.
pub(crate) fn fraction_at(seed: u64, index: u64) -> f64 {
    unit_interval(output_at(output_at(seed, 0), index))
}

/// Advances a SplitMix64 generator from `state` by `steps` and returns its output. Takes constant
/// time.
fn output_at(state: u64, steps: u64) -> u64 {
    /// Increment of the SplitMix64 state per step (Steele, Lea and Flood, OOPSLA 2014).
    const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;
    let previous = state.wrapping_add(steps.wrapping_sub(1).wrapping_mul(GAMMA));
    SplitMix64::seed_from_u64(previous).next_u64()
}

/// Maps the upper 53 bits, which an `f64` represents exactly, to `0.0..1.0`.
fn unit_interval(bits: u64) -> f64 {
    (bits >> 11) as f64 / (1_u64 << 53) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_of_one_seed_are_unrelated() {
        let (mut a, mut b) = (Random::new(7, 1), Random::new(7, 2));
        let same = (0..1000).filter(|_| a.chance(0.5) == b.chance(0.5)).count();
        assert!((400..600).contains(&same), "{same} of 1000 agree");
    }
}
