//! The tagged encoding of specs and stored objects: CBOR (RFC 8949), from their serde derives.
//!
//! Fields are identified by name, so a field with `#[serde(default)]` can be added without a new
//! format version. To keep older releases reading values that do not use the field, also give it
//! `skip_serializing_if = "tagged::is_default"`. [`VmSpec`](crate::vm::VmSpec) omits its defaults
//! automatically. Field and variant names are part of the format, so a rename needs
//! `#[serde(rename)]`.
//!
//! [`impl_tagged!`](crate::impl_tagged) embeds a tagged value in a bincode message or record.

use std::io::{self, Write};

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::codec::CodecError;
use crate::limits::TAGGED_DEPTH_MAX;

/// Encodes `value` as CBOR.
///
/// # Errors
/// [`CodecError::Malformed`] if the value cannot be encoded, which never happens for this crate's
/// types.
pub fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    // Most encoded values fit in 512 bytes, so the buffer rarely needs to grow.
    let mut bytes = Vec::with_capacity(512);
    encode_into(value, &mut bytes).map(|()| bytes)
}

/// Appends the CBOR encoding of `value` to `out`.
///
/// # Errors
/// [`CodecError::Malformed`] if encoding or writing fails.
pub fn encode_into<T: Serialize>(value: &T, out: &mut impl Write) -> Result<(), CodecError> {
    ciborium::into_writer(value, out).map_err(CodecError::malformed::<T>)
}

/// Decodes a `T` that spans all of `bytes`.
///
/// # Errors
/// If the input is longer than `max` bytes, is malformed, is nested deeper than
/// [`TAGGED_DEPTH_MAX`] or has trailing bytes.
pub fn decode<T: DeserializeOwned>(mut bytes: &[u8], max: usize) -> Result<T, CodecError> {
    CodecError::check_len(bytes, max)?;
    let value = ciborium::de::from_reader_with_recursion_limit(&mut bytes, TAGGED_DEPTH_MAX)
        .map_err(CodecError::malformed::<T>)?;
    CodecError::check_trailing(value, bytes.len())
}

/// Returns the size in bytes of the CBOR encoding of `value`, without storing the encoding.
pub fn encoded_len<T: Serialize>(value: &T) -> usize {
    struct ByteCounter(usize);

    impl Write for ByteCounter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0 += bytes.len();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    let mut counter = ByteCounter(0);
    encode_into(value, &mut counter).expect("protocol types always encode");
    counter.0
}

/// Predicate for `#[serde(skip_serializing_if)]` that omits default values.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Writes `value` to a bincode stream as length-prefixed CBOR.
///
/// # Errors
/// If encoding or writing fails.
pub fn encode_nested<T: Serialize>(value: &T, out: &mut impl Encoder) -> Result<(), EncodeError> {
    encode(value).map_err(|error| EncodeError::OtherString(error.to_string()))?.encode(out)
}

/// Reads a length-prefixed CBOR value from a bincode stream. bincode's allocation limit bounds the
/// size of the value.
///
/// # Errors
/// If the stream is truncated or [`decode`] fails.
pub fn decode_nested<T: DeserializeOwned>(input: &mut impl Decoder) -> Result<T, DecodeError> {
    let bytes = Vec::<u8>::decode(input)?;
    decode(&bytes, bytes.len()).map_err(|error| DecodeError::OtherString(error.to_string()))
}

/// Implements bincode's `Encode` and `Decode` for serde types, as length-prefixed CBOR.
#[macro_export]
macro_rules! impl_tagged {
    ($($type:ty),+ $(,)?) => {$(
        const _: () = {
            use ::bincode::error::{DecodeError, EncodeError};
            use ::bincode::{de::Decoder, enc::Encoder};

            impl ::bincode::Encode for $type {
                fn encode<E: Encoder>(&self, out: &mut E) -> Result<(), EncodeError> {
                    $crate::encoding::tagged::encode_nested(self, out)
                }
            }

            impl<C> ::bincode::Decode<C> for $type {
                fn decode<D: Decoder<Context = C>>(input: &mut D) -> Result<Self, DecodeError> {
                    $crate::encoding::tagged::decode_nested(input)
                }
            }

            ::bincode::impl_borrow_decode!($type);
        };
    )+};
}

