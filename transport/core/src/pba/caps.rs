//! Operator-defined rate and volume caps for a site's link.
//!
//! ```text
//! utc+01:00; mon-fri 08:00-18:00 20Mbit/s; else 100Mbit/s; 500GB/month from 15
//! ```
//!
//! Clauses are separated by `;`. The first matching rate rule applies; if none matches, the rate is
//! unlimited. Times are local to the site. A range such as `22:00-06:00` belongs to the day on
//! which it starts.

use std::fmt;

use novacron_protocol::{Bitrate, ByteCount, Timestamp};

use super::calendar::{LocalTime, MINUTES_PER_DAY, UtcOffset};

mod parse;

pub use parse::{CapsError, ClauseError};

/// Time-of-day rate caps and daily and monthly data transfer quotas of a site's link.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BandwidthCaps {
    offset: UtcOffset,
    rules: Vec<RateRule>,
    per_day: Option<ByteCount>,
    per_month: Option<MonthlyVolume>,
}

/// A rate cap for certain weekdays and hours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RateRule {
    days: WeekdaySet,
    /// Start of the rule's time range, in minutes after local midnight. The end, `until`, is less
    /// than the start if the range crosses midnight, and is 1440 if the range ends at midnight.
    from: u16,
    until: u16,
    /// Rate cap while the rule applies, or `None` for an unlimited rate.
    rate: Option<Bitrate>,
}

/// Days of the week, Monday in the lowest bit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct WeekdaySet(u8);

/// Data transfer quota per billing month. The month starts on `first_day` (1 to 28).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MonthlyVolume {
    pub(super) bytes: ByteCount,
    pub(super) first_day: u8,
}

const DAY_NAMES: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];

impl BandwidthCaps {
    /// Returns the rate caps alone.
    #[must_use]
    pub fn without_quotas(self) -> Self {
        Self { per_day: None, per_month: None, ..self }
    }

    /// Returns these caps for a site whose time is `offset_s` ahead of UTC, unless they name an offset.
    #[must_use]
    pub fn in_zone(self, offset_s: i32) -> Self {
        let offset = i16::try_from(offset_s / 60).ok().and_then(UtcOffset::from_minutes);
        Self {
            offset: offset.filter(|_| self.offset == UtcOffset::UTC).unwrap_or(self.offset),
            ..self
        }
    }

    /// Returns the rate cap at `at`, or `None` if the rate is unlimited.
    pub fn cap_at(&self, at: Timestamp) -> Option<Bitrate> {
        let local = LocalTime::new(at, self.offset);
        self.rules.iter().find(|rule| rule.matches(local)).and_then(|rule| rule.rate)
    }

    /// Returns the number of bytes that the site may transfer per local day, or `None` if
    /// unlimited.
    pub fn per_day(&self) -> Option<ByteCount> {
        self.per_day
    }

    /// Returns the start of the billing month that contains `at`.
    pub fn month_start(&self, at: Timestamp) -> Timestamp {
        self.local(at).month(self.per_month.map_or(1, |month| month.first_day)).0
    }

    pub(super) fn per_month(&self) -> Option<MonthlyVolume> {
        self.per_month
    }

    pub(super) fn local(&self, at: Timestamp) -> LocalTime {
        LocalTime::new(at, self.offset)
    }
}

impl RateRule {
    fn matches(&self, local: LocalTime) -> bool {
        let minute = local.minute_of_day();
        let today = local.weekday();
        let yesterday = (today + 6) % 7;
        if self.from < self.until {
            return self.days.has(today) && (self.from..self.until).contains(&minute);
        }
        self.days.has(today) && minute >= self.from
            || self.days.has(yesterday) && minute < self.until
    }

    fn is_always(&self) -> bool {
        self.days == WeekdaySet::ALL && (self.from, self.until) == (0, MINUTES_PER_DAY)
    }
}

impl WeekdaySet {
    const ALL: Self = Self(0b111_1111);

