//! Fuzzes the session handshake messages.

#![no_main]

use novacron_fuzz::round_trip;
use novacron_protocol::encoding::codec;
use novacron_protocol::limits::HELLO_BYTES_MAX;
use novacron_protocol::wire::hello::{CertificateUpdate, Hello, HelloResponse};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    round_trip::<Hello>(bytes, HELLO_BYTES_MAX);
    round_trip::<HelloResponse>(bytes, HELLO_BYTES_MAX);
    round_trip::<CertificateUpdate>(bytes, HELLO_BYTES_MAX);
    let _ = codec::decode_prefix::<Hello>(bytes, HELLO_BYTES_MAX);
});
