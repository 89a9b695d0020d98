//! Timestamps in RFC 3339 format, in UTC.

use std::fmt;
use std::str::FromStr;

use bincode::{Decode, Encode};
use jiff::SignedDuration;
use jiff::civil::{DateTime, datetime};
use jiff::fmt::temporal::DateTimePrinter;
use serde::{Deserialize, Serialize, Serializer};

use crate::Timestamp;

/// A timestamp formatted as `2025-03-01T12:30:05.250Z` (RFC 3339 section 5.6), always in UTC and
/// with milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, Encode, Decode)]
#[serde(try_from = "String")]
#[derive(utoipa::ToSchema)]
#[schema(value_type = String, format = "date-time", example = "2025-03-01T12:30:05.250Z")]
pub struct UtcTime(pub Timestamp);

/// Error parsing a [`UtcTime`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid UTC timestamp `{0}`: expected a value such as 2025-03-01T12:30:05Z")]
pub struct TimeError(String);

/// The Unix epoch as a civil datetime. Conversions avoid `jiff::Timestamp`, because its range ends
/// a day before [`LAST_MS`].
const EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);
const PRINTER: DateTimePrinter = DateTimePrinter::new().precision(Some(3));
/// 9999-12-31T23:59:59.999Z: the last timestamp in RFC 3339. Later ones are clamped to it.
const LAST_MS: u64 = 253_402_300_799_999;

impl From<Timestamp> for UtcTime {
    fn from(at: Timestamp) -> Self {
        Self(at)
    }
}

impl UtcTime {
    fn to_rfc3339(self) -> String {
        let utc = EPOCH + SignedDuration::from_millis(self.0.0.min(LAST_MS) as i64);
        PRINTER.datetime_to_string(&utc) + "Z"
    }
}

impl fmt::Display for UtcTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.to_rfc3339())
    }
}

impl Serialize for UtcTime {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.to_rfc3339())
    }
}

impl FromStr for UtcTime {
    type Err = TimeError;

    fn from_str(text: &str) -> Result<Self, TimeError> {
        parse(text).ok_or_else(|| TimeError(text.chars().take(40).collect()))
    }
}

impl TryFrom<String> for UtcTime {
    type Error = TimeError;

    fn try_from(text: String) -> Result<Self, TimeError> {
        text.parse()
    }
}

/// `YYYY-MM-DDTHH:MM:SS[.fraction]Z`. Digits of the fraction after the third are dropped.
fn parse(text: &str) -> Option<UtcTime> {
    let utc = DateTime::strptime("%Y-%m-%dT%H:%M:%S%.fZ", text.to_ascii_uppercase()).ok()?;
    let since_epoch = std::time::Duration::try_from(utc.duration_since(EPOCH)).ok()?;
    Some(UtcTime(Timestamp(since_epoch.as_millis() as u64)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn known_timestamps_format_correctly() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_709_164_799_999, "2024-02-28T23:59:59.999Z"),
            (1_709_164_800_000, "2024-02-29T00:00:00.000Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
            (1_740_832_205_250, "2025-03-01T12:30:05.250Z"),
            (u64::MAX, "9999-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(UtcTime(Timestamp(ms)).to_string(), text);
        }
    }

    #[test]
    fn invalid_dates_and_other_zones_are_rejected() {
        for bad in [
            "",
            "2025-02-29T00:00:00Z",
            "2025-04-31T00:00:00Z",
            "2025-13-01T00:00:00Z",
            "2025-00-01T00:00:00Z",
            "2025-01-01T24:00:00Z",
            "2025-01-01T00:00:00+01:00",
            "2025-01-01 00:00:00Z",
            "2025-01-01T00:00:00.Z",
            "2025-01-01T00:00:00.1x3Z",
            "1969-12-31T23:59:59Z",
            "+025-01-01T00:00:00Z",
        ] {
            assert!(bad.parse::<UtcTime>().is_err(), "{bad}");
        }
        assert_eq!("1970-01-01T00:00:01.5Z".parse(), Ok(UtcTime(Timestamp(1_500))));
        assert_eq!("1970-01-01T00:00:00.1239Z".parse(), Ok(UtcTime(Timestamp(123))));
    }

    proptest! {
        #[test]
        fn timestamps_round_trip(ms in 0..=LAST_MS) {
            let time = UtcTime(Timestamp(ms));
            prop_assert_eq!(time.to_string().parse(), Ok(time));
        }

        #[test]
        fn hostile_text_never_panics(text in "\\PC{0,40}") {
            let _ = text.parse::<UtcTime>();
        }
    }
}