/// Defines a struct whose CBOR encoding omits fields that equal their value in `defaults`. Fields
/// listed in `required` are never omitted. The JSON encoding contains all fields. serde's
/// `skip_serializing_if` cannot do this, because it applies to both formats.
///
/// `defaults` must agree with the fields' `#[serde(default)]` values.
macro_rules! sparse_struct {
    (
        defaults = $defaults:expr;
        required = $($required:literal),+;
        $(#[$meta:meta])*
        pub struct $name:ident { $($(#[$field_meta:meta])* pub $field:ident: $type:ty,)+ }
    ) => {
        $(#[$meta])*
        pub struct $name { $($(#[$field_meta])* pub $field: $type,)+ }

        impl $name {
            /// Returns the names of the fields that differ from `other`.
            fn changed_fields(&self, other: &Self) -> impl Iterator<Item = &'static str> {
                let names = [$((self.$field != other.$field).then_some(stringify!($field))),+];
                names.into_iter().flatten()
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                use serde::ser::SerializeStruct as _;
                static DEFAULTS: std::sync::LazyLock<$name> = std::sync::LazyLock::new(|| $defaults);
                let (defaults, all) = (&*DEFAULTS, serializer.is_human_readable());
                let always = |field: &str| all || matches!(field, $($required)|+);
                $(let $field = always(stringify!($field)) || self.$field != defaults.$field;)+
                let len = [$(usize::from($field)),+].iter().sum();
                let mut out = serializer.serialize_struct(stringify!($name), len)?;
                $(if $field {
                    out.serialize_field(stringify!($field), &self.$field)?;
                })+
                out.end()
            }
        }
    };
}
pub(crate) use sparse_struct;

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct OldSpec {
        cpus: u32,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct NewSpec {
        #[serde(default, skip_serializing_if = "is_default")]
        gpus: u32,
        cpus: u32,
    }

    #[test]
    fn added_field_is_compatible_until_it_is_used() {
        let old = encode(&OldSpec { cpus: 2 }).unwrap();
        assert_eq!(decode(&old, 64), Ok(NewSpec { gpus: 0, cpus: 2 }));
        assert_eq!(encode(&NewSpec { gpus: 0, cpus: 2 }), Ok(old));
        let used = encode(&NewSpec { gpus: 1, cpus: 2 }).unwrap();
        let error = decode::<OldSpec>(&used, 64).unwrap_err();
        assert!(error.to_string().contains("unknown field `gpus`"), "{error}");
    }

    #[test]
    fn deep_nesting_in_an_ignored_field_is_rejected() {
        // Both CBOR bytes add a nesting level: 0x81 starts a one-element array, and 0xc6 is a tag.
        for opener in [0x81, 0xc6] {
            let nested = |depth| [b"\xa2\x64cpus\x02\x61x", &*vec![opener; depth], b"\0"].concat();
            assert!(decode::<NewSpec>(&nested(3), 64).is_ok());
            assert!(decode::<NewSpec>(&nested(100_000), 1 << 20).is_err());
        }
    }

    #[test]
    fn huge_lengths_trailing_bytes_and_oversize_input_are_rejected() {
        let huge = |major: u8| [&[major][..], &(1_u64 << 50).to_be_bytes()].concat();
        assert!(decode::<Vec<u64>>(&huge(0x9b), 64).is_err());
        assert!(decode::<String>(&huge(0x7b), 64).is_err());
        assert!(matches!(decode::<u8>(&[1, 2], 2), Err(CodecError::Trailing { count: 1, .. })));
        assert_eq!(decode::<u8>(&[1, 2], 1), Err(CodecError::TooLong { len: 2, max: 1 }));
    }
}
