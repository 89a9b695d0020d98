//! Compatibility and robustness tests of the protocol encodings.
//!
//! [`samples`] has one value of every variant, [`golden`] checks their bytes, [`arbitrary`]
//! generates random values, and [`decoders`] tests the decoders with hostile input.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod arbitrary;
mod decoders;
mod golden;
mod reference;
mod samples;
