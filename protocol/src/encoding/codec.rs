//! Bounded binary encoding: bincode 2, little-endian, with variable-length integers.
//!
//! Decoding limits allocations according to the input size, rejects trailing bytes and never
//! panics.

use std::io::Write;

use bincode::{Decode, Encode, config};

use crate::limits::{FRAME_BYTES_MAX, HELLO_BYTES_MAX, RECORD_BYTES_MAX};

/// Error encoding or decoding a value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    #[error("{len} bytes exceed the limit of {max}")]
    TooLong { len: usize, max: usize },
    #[error("malformed {type_name}: {detail}")]
    Malformed { type_name: &'static str, detail: String },
    #[error("{count} trailing bytes after {type_name}")]
    Trailing { type_name: &'static str, count: usize },
}

impl CodecError {
    pub(super) fn malformed<T>(error: impl std::fmt::Display) -> Self {
        Self::Malformed { type_name: short_name::<T>(), detail: error.to_string() }
    }

    pub(super) fn check_len(bytes: &[u8], max: usize) -> Result<(), Self> {
        if bytes.len() > max { Err(Self::TooLong { len: bytes.len(), max }) } else { Ok(()) }
    }

    pub(super) fn check_trailing<T>(value: T, count: usize) -> Result<T, Self> {
        match count {
            0 => Ok(value),
            _ => Err(Self::Trailing { type_name: short_name::<T>(), count }),
        }
    }
}

/// Decodes with bincode, and limits how much memory the decoder may allocate.
///
/// The allocation limit is at least 64 times the input size. This is enough, because decoding valid
/// input allocates at most about 20 times its size. An unauthenticated peer may send only 16 KiB
/// per message, so decoding its message allocates at most 1 MiB.
fn decode_bounded<T: Decode<()>>(bytes: &[u8], max: usize) -> Result<(T, usize), CodecError> {
    const SMALL: usize = HELLO_BYTES_MAX * ALLOCATION_PER_BYTE;
    const MEDIUM: usize = FRAME_BYTES_MAX * ALLOCATION_PER_BYTE;
    const LARGE: usize = RECORD_BYTES_MAX * ALLOCATION_PER_BYTE;
    CodecError::check_len(bytes, max)?;
    let config = config::standard();
    let decoded = if bytes.len() <= HELLO_BYTES_MAX {
        bincode::decode_from_slice(bytes, config.with_limit::<SMALL>())
    } else if bytes.len() <= FRAME_BYTES_MAX {
        bincode::decode_from_slice(bytes, config.with_limit::<MEDIUM>())
    } else {
        // Inputs this large come only from the local disk or from the leader's Raft snapshot. Both
        // sources are trusted and checksummed, so a high allocation limit is safe.
        bincode::decode_from_slice(bytes, config.with_limit::<LARGE>())
    };
    decoded.map_err(CodecError::malformed::<T>)
}

const ALLOCATION_PER_BYTE: usize = 64;

/// Encodes `value` with bincode.
///
/// # Errors
/// [`CodecError::Malformed`] if the value cannot be encoded, which never happens for this crate's
/// types.
pub fn encode<T: Encode>(value: &T) -> Result<Vec<u8>, CodecError> {
    bincode::encode_to_vec(value, config::standard()).map_err(CodecError::malformed::<T>)
}

/// Appends the encoding of `value` to `out`.
///
/// # Errors
/// [`CodecError::Malformed`] if encoding or writing fails.
pub fn encode_into<T: Encode>(value: &T, out: &mut impl Write) -> Result<(), CodecError> {
    let written = bincode::encode_into_std_write(value, out, config::standard());
    written.map(drop).map_err(CodecError::malformed::<T>)
}

/// Decodes a `T` that spans all of `bytes`.
///
/// # Errors
/// If the input is longer than `max` bytes, is malformed or has trailing bytes.
pub fn decode<T: Decode<()>>(bytes: &[u8], max: usize) -> Result<T, CodecError> {
    let (value, used) = decode_bounded(bytes, max)?;
    CodecError::check_trailing(value, bytes.len() - used)
}

/// Decodes a `T` from the start of `bytes` and ignores the rest. Used for message headers that are
/// identical in all protocol versions.
///
/// # Errors
/// If the input is longer than `max` bytes or malformed.
pub fn decode_prefix<T: Decode<()>>(bytes: &[u8], max: usize) -> Result<T, CodecError> {
    decode_bounded(bytes, max).map(|(value, _)| value)
}

/// Returns a type's name without its module path, for error messages.
fn short_name<T>() -> &'static str {
    let full = std::any::type_name::<T>();
    let end = full.find('<').unwrap_or(full.len());
    full[..end].rsplit("::").next().unwrap_or(full)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_huge_length_prefix_is_rejected_without_reserving_memory() {
        let mut bytes = vec![253];
        bytes.extend(u64::MAX.to_le_bytes());
        assert!(matches!(decode::<Vec<u64>>(&bytes, 64), Err(CodecError::Malformed { .. })));
    }

    #[test]
    fn values_that_take_far_more_memory_than_bytes_are_decoded() {
        for len in [HELLO_BYTES_MAX / 2, HELLO_BYTES_MAX + 1, FRAME_BYTES_MAX + 1] {
            let many = vec![None::<[u8; 40]>; len];
            let bytes = encode(&many).unwrap();
            assert_eq!(decode::<Vec<Option<[u8; 40]>>>(&bytes, RECORD_BYTES_MAX), Ok(many));
        }
    }

    #[test]
    fn short_input_cannot_force_a_large_allocation() {
        let mut bytes = vec![252];
        bytes.extend(((1_u32 << 20) + 1).to_le_bytes());
        let error = decode::<Vec<u8>>(&bytes, HELLO_BYTES_MAX).unwrap_err();
        assert!(error.to_string().contains("LimitExceeded"), "{error}");
    }

    #[test]
    fn trailing_and_oversize_input_is_rejected() {
        assert_eq!(
            decode::<u8>(&[1, 2], 8),
            Err(CodecError::Trailing { type_name: "u8", count: 1 })
        );
        assert_eq!(decode::<u8>(&[1, 2], 1), Err(CodecError::TooLong { len: 2, max: 1 }));
    }
}
