//! Fuzzes RPC requests and responses.

#![no_main]

use novacron_fuzz::round_trip;
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::wire::call::{CallRequest, CallResponse};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    round_trip::<CallRequest>(bytes, FRAME_BYTES_MAX);
    round_trip::<CallResponse>(bytes, FRAME_BYTES_MAX);
});
