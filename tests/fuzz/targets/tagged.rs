//! Fuzzes the CBOR decoding of VM specs, desired sets, inventories and backup metadata.

#![no_main]

use novacron_fuzz::round_trip;
use novacron_protocol::backup::catalog::{BackupMetadata, BackupReport};
use novacron_protocol::encoding::codec;
use novacron_protocol::host::HostInventory;
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::wire::desired::DesiredSet;
use novacron_protocol::vm::VmSpec;

libfuzzer_sys::fuzz_target!(|cbor: &[u8]| {
    // Add a correct length prefix, so that every mutation reaches the CBOR decoder.
    let bytes = codec::encode(&cbor).expect("a byte string can be encoded");
    round_trip::<VmSpec>(&bytes, FRAME_BYTES_MAX);
    round_trip::<DesiredSet>(&bytes, FRAME_BYTES_MAX);
    round_trip::<HostInventory>(&bytes, FRAME_BYTES_MAX);
    round_trip::<BackupReport>(&bytes, FRAME_BYTES_MAX);
    let _ = BackupMetadata::from_bytes(cbor).map(|metadata| metadata.size());
});
