//! Assigns times to rows of metric samples, even if the host's wall clock is wrong.
//!
//! `wall` arguments are the host's wall clock, and `now` arguments its monotonic clock.

use std::time::Duration;

use novacron_protocol::Timestamp;
use novacron_protocol::wire::telemetry::TimeSpan;

/// The host's wall clock is used while it is this close to the control plane's.
const OFFSET_MAX_MS: u64 = 5_000;
/// A member's time is ignored if the request for it took longer than this.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(4);

/// The control plane's time as known to a host, and the time of the host's latest row.
#[derive(Debug, Clone, Copy, Default)]
pub struct SampleClock {
    /// A member's wall-clock time, and the host's monotonic time at that moment.
    reference: Option<(Timestamp, Duration)>,
    last_row: Option<Timestamp>,
}

impl SampleClock {
    /// Records a member's answer to a request that was sent at `asked`. Assumes equal delays in
    /// both directions (Cristian's algorithm).
    pub fn handle_member_time(&mut self, member: Timestamp, asked: Duration, now: Duration) {
        let round_trip = now.saturating_sub(asked);
        if round_trip <= ROUND_TRIP_MAX {
            self.reference = Some((member, asked + round_trip / 2));
        }
    }

    /// Records the time of the latest row.
    pub fn handle_row(&mut self, at: Timestamp) {
        self.last_row = Some(at);
    }

    /// Returns how far the host's clock is ahead, or `None` before the first contact with a member.
    pub fn offset_ms(&self, wall: Timestamp, now: Duration) -> Option<i64> {
        self.member_ms(now).map(|member| wall.0.wrapping_sub(member).cast_signed())
    }

    /// Returns whether `at` is so far ahead that it must come from a wrong clock.
    pub fn is_future(&self, at: Timestamp, now: Duration) -> bool {
        self.member_ms(now).is_some_and(|member| at.0.saturating_sub(member) > 2 * OFFSET_MAX_MS)
    }

    /// Returns the span from the latest row to the most recent multiple of `interval`, or `None` if
    /// it is empty. Times go back only if the latest row [is in the future](Self::is_future).
    pub fn next_span(
        &self,
        interval: Duration,
        wall: Timestamp,
        now: Duration,
    ) -> Option<TimeSpan> {
        let interval_ms = (interval.as_millis() as u64).max(1);
        let through = Timestamp(self.corrected(wall, now).0 / interval_ms * interval_ms);
        let last_row = self.last_row.filter(|at| !self.is_future(*at, now));
        Some(TimeSpan::of_row(last_row, through, interval_ms)).filter(|span| !span.is_empty())
    }

    /// Returns `wall`, or the member's time if the two differ too much.
    pub fn corrected(&self, wall: Timestamp, now: Duration) -> Timestamp {
        let corrected = self.member_ms(now).filter(|it| it.abs_diff(wall.0) > OFFSET_MAX_MS);
        corrected.map_or(wall, Timestamp)
    }

    /// Returns the control plane's time in Unix milliseconds, or `None` before the first contact.
    pub fn member_ms(&self, now: Duration) -> Option<u64> {
        let (member, then) = self.reference?;
        Some(member.0.saturating_add(now.saturating_sub(then).as_millis() as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: Duration = Duration::from_secs(1);

    /// Takes a row at an interval of 10 s. All numbers are seconds.
    fn row(clock: &mut SampleClock, wall: u64, now: u32) -> Option<(u64, u64)> {
        let span = clock.next_span(10 * S, Timestamp(wall * 1000), now * S)?;
        clock.handle_row(span.through);
        Some((span.after.0 / 1000, span.through.0 / 1000))
    }

    #[test]
    fn spans_are_aligned_adjacent_and_never_repeat() {
        let mut clock = SampleClock::default();
        assert_eq!(row(&mut clock, 1003, 0), Some((990, 1000)));
        assert_eq!(row(&mut clock, 1009, 6), None);
        assert_eq!(row(&mut clock, 500, 7), None);
        assert_eq!(row(&mut clock, 1041, 38), Some((1000, 1040)));
    }

    #[test]
    fn the_members_time_replaces_a_wrong_wall_clock() {
        let mut clock = SampleClock::default();
        assert_eq!(row(&mut clock, 9000, 0), Some((8990, 9000)));
        clock.handle_member_time(Timestamp(1_001_000), Duration::ZERO, 2 * S);
        assert_eq!(clock.offset_ms(Timestamp(9_010_000), 10 * S), Some(8_000_000));
        assert_eq!(row(&mut clock, 9010, 10), Some((1000, 1010)));
        assert_eq!(row(&mut clock, 3, 20), Some((1010, 1020)));
        assert_eq!(row(&mut clock, 1030, 27), Some((1020, 1030)), "3 s ahead is tolerated");
    }

    #[test]
    fn a_row_does_not_cover_the_time_that_a_clock_jump_skipped() {
        let mut clock = SampleClock::default();
        row(&mut clock, 1000, 0);
        assert_eq!(row(&mut clock, 900_000, 10), Some((899_990, 900_000)));
    }

    #[test]
    fn a_slow_answer_does_not_set_the_time() {
        let mut clock = SampleClock::default();
        clock.handle_member_time(Timestamp(1), S, 9 * S);
        assert_eq!(clock.offset_ms(Timestamp(1), 9 * S), None);
    }
}
