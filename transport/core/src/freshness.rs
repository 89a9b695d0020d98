//! Send deadline for telemetry samples.

use std::time::Duration;

/// Returns the time within which a telemetry sample must be sent to arrive before the next sample
/// is taken: the sampling `interval` minus half the RTT, but at least half of `interval`.
pub fn sample_due(interval: Duration, srtt: Duration) -> Duration {
    interval.saturating_sub(srtt / 2).max(interval / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: Duration = Duration::from_secs(1);
    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn a_sample_is_due_half_a_round_trip_before_the_next() {
        assert_eq!(sample_due(10 * S, 300 * MS), 9_850 * MS);
        assert_eq!(sample_due(S, 5 * S), 500 * MS);
    }
}
