//! Sizes, durations and addresses, which have several spellings for one value.

use std::net::IpAddr;

const SIZE_UNITS: [(&str, u64); 10] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("B", 1),
    ("", 1),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("KB", 1_000),
];
const DURATION_UNITS: [(&str, u64); 5] =
    [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

/// Parses a size such as `2GiB` into bytes, as the API does.
pub fn parse_size(text: &str) -> Option<u64> {
    parse_scaled(text, &SIZE_UNITS)
}

/// Parses a duration such as `90s` into milliseconds.
pub fn parse_duration_ms(text: &str) -> Option<u64> {
    parse_scaled(text, &DURATION_UNITS)
}

fn parse_scaled(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let (_, scale) = units.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit.trim()))?;
    number.parse::<u64>().ok()?.checked_mul(*scale)
}

/// Formats `bytes` in the largest binary unit that divides it.
pub fn format_size(bytes: u64) -> String {
    let divides = |(_, scale): &(&str, u64)| bytes > 0 && bytes.is_multiple_of(*scale);
    let (unit, scale) = SIZE_UNITS.into_iter().find(divides).unwrap_or(("B", 1));
    format!("{}{unit}", bytes / scale)
}

/// Rewrites the durations in a text such as `stop-after 2m` in milliseconds.
pub fn canonical_durations(text: &str) -> String {
    let rewrite =
        |word: &str| parse_duration_ms(word).map_or(word.to_owned(), |ms| format!("{ms}ms"));
    text.split_whitespace().map(rewrite).collect::<Vec<_>>().join(" ")
}

/// Rewrites a MAC address, or an IP address, prefix or range, in one spelling (RFC 5952).
pub fn canonical_address(text: &str) -> String {
    let rewrite =
        |part: &str| part.parse::<IpAddr>().map_or(part.to_lowercase(), |it| it.to_string());
    text.split(['/', '-']).map(rewrite).collect::<Vec<_>>().join(" ")
}
