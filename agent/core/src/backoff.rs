//! Exponential backoff for retries.

use std::time::Duration;

/// Returns the retry delay `initial * 2^failures`, capped at `max`, and counts one more failure.
pub(crate) fn next_delay((initial, max): (Duration, Duration), failures: &mut u32) -> Duration {
    let delay = initial.saturating_mul(2_u32.saturating_pow(*failures)).min(max);
    *failures = failures.saturating_add(1);
    delay
}
