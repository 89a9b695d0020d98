//! HDE, hierarchical data exchange: deduplication and adaptive compression that minimize transfer
//! time for the available bandwidth and CPU.
//!
//! ```text
//! content ──> StreamEncoder ──> EncodeJob ──> EncodedBlock ──> wire ──> StreamDecoder
//!               │ skips data that the peer has (delta)
//!               │ detects repeated bytes and incompressible data (probe)
//!               └ selects a codec for the link and CPU speed (planner)
//! samples ──> telemetry::BatchEncoder ──> bytes ──> telemetry::BatchDecoder
//! ```
//!
//! The crate uses no clock, I/O or randomness. The caller measures and reports the CPU time of each
//! job and the link's bandwidth.
//!
//! Migrations use a [`StreamEncoder`], which adapts to the data as it goes. Disk image chunks use
//! [`delta::encode_once`] with built-in codec estimates.

mod block;
mod codec;
mod decoder;
pub mod delta;
mod encoder;
mod estimate;
mod inversion;
mod job;
pub mod limits;
mod planner;
mod probe;
mod rope;
pub mod telemetry;

pub use block::{IntegrityMode, StreamError};
pub use codec::Codec;
pub use decoder::{DecodedPiece, StreamDecoder};
pub use encoder::{EncoderStats, Flush, PushError, StreamEncoder};
pub use job::{EncodeJob, EncodedBlock};
pub use planner::{EncoderOptions, LinkEstimate};
pub use rope::Rope;

#[cfg(test)]
mod tests;
