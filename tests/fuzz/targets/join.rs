//! Fuzzes join requests and responses, which need no client certificate.

#![no_main]

use novacron_fuzz::reopen;
use novacron_protocol::limits::HELLO_BYTES_MAX;
use novacron_protocol::wire::join::{JoinResponse, JoinRequest};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    reopen::<JoinRequest>(bytes, HELLO_BYTES_MAX);
    reopen::<JoinResponse>(bytes, HELLO_BYTES_MAX);
});
