//! Fuzzes the messages between agents and members.

#![no_main]

use novacron_fuzz::round_trip;
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::wire::agent::{FromAgent, ToAgent};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    round_trip::<FromAgent>(bytes, FRAME_BYTES_MAX);
    round_trip::<ToAgent>(bytes, FRAME_BYTES_MAX);
});
