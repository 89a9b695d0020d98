//! Fuzzes the Raft messages between members.

#![no_main]

use novacron_fuzz::round_trip;
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::wire::member::FromMember;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    round_trip::<FromMember>(bytes, FRAME_BYTES_MAX);
});
