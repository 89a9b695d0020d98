//! Fuzzes join requests and responses, which need no client certificate.

#![no_main]

use novacron_fuzz::round_trip;
use novacron_protocol::limits::HELLO_BYTES_MAX;
use novacron_protocol::wire::join::{AdmissionRequest, JoinResponse};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    round_trip::<AdmissionRequest>(bytes, HELLO_BYTES_MAX);
    round_trip::<JoinResponse>(bytes, HELLO_BYTES_MAX);
});
