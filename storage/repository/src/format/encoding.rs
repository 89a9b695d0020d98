//! The binary encoding of stored structures: bincode with fixed-width little-endian integers.

use bincode::{Decode, Encode};

use crate::error::{RepositoryError, Result};

/// Bounds the memory that decoding one structure can allocate.
const MAX_DECODED_BYTES: usize = 256 << 20;

pub(crate) fn encode(value: &impl Encode) -> Vec<u8> {
    bincode::encode_to_vec(value, bincode::config::legacy()).expect("a vector accepts all writes")
}

/// Decodes all of `bytes`. Errors name `object`.
pub(crate) fn decode<T: Decode<()>>(object: &str, bytes: &[u8]) -> Result<T> {
    match decode_start(object, bytes)? {
        (value, []) => Ok(value),
        _ => Err(RepositoryError::damaged(object, "it has trailing bytes")),
    }
}

/// Decodes the start of `bytes`, and returns the rest too.
pub(crate) fn decode_start<'a, T: Decode<()>>(
    object: &str,
    bytes: &'a [u8],
) -> Result<(T, &'a [u8])> {
    let config = bincode::config::legacy().with_limit::<MAX_DECODED_BYTES>();
    let decoded = bincode::decode_from_slice(bytes, config);
    let (value, used) = decoded.map_err(|error| RepositoryError::damaged(object, error))?;
    Ok((value, &bytes[used..]))
}
