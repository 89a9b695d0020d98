//! Quantities that carry their unit in their type.

use std::fmt;
use std::ops::{Add, AddAssign, Div, Mul, Sub};
use std::str::FromStr;
use std::time::Duration;

use bincode::{Decode, Encode};
use serde::de::{self, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

macro_rules! quantity {
    ($($(#[$doc:meta])* $name:ident;)*) => {$(
        $(#[$doc])*
        #[derive(
            Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize,
        )]
        #[serde(transparent)]
        #[derive(utoipa::ToSchema)]
        #[schema(value_type = u64)]
        pub struct $name(pub u64);

        impl $name {
            pub const ZERO: Self = Self(0);

            #[must_use]
            pub const fn saturating_sub(self, other: Self) -> Self {
                Self(self.0.saturating_sub(other.0))
            }
        }

        impl Add for $name {
            type Output = Self;

            fn add(self, other: Self) -> Self {
                Self(self.0.saturating_add(other.0))
            }
        }

        impl AddAssign for $name {
            fn add_assign(&mut self, other: Self) {
                *self = *self + other;
            }
        }

        impl std::iter::Sum for $name {
            fn sum<I: Iterator<Item = Self>>(iter: I) -> Self {
                iter.fold(Self::ZERO, Add::add)
            }
        }
    )*};
}

quantity! {
    /// A size in bytes. Requests and files accept a number or a string such as `512MiB`, `2GiB` or
    /// `10GB`.
    ByteCount;
    /// A rate in bits per second. Parses from `20Mbit/s`, `800kbit`, `1 Gbit/s` or a plain number.
    #[derive(Deserialize)]
    Bitrate;
    /// A duration in milliseconds. Parses from an integer followed by `ms`, `s`, `m`, `h` or `d`.
    #[derive(Deserialize)]
    Millis;
    /// Milliseconds since the Unix epoch on a member's clock. For display only: no decision
    /// compares the clocks of two machines.
    #[derive(Deserialize)]
    Timestamp;
}

/// A number of vCPUs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
#[derive(Encode, Decode, Serialize, Deserialize)]
#[serde(transparent)]
#[derive(utoipa::ToSchema)]
#[schema(value_type = u32)]
#[derive(derive_more::Display)]
pub struct VcpuCount(pub u32);

/// Error parsing a [`ByteCount`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a size: write a number with B, KiB, MiB, GiB, TiB, KB, MB, GB or TB")]
pub struct SizeError(String);

impl ByteCount {
    /// Size of a disk sector. QEMU rejects a disk size that is not a multiple of it.
    pub const SECTOR: Self = Self(512);

    /// Rounds up to a multiple of `unit`, which must not be zero. Saturates on overflow.
    #[must_use]
    pub const fn round_up(self, unit: Self) -> Self {
        Self(self.0.div_ceil(unit.0).saturating_mul(unit.0))
    }

    pub const fn mib(count: u64) -> Self {
        Self(count << 20)
    }

    pub const fn gib(count: u64) -> Self {
        Self(count << 30)
    }

    pub const fn tib(count: u64) -> Self {
        Self(count << 40)
    }
}

const SIZE_UNITS: [(&str, u64); 10] = [
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
    ("KB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
    ("B", 1),
    ("", 1),
];

impl FromStr for ByteCount {
    type Err = SizeError;

    fn from_str(text: &str) -> Result<Self, SizeError> {
        let value =
            parse_scaled(text, &SIZE_UNITS, |name, unit| name.eq_ignore_ascii_case(unit.trim()));
        value.map(Self).ok_or_else(|| SizeError(text.chars().take(32).collect()))
    }
}

impl<'de> Deserialize<'de> for ByteCount {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct SizeVisitor;

        impl Visitor<'_> for SizeVisitor {
            type Value = ByteCount;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a number of bytes, or a size such as \"512MiB\"")
            }

            fn visit_u64<E: de::Error>(self, bytes: u64) -> Result<ByteCount, E> {
                Ok(ByteCount(bytes))
            }

            fn visit_i64<E: de::Error>(self, bytes: i64) -> Result<ByteCount, E> {
                let invalid = |_| E::invalid_value(Unexpected::Signed(bytes), &self);
                u64::try_from(bytes).map(ByteCount).map_err(invalid)
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<ByteCount, E> {
                text.parse().map_err(E::custom)
            }
        }

        deserializer.deserialize_any(SizeVisitor)
    }
}

impl fmt::Display for ByteCount {
    /// Formats in the largest binary unit with at most one decimal: `512 MiB`, `1.5 GiB`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format_scaled(self.0, 1024, &["B", "KiB", "MiB", "GiB", "TiB"]))
    }
}

impl Bitrate {
    pub const fn kbit(count: u64) -> Self {
        Self(count * 1_000)
    }

    pub const fn mbit(count: u64) -> Self {
        Self(count * 1_000_000)
    }

