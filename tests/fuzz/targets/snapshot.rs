//! Fuzzes state snapshots, with and without a valid checksum.

#![no_main]

use novacron_controlplane_core::State;
use novacron_controlplane_core::state::snapshot::SNAPSHOT_VERSION;
use novacron_fuzz::with_checksum;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let _ = State::from_snapshot(bytes);
    // Snapshots are LZ4-compressed CBOR, and few fuzz inputs are valid LZ4, so also pass the input
    // directly to the CBOR decoder.
    if let Ok(state) = novacron_protocol::encoding::tagged::decode(bytes, bytes.len()) {
        check(&state);
    }
    for version in 1..=SNAPSHOT_VERSION {
        let Ok(state) = State::from_snapshot(&with_checksum(version, bytes)) else { continue };
        check(&state);
    }
});

/// Asserts that a cluster state round-trips through the Raft snapshot encoding.
fn check(state: &State) {
    let again = State::from_snapshot(&state.to_snapshot().expect("encodes")).expect("decodes");
    assert_eq!(again.to_snapshot(), state.to_snapshot());
}
