//! Parser for the text form of [`BandwidthCaps`].

use std::str::FromStr;

use novacron_protocol::limits::{CAP_MIN, CAP_RULES_MAX, TEXT_LEN_MAX};
use novacron_protocol::{Bitrate, ByteCount};

use super::{BandwidthCaps, DAY_NAMES, MonthlyVolume, RateRule, WeekdaySet};
use crate::pba::calendar::{MINUTES_PER_DAY, UtcOffset};

/// Error parsing bandwidth caps.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CapsError {
    #[error("bandwidth caps text of {len} bytes exceeds the limit of {TEXT_LEN_MAX}")]
    TooLong { len: usize },
    #[error("bandwidth caps have more than {CAP_RULES_MAX} rules")]
    TooManyRules,
    #[error("`{part}`: {why}")]
    Part { part: String, why: ClauseError },
}

/// Error in one `;`-separated clause of the bandwidth caps.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClauseError {
    #[error("empty clause; expected, for example, `mon-fri 08:00-18:00 20Mbit/s; else 100Mbit/s`")]
    Empty,
    #[error("`{0}` is neither days (`mon-fri`, `sat,sun`) nor hours (`08:00-18:00`)")]
    Word(String),
    #[error("invalid time range `{0}`: expected two different times between 00:00 and 24:00")]
    Hours(String),
    #[error("invalid rate `{0}`: expected `unlimited` or a rate such as `20Mbit/s`")]
    Rate(String),
    #[error("rate must be at least {CAP_MIN} so that leases can be renewed")]
    TooLow,
    #[error(
        "invalid quota `{0}`: expected, for example, `500GB/month`, `500GB/month from 15` or \
     `20GB/day`"
    )]
    Volume(String),
    #[error("the billing month must start on day 1 to 28")]
    MonthStart,
    #[error("duplicate quota for the same period")]
    Duplicate,
    #[error("invalid UTC offset `{0}`: expected an offset such as `utc+01:00` in the first clause")]
    Offset(String),
    #[error("unreachable rule: an earlier rule always matches")]
    Unreachable,
}

impl FromStr for BandwidthCaps {
    type Err = CapsError;

    fn from_str(text: &str) -> Result<Self, CapsError> {
        if text.len() > TEXT_LEN_MAX {
            return Err(CapsError::TooLong { len: text.len() });
        }
        let mut caps = Self::default();
        for (index, part) in text.split(';').map(str::trim).enumerate() {
            caps.add(index, &part.to_ascii_lowercase())
                .map_err(|why| CapsError::Part { part: part.to_owned(), why })?;
            if caps.rules.len() > CAP_RULES_MAX {
                return Err(CapsError::TooManyRules);
            }
        }
        Ok(caps)
    }
}

impl BandwidthCaps {
    fn add(&mut self, index: usize, part: &str) -> Result<(), ClauseError> {
        if part.is_empty() {
            return Err(ClauseError::Empty);
        }
        if part.starts_with("utc") {
            self.offset = offset(part)
                .filter(|_| index == 0)
                .ok_or_else(|| ClauseError::Offset(part.to_owned()))?;
            return Ok(());
        }
        match part.split_once('/') {
            Some((bytes, "day")) => set_once(&mut self.per_day, volume(bytes, part)?),
            Some((bytes, period)) if period.starts_with("month") => {
                let first_day = first_day(period, part)?;
                set_once(
                    &mut self.per_month,
                    MonthlyVolume { bytes: volume(bytes, part)?, first_day },
                )
            }
            // A `/s` suffix, as in `20Mbit/s`, marks a rate rule rather than a quota.
            None | Some((_, "s")) => self.add_rule(part),
            Some(_) => Err(ClauseError::Volume(part.to_owned())),
        }
    }

