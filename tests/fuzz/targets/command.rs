//! Fuzzes the decoding and applying of Raft commands. Each decoded command is applied to an empty
//! cluster state, then again to the resulting state.

#![no_main]

use novacron_controlplane_core::{Envelope, State, outcome};
use novacron_fuzz::round_trip;
use novacron_protocol::LogIndex;
use novacron_protocol::limits::COMMAND_BYTES_MAX;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    round_trip::<Envelope>(bytes, COMMAND_BYTES_MAX);
    let _ = outcome::decode_applied(bytes);
    if let Ok(envelope) = Envelope::decode(bytes) {
        let mut state = State::default();
        let _ = state.apply(LogIndex(1), &envelope);
        let _ = state.apply(LogIndex(2), &envelope);
    }
});
