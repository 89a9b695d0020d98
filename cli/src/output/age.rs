//! Formatting of ages, durations and times of day.

use novacron_protocol::{Millis, Timestamp, UtcTime};

/// Formats a duration in its largest whole unit: `0s`, `42s`, `3m`, `5h`, `12d`.
pub(crate) fn span(span: Millis) -> String {
    let seconds = span.0 / 1000;
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m", seconds / 60),
        3_600..86_400 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Formats the time since `at`. Future times, caused by clock skew, give `0s`.
pub(crate) fn since(at: UtcTime, now: Timestamp) -> String {
    span(now - at.0)
}

/// Formats the time until `at`, or `expired` if it has passed.
pub(crate) fn until(at: UtcTime, now: Timestamp) -> String {
    if at.0 <= now { "expired".to_owned() } else { span(at.0 - now) }
}

/// Formats the UTC time of day, such as `08:40:01`.
pub(crate) fn time_of_day(at: UtcTime) -> String {
    at.to_string().chars().skip("2026-11-21T".len()).take("08:40:01".len()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_use_the_largest_whole_unit() {
        let seconds = [0, 59, 60, 3_599, 3_600, 86_399, 86_400, 8_640_000];
        let texts = seconds.map(|seconds| span(Millis(seconds * 1000 + 999)));
        assert_eq!(texts, ["0s", "59s", "1m", "59m", "1h", "23h", "1d", "100d"]);
    }

    #[test]
    fn future_time_has_age_zero() {
        assert_eq!(since(UtcTime(Timestamp(5_000)), Timestamp(1_000)), "0s");
        assert_eq!(until(UtcTime(Timestamp(1_000)), Timestamp(5_000)), "expired");
    }

    #[test]

    fn time_of_day_is_in_utc() {
        assert_eq!(time_of_day(UtcTime(Timestamp(1_740_832_205_250))), "12:30:05");
    }
}
