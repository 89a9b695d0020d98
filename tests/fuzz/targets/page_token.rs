//! Fuzzes pagination tokens.

#![no_main]

use novacron_protocol::VmId;
use novacron_api::page_token::{decode, encode};

const LIST: &str = "vms?host=h1";

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let _ = decode::<VmId>(LIST, text);
    // Fuzz input almost never passes the pagination token's checksum test. Also wrap the input in a
    // token with a valid checksum, so that it reaches the id parser.
    if let Some(id) = decode::<VmId>(LIST, &encode(LIST, text)) {
        assert_eq!(decode(LIST, &encode(LIST, &id.to_string())), Some(id));
    }
});
