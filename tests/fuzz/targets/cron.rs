//! Fuzzes cron expressions, and checks that their times ascend across a clock change.

#![no_main]

use novacron_protocol::Timestamp;
use novacron_protocol::schedule::CronTimes;

/// 2025-10-26T00:55:00Z, five minutes before summer time ends in Berlin.
const START: Timestamp = Timestamp(1_761_440_100_000);

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let Ok(times) = CronTimes::parse(text, "Europe/Berlin") else { return };
    let _ = times.describe();
    assert!([START].into_iter().chain(times.after(START).take(10)).is_sorted_by(|a, b| a < b));
});
