//! Binary encodings: values, stream frames and on-disk records.
//!
//! Messages, Raft and telemetry use the positional [`codec`] (bincode). Specs and stored objects,
//! which gain fields over time, use the [`tagged`] encoding (CBOR).

pub mod codec;
pub mod frame;
pub(crate) mod intern;
pub mod record;
pub mod tagged;