    pub const fn gbit(count: u64) -> Self {
        Self(count * 1_000_000_000)
    }
}

/// Error parsing a [`Bitrate`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a bitrate: write a whole number with bit/s, kbit/s, Mbit/s or Gbit/s")]
pub struct BitrateError(String);

const BITRATE_UNITS: [(&str, u64); 5] =
    [("bit", 1), ("kbit", 1_000), ("Mbit", 1_000_000), ("Gbit", 1_000_000_000), ("", 1)];

impl FromStr for Bitrate {
    type Err = BitrateError;

    fn from_str(text: &str) -> Result<Self, BitrateError> {
        let value = parse_scaled(text, &BITRATE_UNITS, |name, unit| {
            let unit = unit.trim();
            name.eq_ignore_ascii_case(unit.strip_suffix("/s").unwrap_or(unit))
        });
        value.map(Self).ok_or_else(|| BitrateError(text.chars().take(32).collect()))
    }
}

impl fmt::Display for Bitrate {
    /// Formats in the largest decimal unit with at most one decimal: `800 kbit/s`, `1.5 Gbit/s`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format_scaled(self.0, 1000, &["bit/s", "kbit/s", "Mbit/s", "Gbit/s"]))
    }
}

impl Mul<Duration> for Bitrate {
    type Output = ByteCount;

    /// Returns the bytes transferred at this rate in `duration`, rounded down.
    fn mul(self, duration: Duration) -> ByteCount {
        // The product of the bit rate and the nanoseconds can need 158 bits. Saturate, because that
        // would overflow `u128`.
        let bits = u128::from(self.0).saturating_mul(duration.as_nanos()) / 1_000_000_000;
        ByteCount(u64::try_from(bits / 8).unwrap_or(u64::MAX))
    }
}

impl Div<Bitrate> for ByteCount {
    type Output = Duration;

    /// Returns the transfer time at `rate`, rounded up to nanoseconds; `Duration::MAX` if the rate
    /// is zero.
    fn div(self, rate: Bitrate) -> Duration {
        const NANOS: u128 = 1_000_000_000;
        if rate.0 == 0 {
            return if self.0 == 0 { Duration::ZERO } else { Duration::MAX };
        }
        let nanos = (u128::from(self.0) * 8 * NANOS).div_ceil(u128::from(rate.0));
        let seconds = u64::try_from(nanos / NANOS).unwrap_or(u64::MAX);
        Duration::new(seconds, (nanos % NANOS) as u32)
    }
}

impl Div<Duration> for ByteCount {
    type Output = Bitrate;

    /// Returns the rate that transfers these bytes in `duration`, rounded down; `u64::MAX` if the
    /// duration is zero.
    fn div(self, duration: Duration) -> Bitrate {
        let bits = u128::from(self.0) * 8 * 1_000_000_000;
        let rate = bits.checked_div(duration.as_nanos()).unwrap_or(u128::from(u64::MAX));
        Bitrate(u64::try_from(rate).unwrap_or(u64::MAX))
    }
}

/// Error parsing a duration ([`Millis`]).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a duration: expected a value such as 90s, 30m, 12h or 7d")]
pub struct DurationError(String);

/// Duration suffixes and their length in milliseconds, largest first.
const DURATION_UNITS: [(&str, u64); 5] =
    [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

impl FromStr for Millis {
    type Err = DurationError;

    fn from_str(text: &str) -> Result<Self, DurationError> {
        let value = parse_scaled(text, &DURATION_UNITS, |name, unit| name == unit);
        value.map(Self).ok_or_else(|| DurationError(text.chars().take(32).collect()))
    }
}

impl fmt::Display for Millis {
    /// Formats in the largest unit that divides the duration exactly, so that parsing round-trips.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = |(_, scale): &&(&str, u64)| self.0.is_multiple_of(*scale) && self.0 > 0;
        let (unit, scale) = DURATION_UNITS.iter().find(whole).unwrap_or(&("s", 1_000));
        f.pad(&format!("{}{unit}", self.0 / scale))
    }
}

impl From<Duration> for Millis {
    fn from(duration: Duration) -> Self {
        Self(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    }
}

impl From<Millis> for Duration {
    fn from(duration: Millis) -> Self {
        Self::from_millis(duration.0)
    }
}

impl Add<Millis> for Timestamp {
    type Output = Self;

    fn add(self, duration: Millis) -> Self {
        Self(self.0.saturating_add(duration.0))
    }
}

impl Sub for Timestamp {
    type Output = Millis;

