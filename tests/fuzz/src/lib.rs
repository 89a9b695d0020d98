//! Helpers shared by the fuzz targets in `targets/`.
//!
//! A target fails if a decoder panics or accepts a value that does not round-trip.

use std::fmt::Debug;

use bincode::{Decode, Encode};
use novacron_protocol::encoding::codec;
use novacron_protocol::encoding::record;

/// Decodes a `T` of at most `max` bytes, and asserts that an accepted value round-trips.
pub fn round_trip<T: Encode + Decode<()> + PartialEq + Debug>(bytes: &[u8], max: usize) {
    let Ok(value) = codec::decode::<T>(bytes, max) else { return };
    let again = codec::encode(&value).expect("a decoded value can be encoded");
    assert_eq!(codec::decode::<T>(&again, max), Ok(value));
}

/// Wraps `payload` in an on-disk record with a valid checksum. Without this, fuzz inputs would fail
/// the checksum test and never reach the payload decoder.
pub fn with_checksum(version: u16, payload: &[u8]) -> Vec<u8> {
    let write = |out: &mut Vec<u8>| {
        out.extend(payload);
        Ok(())
    };
    record::encode_with(version, write).expect("fuzz inputs are within the record size limit")
}
