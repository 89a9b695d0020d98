//! Fuzzes WAL and journal records, with and without a valid checksum.

#![no_main]

use novacron_fuzz::with_checksum;
use novacron_protocol::encoding::record;
use novacron_protocol::wire::desired::DesiredSet;
use novacron_protocol::wire::raft::RaftEntry;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let _ = record::decode::<DesiredSet>(1, bytes);
    let valid = with_checksum(1, bytes);
    assert_eq!(record::verify(1, &valid), Ok((1, bytes)));
    let _ = record::decode::<DesiredSet>(1, &valid);
    let _ = record::decode::<RaftEntry>(1, &valid);
});