    fn sub(self, earlier: Self) -> Millis {
        Millis(self.0.saturating_sub(earlier.0))
    }
}

/// Parses an integer with a unit suffix. `matches` compares a name in `units` with the suffix.
fn parse_scaled(text: &str, units: &[(&str, u64)], matches: fn(&str, &str) -> bool) -> Option<u64> {
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let (_, scale) = units.iter().find(|(name, _)| matches(name, unit))?;
    number.parse::<u64>().ok()?.checked_mul(*scale)
}

/// Formats `value` in the largest of `units`, which are successive powers of `base`.
fn format_scaled(value: u64, base: u64, units: &[&str]) -> String {
    let power = value.max(1).ilog(base).min(units.len() as u32 - 1);
    let (scale, unit) = (base.pow(power), units[power as usize]);
    match value.is_multiple_of(scale) {
        true => format!("{} {unit}", value / scale),
        false => format!("{:.1} {unit}", value as f64 / scale as f64),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_parse() {
        for (text, bytes) in [
            ("0", 0),
            ("512MiB", 512 << 20),
            ("2 GiB", 2 << 30),
            ("10gb", 10_000_000_000),
            ("1B", 1),
        ] {
            assert_eq!(text.parse(), Ok(ByteCount(bytes)), "{text}");
        }
        for text in ["", "GiB", "-1", "1.5GiB", "1 parsec", "99999999999TiB"] {
            assert!(text.parse::<ByteCount>().is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_print_in_the_largest_unit() {
        assert_eq!(ByteCount(0).to_string(), "0 B");
        assert_eq!(ByteCount::mib(512).to_string(), "512 MiB");
        assert_eq!(ByteCount(3 << 29).to_string(), "1.5 GiB");
        assert_eq!(ByteCount::tib(5000).to_string(), "5000 TiB");
    }

    #[test]
    fn durations_round_trip() {
        for (text, duration) in
            [("0s", 0), ("250ms", 250), ("90s", 90_000), ("10m", 600_000), ("7d", 604_800_000)]
        {
            assert_eq!(text.parse(), Ok(Millis(duration)), "{text}");
            assert_eq!(Millis(duration).to_string(), text);
        }
        for text in ["", "h", "1", "-1h", "1.5h", "1w", "1ü", "99999999999999999d"] {
            assert!(text.parse::<Millis>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_size_is_read_from_a_number_or_from_text() {
        let read = |json: &str| serde_json::from_str::<ByteCount>(json).map_err(|e| e.to_string());
        assert_eq!(read("1024"), Ok(ByteCount(1024)));
        assert_eq!(read("\"2GiB\""), Ok(ByteCount::gib(2)));
        for bad in ["-1", "1.5", "\"2 parsec\"", "null", "[]"] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_bitrate_times_a_duration_is_bytes() {
        assert_eq!(Bitrate::mbit(8) * Duration::from_millis(500), ByteCount(500_000));
        assert_eq!(Bitrate::gbit(8) * Duration::from_nanos(1), ByteCount(1));
        assert_eq!(Bitrate(u64::MAX) * Duration::MAX, ByteCount(u64::MAX));
    }

    #[test]
    fn bytes_over_a_bitrate_are_the_time_they_take() {
        assert_eq!(ByteCount(500_000) / Bitrate::mbit(8), Duration::from_millis(500));
        assert_eq!(ByteCount(1) / Bitrate(24), Duration::from_nanos(333_333_334));
        assert_eq!(ByteCount(1) / Bitrate::ZERO, Duration::MAX);
        assert_eq!(ByteCount::ZERO / Bitrate::ZERO, Duration::ZERO);
        // The transfer time is rounded up, so sending at `rate` for that time transfers at least
        // `bytes`.
        for (bytes, rate) in [(1, 7), (1_350, 333_333_333), (u64::MAX, 9), (12, u64::MAX)] {
            let duration = ByteCount(bytes) / Bitrate(rate);
            assert!(Bitrate(rate) * duration >= ByteCount(bytes), "{bytes} bytes at {rate}");
        }
    }

    #[test]
    fn bytes_over_a_duration_are_a_bitrate() {
        assert_eq!(ByteCount(500_000) / Duration::from_millis(500), Bitrate::mbit(8));
        assert_eq!(ByteCount(1) / Duration::ZERO, Bitrate(u64::MAX));
    }

    #[test]
    fn bitrates_round_trip() {
        for (text, rate) in [
            ("0", Bitrate::ZERO),
            ("800kbit", Bitrate::kbit(800)),
            ("20 Mbit/s", Bitrate::mbit(20)),
            ("1Gbit/s", Bitrate::gbit(1)),
        ] {
            assert_eq!(text.parse(), Ok(rate), "{text}");
            assert_eq!(rate.to_string().parse(), Ok(rate), "{rate}");
        }
        for text in ["", "Mbit", "-1", "1.5Gbit", "20 MB/s", "99999999999Gbit"] {
            assert!(text.parse::<Bitrate>().is_err(), "{text}");
        }
        assert_eq!(Bitrate(1_500_000_000).to_string(), "1.5 Gbit/s");
        assert_eq!(Bitrate(999).to_string(), "999 bit/s");
    }
}
