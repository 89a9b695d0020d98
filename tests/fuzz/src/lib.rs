//! Helpers shared by the fuzz targets in `targets/`.
//!
//! A target fails if a decoder panics or accepts a value that does not round-trip.

use std::fmt::Debug;

use bincode::{Decode, Encode};
use novacron_protocol::encoding::{codec};
use novacron_protocol::encoding::{record};

/// Decodes a `T` of at most `max` bytes, and asserts that an accepted value round-trips.
pub fn reopen<T: Encode + Decode<()> + PartialEq + Debug>(bytes: &[u8], max: usize) {
    let Ok(value) = codec::decode::<T>(bytes, max) else { return };
    let again = codec::encode(&value).expect("a decoded value can be encoded");
    assert_eq!(codec::decode::<T>(&again, max), Ok(value));
}

/// Wraps `payload` in a record with a valid checksum, which the fuzzer could not guess.
pub fn sealed(version: u16, payload: &[u8]) -> Vec<u8> {
    record::seal(version, &Raw(payload)).expect("a fuzzer's input is short")
}

/// Bytes that are encoded without a length prefix.
struct Raw<'a>(&'a [u8]);

impl Encode for Raw<'_> {
    fn encode<E: bincode::enc::Encoder>(
        &self,
        encoder: &mut E,
    ) -> Result<(), bincode::error::EncodeError> {
        use bincode::enc::write::Writer as _;
        encoder.writer().write(self.0)
    }
}