    fn has(self, weekday: u8) -> bool {
        self.0 & (1 << weekday) != 0
    }
}

impl fmt::Display for BandwidthCaps {
    /// Formats the caps in a canonical form that parses back to the same value.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        if self.offset != UtcOffset::UTC {
            let minutes = self.offset.minutes();
            let sign = if minutes < 0 { '-' } else { '+' };
            let minutes = minutes.unsigned_abs();
            parts.push(format!("utc{sign}{:02}:{:02}", minutes / 60, minutes % 60));
        }
        parts.extend(self.rules.iter().map(ToString::to_string));
        parts.extend(self.per_day.map(|bytes| format!("{}B/day", bytes.0)));
        parts.extend(
            self.per_month
                .map(|month| format!("{}B/month from {}", month.bytes.0, month.first_day)),
        );
        f.write_str(&parts.join("; "))
    }
}

impl fmt::Display for RateRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_always() {
            f.write_str("else ")?;
        } else {
            let clock = |minute: u16| format!("{:02}:{:02}", minute / 60, minute % 60);
            write!(f, "{} {}-{} ", self.days, clock(self.from), clock(self.until))?;
        }
        match self.rate {
            Some(rate) => f.write_str(&exact(rate)),
            None => f.write_str("unlimited"),
        }
    }
}

impl fmt::Display for WeekdaySet {
    /// Formats consecutive days as a range: `mon-wed,sat`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut ranges = Vec::new();
        let mut day = 0;
        while day < 7 {
            let length = (day..7).take_while(|day| self.has(*day)).count() as u8;
            let name = |day: u8| DAY_NAMES[usize::from(day)];
            match length {
                0 => {}
                1 => ranges.push(name(day).to_owned()),
                _ => ranges.push(format!("{}-{}", name(day), name(day + length - 1))),
            }
            day += length.max(1);
        }
        f.write_str(&ranges.join(","))
    }
}

/// Formats `rate` in its largest unit, or in bit/s if that would lose precision.
fn exact(rate: Bitrate) -> String {
    let text = rate.to_string().replace(' ', "");
    if text.parse() == Ok(rate) { text } else { format!("{}bit/s", rate.0) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use novacron_protocol::UtcTime;

    fn at(text: &str) -> Timestamp {
        text.parse::<UtcTime>().unwrap().0
    }

    #[test]
    fn first_matching_rule_applies() {
        let caps: BandwidthCaps = "mon-fri 08:00-18:00 20Mbit/s; else 100Mbit/s".parse().unwrap();
        // 2026-11-30 is a Monday.
        for (time, rate) in [
            ("2026-11-30T07:59:59Z", 100),
            ("2026-11-30T08:00:00Z", 20),
            ("2026-11-30T17:59:59Z", 20),
            ("2026-11-30T18:00:00Z", 100),
            ("2026-12-05T12:00:00Z", 100),
        ] {
            assert_eq!(caps.cap_at(at(time)), Some(Bitrate::mbit(rate)), "{time}");
        }
    }

    #[test]
    fn range_across_midnight_belongs_to_its_start_day() {
        let caps: BandwidthCaps = "fri 22:00-06:00 5Mbit/s".parse().unwrap();
        for (time, capped) in [
            ("2026-12-04T21:59:00Z", false),
            ("2026-12-04T22:00:00Z", true),
            ("2026-12-05T05:59:00Z", true),
            ("2026-12-05T06:00:00Z", false),
            ("2026-12-04T05:00:00Z", false),
        ] {
            assert_eq!(caps.cap_at(at(time)).is_some(), capped, "{time}");
        }
    }

    #[test]
    fn rules_use_local_time() {
        let caps: BandwidthCaps = "utc-05:00; 08:00-18:00 20Mbit/s".parse().unwrap();
        assert_eq!(caps.cap_at(at("2026-11-30T12:59:00Z")), None);
        assert_eq!(caps.cap_at(at("2026-11-30T13:00:00Z")), Some(Bitrate::mbit(20)));
    }
}