    fn add_rule(&mut self, part: &str) -> Result<(), ClauseError> {
        if self.rules.iter().any(RateRule::is_always) {
            return Err(ClauseError::Unreachable);
        }
        let mut rule =
            RateRule { days: WeekdaySet::ALL, from: 0, until: MINUTES_PER_DAY, rate: None };
        let mut words: Vec<&str> = part.split_whitespace().collect();
        let mut last = words.pop().unwrap_or_default().to_owned();
        // Rejoin a number and unit that are separated by a space, as in `20 Mbit/s`.
        if last.starts_with(|c: char| c.is_ascii_alphabetic())
            && words.last().is_some_and(|word| word.bytes().all(|byte| byte.is_ascii_digit()))
        {
            last.insert_str(0, words.pop().unwrap_or_default());
        }
        if let Some(words) = words.strip_prefix(&["else"]) {
            if let Some(word) = words.first() {
                return Err(ClauseError::Word((*word).to_owned()));
            }
        } else {
            let mut rest = words.as_slice();
            if let [first, others @ ..] = rest
                && let Some(days) = days(first)
            {
                (rule.days, rest) = (days, others);
            }
            if let [first, others @ ..] = rest
                && first.contains(':')
            {
                (rule.from, rule.until) =
                    hours(first).ok_or_else(|| ClauseError::Hours((*first).to_owned()))?;
                rest = others;
            }
            if let [word, ..] = rest {
                return Err(ClauseError::Word((*word).to_owned()));
            }
        }
        rule.rate = rate(&last)?;
        self.rules.push(rule);
        Ok(())
    }
}

fn set_once<T>(slot: &mut Option<T>, value: T) -> Result<(), ClauseError> {
    match slot.replace(value) {
        Some(_) => Err(ClauseError::Duplicate),
        None => Ok(()),
    }
}

fn rate(word: &str) -> Result<Option<Bitrate>, ClauseError> {
    if word == "unlimited" {
        return Ok(None);
    }
    let rate: Bitrate = word.parse().map_err(|_| ClauseError::Rate(word.to_owned()))?;
    if rate < CAP_MIN {
        return Err(ClauseError::TooLow);
    }
    Ok(Some(rate))
}

fn volume(bytes: &str, part: &str) -> Result<ByteCount, ClauseError> {
    let invalid = || ClauseError::Volume(part.to_owned());
    let bytes: ByteCount = bytes.parse().map_err(|_| invalid())?;
    if bytes == ByteCount::ZERO { Err(invalid()) } else { Ok(bytes) }
}

/// Parses the first day of the billing month from `month` or `month from 15`.
fn first_day(period: &str, part: &str) -> Result<u8, ClauseError> {
    let words: Vec<&str> = period.split_whitespace().collect();
    match words[..] {
        ["month"] => Ok(1),
        ["month", "from", day] => match day.parse() {
            Ok(day @ 1..=28) => Ok(day),
            _ => Err(ClauseError::MonthStart),
        },
        _ => Err(ClauseError::Volume(part.to_owned())),
    }
}

/// Parses weekdays such as `mon`, `mon-fri`, `sat,sun` or `fri-mon`.
fn days(word: &str) -> Option<WeekdaySet> {
    let index = |name: &str| DAY_NAMES.iter().position(|known| *known == name);
    let mut days = 0;
    for range in word.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (mut day, last) = (index(first)?, index(last)?);
        while day != last {
            days |= 1 << day;
            day = (day + 1) % 7;
        }
        days |= 1 << last;
    }
    Some(WeekdaySet(days))
}

fn hours(word: &str) -> Option<(u16, u16)> {
    let (from, until) = word.split_once('-')?;
    let (from, until) = (minute_of_day(from)?, minute_of_day(until)?);
    (from < MINUTES_PER_DAY && from != until).then_some((from, until))
}

/// Parses a time from `00:00` to `24:00` into minutes.
fn minute_of_day(text: &str) -> Option<u16> {
    let (hour, minute) = text.split_once(':')?;
    let digits = |text: &str| text.len() <= 2 && text.bytes().all(|byte| byte.is_ascii_digit());
    if !digits(hour) || !digits(minute) {
        return None;
    }
    let (hour, minute): (u16, u16) = (hour.parse().ok()?, minute.parse().ok()?);
    let minutes = hour * 60 + minute;
    (minute < 60 && minutes <= MINUTES_PER_DAY).then_some(minutes)
}

