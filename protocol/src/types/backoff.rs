//! Capped exponential backoff with jitter.

use std::time::Duration;

/// Retry delay that doubles with each attempt, from `first` up to `max`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    pub first: Duration,
    pub max: Duration,
}

impl Backoff {
    /// Backoff for reconnecting to a control-plane member. The delays are short, so that the fleet
    /// recovers within 5 s after a network partition ends.
    pub const LINK: Self =
        Self { first: Duration::from_millis(100), max: Duration::from_millis(1500) };

    /// Returns the delay before retry `attempt` (starting at 0), shortened by up to half according to
    /// `entropy`, so that agents do not all reconnect at once after a member fails.
    pub fn delay(&self, mut attempt: u32, entropy: u64) -> Duration {
        let half = self.next_delay(&mut attempt) / 2;
        half + half.mul_f64(entropy as f64 / u64::MAX as f64)
    }

    /// Returns `min(first * 2^failures, max)`, and counts one more failure.
    pub fn next_delay(&self, failures: &mut u32) -> Duration {
        let delay = self.first.saturating_mul(2_u32.saturating_pow(*failures)).min(self.max);
        *failures = failures.saturating_add(1);
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn ceilings_double_up_to_the_maximum() {
        let ceilings: Vec<_> =
            (0..6).map(|attempt| Backoff::LINK.delay(attempt, u64::MAX).as_millis()).collect();
        assert_eq!(ceilings, [100, 200, 400, 800, 1500, 1500]);
        assert_eq!(Backoff::LINK.delay(0, 0).as_millis(), 50);
    }

    proptest! {
        #[test]
        fn every_delay_is_between_half_the_ceiling_and_the_ceiling(
            attempt in any::<u32>(), entropy in any::<u64>(), first_ms in 1_u64..10_000, max_ms in 1_u64..100_000,
        ) {
            let backoff = Backoff {
                first: Duration::from_millis(first_ms),
                max: Duration::from_millis(max_ms),
            };
            let ceiling = backoff.delay(attempt, u64::MAX);
            let delay = backoff.delay(attempt, entropy);
            prop_assert!(delay <= ceiling && ceiling <= backoff.max);
            prop_assert!(delay >= ceiling / 2 - Duration::from_nanos(1));
        }
    }
}
