//! Local time of a site: minute of the day, weekday, and day and month boundaries.

use jiff::ToSpan as _;
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::Offset;
use novacron_protocol::Timestamp;

pub(super) const MINUTES_PER_DAY: u16 = 24 * 60;
const MS_PER_MINUTE: i64 = 60_000;
/// 9999-01-01T00:00:00Z. Later times are clamped, so that a broken clock cannot overflow the calendar.
const MS_MAX: u64 = 253_370_764_800_000;

/// Fixed offset of a site's local time from UTC. Daylight saving time needs a configuration change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UtcOffset {
    minutes: i16,
}

impl UtcOffset {
    pub const UTC: Self = Self { minutes: 0 };
    /// Largest UTC offset of any time zone: +14:00, in the Line Islands.
    const MINUTES_MAX: i16 = 14 * 60;

    /// Creates a UTC offset of `minutes`, or returns `None` if it exceeds 14 hours in either
    /// direction.
    pub const fn from_minutes(minutes: i16) -> Option<Self> {
        if minutes > Self::MINUTES_MAX || minutes < -Self::MINUTES_MAX {
            return None;
        }
        Some(Self { minutes })
    }

    pub const fn minutes(self) -> i16 {
        self.minutes
    }
}

/// An instant in the site's local time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LocalTime {
    local: DateTime,
    offset: Offset,
}

impl LocalTime {
    pub(super) fn new(at: Timestamp, offset: UtcOffset) -> Self {
        let offset =
            Offset::from_seconds(i32::from(offset.minutes) * 60).expect("at most 14 hours");
        let at = jiff::Timestamp::from_millisecond(at.0.min(MS_MAX) as i64);
        Self { local: offset.to_datetime(at.expect("the time is clamped")), offset }
    }

    /// Returns the same date and time in UTC. Its days and months identify the local ones, and stay the
    /// same when the offset changes.
    pub(super) fn as_utc(self) -> Self {
        Self { offset: Offset::UTC, ..self }
    }

    /// Returns the weekday, with Monday as 0.
    pub(super) fn weekday(self) -> u8 {
        self.local.weekday().to_monday_zero_offset() as u8
    }

    pub(super) fn day_of_month(self) -> u8 {
        self.local.day() as u8
    }

    pub(super) fn minute_of_day(self) -> u16 {
        self.local.hour() as u16 * 60 + self.local.minute() as u16
    }

    /// Returns the timestamp of `minute` on this local day. Minute 1440 is the following midnight.
    pub(super) fn at_minute(self, minute: u16) -> Timestamp {
        self.timestamp(self.local.date(), minute)
    }

    pub(super) fn day_start(self) -> Timestamp {
        self.at_minute(0)
    }

    pub(super) fn day_end(self) -> Timestamp {
        self.at_minute(MINUTES_PER_DAY)
    }

    /// Returns the start and end of the billing month that starts on `first_day` (1 to 28).
    pub(super) fn month(self, first_day: u8) -> (Timestamp, Timestamp) {
        let shift = (i64::from(first_day) - 1).days();
        let start = (self.local.date() - shift).first_of_month() + shift;
        (self.timestamp(start, 0), self.timestamp(start + 1.month(), 0))
    }

    fn timestamp(self, day: Date, minute: u16) -> Timestamp {
        let midnight = self.offset.to_timestamp(day.to_datetime(Time::midnight()));
        let midnight_ms = midnight.expect("the time is clamped").as_millisecond();
        Timestamp(u64::try_from(midnight_ms + i64::from(minute) * MS_PER_MINUTE).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use novacron_protocol::UtcTime;
    use proptest::prelude::*;

    fn at(text: &str) -> Timestamp {
        text.parse::<UtcTime>().unwrap().0
    }

    #[test]
    fn local_time_applies_offset() {
        // A Sunday evening in UTC is Monday morning in Kiritimati.
        let sunday = at("2026-11-29T22:30:00Z");
        let utc = LocalTime::new(sunday, UtcOffset::UTC);
        assert_eq!((utc.weekday(), utc.minute_of_day()), (6, 22 * 60 + 30));
        let kiritimati = LocalTime::new(sunday, UtcOffset::from_minutes(14 * 60).unwrap());
        assert_eq!((kiritimati.weekday(), kiritimati.minute_of_day()), (0, 12 * 60 + 30));
        assert_eq!(UtcOffset::from_minutes(14 * 60 + 1), None);
    }

    #[test]
    fn billing_month_handles_leap_years() {
        let month = |text, first_day| LocalTime::new(at(text), UtcOffset::UTC).month(first_day);
        let day = |text: &str| at(&format!("{text}T00:00:00Z"));
        assert_eq!(month("2028-02-29T12:00:00Z", 1), (day("2028-02-01"), day("2028-03-01")));
        assert_eq!(month("2026-12-31T23:59:59Z", 15), (day("2026-12-15"), day("2027-01-15")));
        assert_eq!(month("2026-12-15T00:00:00Z", 15), (day("2026-12-15"), day("2027-01-15")));
    }

    proptest! {
        #[test]
        fn every_moment_lies_in_its_day_and_month(
            ms in 86_400_000 * 40..MS_MAX,
            offset in -840_i16..=840,
            first_day in 1_u8..=28,
        ) {
            let at = Timestamp(ms);
            let local = LocalTime::new(at, UtcOffset::from_minutes(offset).unwrap());
            prop_assert!(local.day_start() <= at && at < local.day_end());
            let (start, end) = local.month(first_day);
            prop_assert!(start <= at && at < end);
            prop_assert!((28..=31).contains(&((end.0 - start.0) / 86_400_000)));
        }

        #[test]
        fn a_broken_clock_does_not_panic(ms in any::<u64>(), offset in -840_i16..=840) {
            let local = LocalTime::new(Timestamp(ms), UtcOffset::from_minutes(offset).unwrap());
            prop_assert!(local.minute_of_day() < MINUTES_PER_DAY && local.weekday() < 7);
            local.month(1);
        }
    }
}