/// Parses an offset such as `utc`, `utc+1` or `utc-03:30`.
fn offset(part: &str) -> Option<UtcOffset> {
    let offset = part.strip_prefix("utc")?;
    if offset.is_empty() {
        return Some(UtcOffset::UTC);
    }
    let (sign, clock) = match offset.split_at_checked(1)? {
        ("+", clock) => (1, clock),
        ("-", clock) => (-1, clock),
        _ => return None,
    };
    let minutes = match clock.contains(':') {
        true => minute_of_day(clock)?,
        false => minute_of_day(&format!("{clock}:00"))?,
    };
    UtcOffset::from_minutes(sign * i16::try_from(minutes).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn invalid_caps_are_rejected_with_reason() {
        let mut shown = String::new();
        for text in [
            "",
            "mon-fri 08:00-18:00 20Mbit/s;",
            "mo-fr 20Mbit/s",
            "08-18 20Mbit/s",
            "08:00-25:00 20Mbit/s",
            "08:00-08:00 20Mbit/s",
            "24:00-06:00 20Mbit/s",
            "8:00-8:61 20Mbit/s",
            "mon-fri",
            "20MB/s",
            "1.5Gbit/s",
            "0bit/s",
            "else mon 20Mbit/s",
            "else 20Mbit/s; mon 10Mbit/s",
            "500GB/year",
            "500GB/month from 31",
            "500GB/month; 1TB/month",
            "0GB/day",
            "utc+15; 1Mbit/s",
            "1Mbit/s; utc+1",
            "mon,mon- 1Mbit/s",
        ] {
            let error = text.parse::<BandwidthCaps>().unwrap_err();
            shown.push_str(&format!("{text:<32} {error}\n"));
        }
        insta::assert_snapshot!(shown);
    }

    #[test]
    fn caps_round_trip_through_display() {
        let mut shown = String::new();
        for text in [
            "100Mbit/s",
            "mon-fri 08:00-18:00 20Mbit/s; else 100Mbit/s",
            "UTC+1; Fri-Mon 22:00-6:00 5 Mbit/s; sat,sun unlimited; ELSE 2Gbit/s; 20GiB/day; 500GB/month from 15",
            "1TB/month",
        ] {
            let caps: BandwidthCaps = text.parse().unwrap();
            let printed = caps.to_string();
            assert_eq!(printed.parse(), Ok(caps), "{text}");
            shown.push_str(&format!("{text}\n  {printed}\n"));
        }
        insta::assert_snapshot!(shown);
    }

    #[test]
    fn too_many_rules_are_rejected() {
        // Use short rules, so that the input exceeds the limit on the number of rules but stays
        // within the limit on text length.
        let rules = |count| vec!["fri 9kbit"; count].join(";");
        assert!(rules(CAP_RULES_MAX).parse::<BandwidthCaps>().is_ok());
        assert_eq!(rules(CAP_RULES_MAX + 1).parse::<BandwidthCaps>(), Err(CapsError::TooManyRules));
        let long = "x".repeat(TEXT_LEN_MAX + 1);
        assert!(matches!(long.parse::<BandwidthCaps>(), Err(CapsError::TooLong { .. })));
    }

    proptest! {
        #[test]
        fn hostile_text_never_panics(text in "\\PC{0,60}") {
            let _ = text.parse::<BandwidthCaps>();
        }

        #[test]
        fn almost_valid_text_never_panics_and_round_trips(
            text in "(utc[+-][0-9]{1,2}(:[0-9]{2})?; )?((mon|tue|sat)[-,](wed|sun) )?([0-9]{1,2}:[0-9]{2}-[0-9]{1,2}:[0-9]{2} )?[0-9]{1,4} ?[kM]bit/s(; [0-9]{1,5}GB/(day|month from [0-9]{1,2}))?",
        ) {
            if let Ok(caps) = text.parse::<BandwidthCaps>() {
                prop_assert_eq!(caps.to_string().parse(), Ok(caps));
            }
        }
    }
}
