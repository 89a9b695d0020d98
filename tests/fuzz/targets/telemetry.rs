//! Fuzzes series keys and coverage. The `hde` target fuzzes compressed batches.

#![no_main]

use novacron_fuzz::round_trip;
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::wire::telemetry::{Coverage, SeriesKey};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    round_trip::<SeriesKey>(bytes, FRAME_BYTES_MAX);
    round_trip::<Coverage>(bytes, FRAME_BYTES_MAX);
});
