//! Fuzzes telemetry batches.

#![no_main]

use novacron_fuzz::round_trip;
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::wire::telemetry::{HostMetrics, SampleBatch};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    round_trip::<SampleBatch>(bytes, FRAME_BYTES_MAX);
    round_trip::<HostMetrics>(bytes, FRAME_BYTES_MAX);
});
