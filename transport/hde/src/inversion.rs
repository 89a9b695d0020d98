//! Detects content on which higher zstd levels compress worse than level 1 ("level inversion").
//!
//! Level 1 uses only long matches, while higher levels also use short ones. In text full of UUIDs,
//! short matches occur by chance and hurt compression. Level 1's output is then an eighth smaller
//! than that of levels 2 to 15.
//!
//! Measuring only the level in use cannot reveal this effect. An occasional block is therefore also
//! compressed at a second level, while enough data is queued to keep the link busy.

use crate::codec::Codec;

/// Detects data that zstd level 1 compresses better than higher levels, such as text full of UUIDs.
#[derive(Debug, Clone, Default)]
pub(crate) struct InversionDetector {
    /// Number of consecutive sample blocks that zstd level 1 compressed better than a higher level
    /// did.
    wins: u32,
    /// Input offset in bytes at which two zstd levels were last compared.
    compared_at_bytes: u64,
}

const BASELINE: Codec = Codec::Zstd(1);
/// zstd level used for trial compressions. Levels above 1 are disabled while they compress the data
/// worse than level 1. An occasional trial at this level shows whether that is still the case.
const STRONG: Codec = Codec::Zstd(6);
/// zstd levels above 1 are disabled once level 1 has compressed better on this many consecutive
/// sample blocks. One block is not enough, because it may be atypical and a level change discards
/// the compression history.
const WINS_MIN: u32 = 2;
/// Minimum input bytes between two comparisons of zstd 1 with a higher level. The interval doubles
/// after each comparison. It is reset to this minimum when zstd 1 starts to compress better.
const INTERVAL_BYTES_MIN: u64 = 512 << 10;
const INTERVAL_BYTES_MAX: u64 = 8 << 20;

impl InversionDetector {
    /// Returns whether `codec` may be used at stream offset `content_bytes`. Levels above zstd 1
    /// are excluded while recent comparisons show that they compress worse.
    pub(crate) fn allows(&self, codec: Codec, content_bytes: u64) -> bool {
        let is_stale = content_bytes > self.compared_at_bytes + 2 * INTERVAL_BYTES_MAX;
        codec <= BASELINE || self.wins < WINS_MIN || is_stale
    }

    /// Returns a second zstd level to try on the block at stream offset `content_bytes`, for
    /// comparison with `codec`. Returns `None` if no comparison is due.
    pub(crate) fn alternative(&self, codec: Codec, content_bytes: u64) -> Option<Codec> {
        let interval = match self.wins {
            0 => self.compared_at_bytes.max(INTERVAL_BYTES_MIN),
            wins => INTERVAL_BYTES_MIN.saturating_mul(2_u64.saturating_pow(wins - 1)),
        };
        let alternative = match codec {
            BASELINE if self.wins >= WINS_MIN => Some(STRONG),
            _ => (codec > BASELINE).then_some(BASELINE),
        };
        alternative
            .filter(|_| content_bytes >= self.compared_at_bytes + interval.min(INTERVAL_BYTES_MAX))
    }

    /// Records the sizes that zstd 1 and a higher level produced for the same block, at stream
    /// offset `content_bytes`.
    pub(crate) fn handle_compared(&mut self, content_bytes: u64, sizes: [(Codec, usize); 2]) {
        let smaller = sizes.into_iter().min_by_key(|(_, len)| *len);
        let has_won = smaller.is_some_and(|(codec, _)| codec == BASELINE);
        self.wins = if has_won { self.wins.saturating_add(1) } else { 0 };
        self.compared_at_bytes = content_bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn higher_levels_are_disabled_after_two_losses_until_win_or_expiry() {
        let (mut inversion, nine) = (InversionDetector::default(), Codec::Zstd(9));
        assert_eq!([0, MIB].map(|at| inversion.alternative(nine, at)), [None, Some(BASELINE)]);
        assert_eq!(
            inversion.alternative(BASELINE, MIB),
            None,
            "no comparison is needed when level 1 was chosen for speed"
        );
        for at in [MIB, 2 * MIB] {
            assert!(inversion.allows(nine, at));
            inversion.handle_compared(at, [(nine, 35), (BASELINE, 31)]);
        }
        assert_eq!([3, 30].map(|mib| inversion.allows(nine, mib * MIB)), [false, true]);
        assert_eq!(inversion.alternative(BASELINE, 3 * MIB), Some(STRONG));
        inversion.handle_compared(3 * MIB, [(BASELINE, 400), (STRONG, 340)]);
        assert!(inversion.allows(nine, 3 * MIB));
    }
}
