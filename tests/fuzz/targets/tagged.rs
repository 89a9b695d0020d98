//! Fuzzes the CBOR decoding of `VmSpec`, `DesiredSet` and `HostInventory`.

#![no_main]

use novacron_fuzz::round_trip;
use novacron_protocol::encoding::codec;
use novacron_protocol::host::HostInventory;
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::vm::{DesiredSet, VmSpec};

libfuzzer_sys::fuzz_target!(|cbor: &[u8]| {
    // Add a correct length prefix, so that every mutation reaches the CBOR decoder.
    let bytes = codec::encode(&cbor).expect("a byte string can be encoded");
    round_trip::<VmSpec>(&bytes, FRAME_BYTES_MAX);
    round_trip::<DesiredSet>(&bytes, FRAME_BYTES_MAX);
    round_trip::<HostInventory>(&bytes, FRAME_BYTES_MAX);
});
