//! Cron expressions in a time zone.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule};
use jiff::tz::TimeZone;

use crate::Timestamp;
use crate::limits::CRON_LEN_MAX;

/// The name and valid values of each field of an expression.
const FIELDS: [(&str, &str); 5] = [
    ("minute", "0-59"),
    ("hour", "0-23"),
    ("day-of-month", "1-31"),
    ("month", "1-12 or JAN-DEC"),
    ("day-of-week", "0-7 or SUN-SAT"),
];

/// The times that match a `crontab(5)` expression in a time zone.
///
/// If the minute and hour have no wildcard or step, a time that a clock change skips matches at the
/// change, and a time that it repeats matches once. Other expressions follow the local clock.
#[derive(Debug, Clone)]
pub struct CronTimes {
    cron: Cron,
    zone: TimeZone,
}

/// An invalid cron expression or time zone.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CronError {
    #[error(
        "must have five fields (minute, hour, day of month, month, day of week), or be @hourly, \
         @daily, @weekly, @monthly or @yearly"
    )]
    Shape,
    #[error("must be at most {CRON_LEN_MAX} ASCII characters")]
    Text,
    #[error("has the invalid {field} field {text:?}; use {values} with `*`, `,`, `-` and `/`")]
    Field { field: &'static str, text: String, values: &'static str },
    #[error("has a day-of-month field that matches no day of the selected months")]
    Never,
    #[error("must be an IANA time zone, such as Europe/Berlin or UTC")]
    Zone,
}

impl CronError {
    /// The name of the schedule's setting that is invalid.
    pub fn setting(&self) -> &'static str {
        if *self == Self::Zone { "time_zone" } else { "cron" }
    }
}

impl CronTimes {
    /// Parses an expression, and looks up the IANA time zone `zone`.
    ///
    /// # Errors
    /// If the zone is unknown, or the expression is invalid or matches no date.
    pub fn parse(expression: &str, zone: &str) -> Result<Self, CronError> {
        let zone = TimeZone::get(zone).ok().filter(|zone| zone.iana_name().is_some());
        let times = Self { cron: parse_fields(expression)?, zone: zone.ok_or(CronError::Zone)? };
        times.next_after(Timestamp::ZERO).ok_or(CronError::Never)?;
        Ok(times)
    }

    /// Iterates over the matching times that are later than `time`, in ascending order.
    pub fn after(&self, time: Timestamp) -> impl Iterator<Item = Timestamp> {
        let mut last = time;
        std::iter::from_fn(move || {
            last = self.next_after(last)?;
            Some(last)
        })
    }

    fn next_after(&self, time: Timestamp) -> Option<Timestamp> {
        let start = jiff::Timestamp::from_second(i64::try_from(time.0 / 1000).ok()?).ok()?;
        let next = self
            .cron
            .find_next_occurrence(&jiff::ZonedDateTime::new(start, self.zone.clone()), false)
            .ok()?;
        u64::try_from(next.timestamp().as_millisecond()).ok().map(Timestamp)
    }

    /// Describes the expression in English.
    pub fn describe(&self) -> String {
        self.cron.describe()
    }
}

fn parse_fields(expression: &str) -> Result<Cron, CronError> {
    if expression.len() > CRON_LEN_MAX || !expression.is_ascii() {
        return Err(CronError::Text);
    }
    // By default, `30 2,14 * * *` would lose or repeat its night run at a clock change, and `5/15`
    // would be refused.
    let parser = CronParser::builder().fixed_time_rule(FixedTimeRule::NoWildcard);
    let parser = parser.sloppy_ranges(true).build();
    let fields: Vec<&str> = expression.split_whitespace().collect();
    if fields.len() != FIELDS.len() {
        let nickname = parser.parse(expression).ok().filter(|_| fields.len() == 1);
        return nickname.ok_or(CronError::Shape);
    }
    parser.parse(expression).map_err(|_| {
        // The library's errors do not name the field, so try each one among wildcards.
        let invalid = (0..FIELDS.len()).find(|&index| {
            let mut alone = ["*"; FIELDS.len()];
            alone[index] = fields[index];
            parser.parse(&alone.join(" ")).is_err()
        });
        invalid.map_or(CronError::Shape, |index| {
            let (field, values) = FIELDS[index];
            CronError::Field { field, text: fields[index].to_owned(), values }
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_expression_is_refused_with_its_field() {
        for (expression, expected) in [
            ("60 * * * *", "minute field \"60\""),
            ("*/0 * * * *", "minute field \"*/0\""),
            ("0 24 * * *", "hour field \"24\""),
            ("0 0 0 * *", "day-of-month field \"0\""),
            ("0 0 30 2 *", "day-of-month field that matches no day"),
            ("0 0 * MON *", "invalid month field \"MON\""),
            ("0 0 * * 8", "day-of-week field \"8\""),
            ("0 0 0 * * *", "five fields"),
            ("@reboot", "five fields"),
            ("", "five fields"),
        ] {
            let error = CronTimes::parse(expression, "UTC").unwrap_err().to_string();
            assert!(error.contains(expected), "{expression}: {error}");
        }
        assert_eq!(CronTimes::parse("@daily", "Mars/Base").unwrap_err(), CronError::Zone);
    }

    #[test]
    fn step_may_start_at_a_single_value() {
        let times = CronTimes::parse("5/15 * * * *", "UTC").unwrap();
        let minutes = times.after(Timestamp(299_999)).take(5).map(|time| time.0 / 60_000);
        assert_eq!(Vec::from_iter(minutes), [5, 20, 35, 50, 65]);
    }
}
