//! serde representations of values that have a text form.

use std::fmt::{self, Display};
use std::str::FromStr;

use serde::de::{Error, Visitor};

/// Implements `Serialize` and `Deserialize` through `Display` and `FromStr`.
macro_rules! serde_as_text {
    ($type:ty) => {
        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
                let text: String = serde::Deserialize::deserialize(input)?;
                text.parse().map_err(serde::de::Error::custom)
            }
        }
    };
}

/// Implements serde for a byte array newtype: as text in JSON, and as a byte string in CBOR.
macro_rules! serde_as_text_or_bytes {
    ($type:ty) => {
        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                match serializer.is_human_readable() {
                    true => serializer.collect_str(self),
                    false => serializer.serialize_bytes(&self.0),
                }
            }
        }

        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
                let visitor = $crate::types::repr::TextOrBytes(Self);
                match input.is_human_readable() {
                    true => input.deserialize_str(visitor),
                    false => input.deserialize_bytes(visitor),
                }
            }
        }
    };
}
pub(crate) use {serde_as_text, serde_as_text_or_bytes};

/// A serde visitor that deserializes a `T` from text or from `N` raw bytes. The wrapped function
/// converts the raw bytes.
pub(crate) struct TextOrBytes<T, const N: usize>(pub(crate) fn([u8; N]) -> T);

impl<T: FromStr<Err: Display>, const N: usize> Visitor<'_> for TextOrBytes<T, N> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<T, E> {
        text.parse().map_err(E::custom)
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<T, E> {
        bytes.try_into().map(self.0).map_err(|_| E::custom(format_args!("expected {N} bytes")))
    }
}
