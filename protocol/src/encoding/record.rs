//! The envelope of all on-disk records: a magic byte, the format version (2 bytes), a checksum (4
//! bytes) and the payload.
//!
//! The checksum (CRC-32C, RFC 3720 appendix B.4) covers version and payload, so any flipped bit is
//! detected.

use bincode::{Decode, Encode};

use crate::encoding::codec::{self, CodecError};
use crate::limits::RECORD_BYTES_MAX;

const MAGIC: u8 = b'N';
/// First byte of on-disk records written by pre-release builds of NovaCron. Such records are
/// rejected, because their format is incompatible.
const PRE_RELEASE_MAGIC: u8 = 0xAC;
const HEADER_BYTES: usize = 7;

/// Error reading an on-disk record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    #[error("record is truncated to {0} bytes")]
    Truncated(usize),
    #[error("not a NovaCron record")]
    BadMagic,
    #[error("the data is in a pre-release format that this version of NovaCron cannot read")]
    PreRelease,
    #[error("record is corrupt: checksum is {found:08x}, expected {expected:08x}")]
    Checksum { expected: u32, found: u32 },
    #[error("record has format version {found}, newer than {newest}; install a newer release")]
    Version { found: u16, newest: u16 },
    #[error(transparent)]
    Codec(#[from] CodecError),
}

/// Encodes `value` as a record of format `version`.
///
/// # Errors
/// If encoding fails or the payload exceeds [`RECORD_BYTES_MAX`].
pub fn encode<T: Encode>(version: u16, value: &T) -> Result<Vec<u8>, CodecError> {
    encode_with(version, |record| codec::encode_into(value, record))
}

/// Builds an on-disk record of format `version`. The `write` callback appends the payload to the
/// buffer that it is given.
///
/// # Errors
/// If `write` fails or the payload exceeds [`RECORD_BYTES_MAX`].
pub fn encode_with(
    version: u16,
    write: impl FnOnce(&mut Vec<u8>) -> Result<(), CodecError>,
) -> Result<Vec<u8>, CodecError> {
    let mut record = vec![MAGIC; HEADER_BYTES];
    write(&mut record)?;
    let payload = &record[HEADER_BYTES..];
    if payload.len() > RECORD_BYTES_MAX {
        return Err(CodecError::TooLong { len: payload.len(), max: RECORD_BYTES_MAX });
    }
    let sum = checksum(version, payload);
    record[1..3].copy_from_slice(&version.to_le_bytes());
    record[3..HEADER_BYTES].copy_from_slice(&sum.to_le_bytes());
    // Release unused capacity: the buffer may have grown to twice the needed size, and large
    // records such as Raft snapshots stay in memory for a long time.
    record.shrink_to_fit();
    Ok(record)
}

/// Verifies and decodes a record.
///
/// # Errors
/// If [`verify`] fails or the payload is malformed.
pub fn decode<T: Decode<()>>(newest: u16, record: &[u8]) -> Result<T, RecordError> {
    let (version, payload) = verify(newest, record)?;
    debug_assert!(version <= newest);
    Ok(codec::decode(payload, RECORD_BYTES_MAX)?)
}

/// Verifies a record and returns its format version and undecoded payload.
///
/// # Errors
/// If the record is truncated or corrupt, or its version is above `newest`.
pub fn verify(newest: u16, record: &[u8]) -> Result<(u16, &[u8]), RecordError> {
    let [magic, v0, v1, c0, c1, c2, c3, payload @ ..] = record else {
        return Err(RecordError::Truncated(record.len()));
    };
    if is_pre_release(record) {
        return Err(RecordError::PreRelease);
    }
    if *magic != MAGIC {
        return Err(RecordError::BadMagic);
    }
    let version = u16::from_le_bytes([*v0, *v1]);
    let expected = u32::from_le_bytes([*c0, *c1, *c2, *c3]);
    let found = checksum(version, payload);
    if found != expected {
        return Err(RecordError::Checksum { expected, found });
    }
    if version > newest {
        return Err(RecordError::Version { found: version, newest });
    }
    Ok((version, payload))
}

/// Returns whether `record` was written by a pre-release build.
pub fn is_pre_release(record: &[u8]) -> bool {
    record.first() == Some(&PRE_RELEASE_MAGIC)
}

fn checksum(version: u16, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&version.to_le_bytes()), payload)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn newer_version_is_rejected() {
        let record = encode(3, &7_u32).unwrap();
        assert_eq!(decode::<u32>(3, &record), Ok(7));
        let error = decode::<u32>(2, &record).unwrap_err();
        assert_eq!(error, RecordError::Version { found: 3, newest: 2 });
    }

    #[test]
    fn pre_release_record_is_recognized() {
        let mut record = encode(1, &7_u32).unwrap();
        record[0] = 0xAC;
        assert_eq!(decode::<u32>(1, &record), Err(RecordError::PreRelease));
    }

    proptest! {
        #[test]
        fn bit_flips_and_truncation_are_detected(
            value in prop::collection::vec(any::<u8>(), 0..64),
            at in any::<prop::sample::Index>(),
            bit in 0_u32..8,
        ) {
            let record = encode(1, &value).unwrap();
            let at = at.index(record.len());
            let mut flipped = record.clone();
            flipped[at] ^= 1_u8 << bit;
            prop_assert!(decode::<Vec<u8>>(u16::MAX, &flipped).is_err());
            prop_assert!(decode::<Vec<u8>>(u16::MAX, &record[..at]).is_err());
        }

        #[test]
        fn hostile_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..500)) {
            let _ = decode::<Vec<String>>(1, &bytes);
        }
    }
}
